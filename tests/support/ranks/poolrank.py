"""The rank process of ``support.ranks.pool``, which runs test functions by name.

Its standard input is a socket that carries jobs and results. It exits when that socket is closed.
"""

from __future__ import annotations

import ctypes
import importlib.util
import os
import pickle
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import Any

_PR_SET_PDEATHSIG = 1
_modules: dict[str, ModuleType] = {}


def send(sock: socket.socket, value: object) -> None:
    """Send one pickled value, prefixed with its length."""
    data = pickle.dumps(value, protocol=pickle.HIGHEST_PROTOCOL)
    sock.sendall(struct.pack("<Q", len(data)) + data)


def receive(sock: socket.socket) -> Any:
    """Receive one value. Raises ``EOFError`` if the connection is closed."""
    return pickle.loads(_read_exactly(sock, struct.unpack("<Q", _read_exactly(sock, 8))[0]))


def _read_exactly(sock: socket.socket, count: int) -> bytes:
    parts = []
    while count:
        part = sock.recv(min(count, 1 << 20))
        if not part:
            raise EOFError
        parts.append(part)
        count -= len(part)
    return b"".join(parts)


def die_with_parent() -> None:
    """Ask the kernel to kill this process when its parent exits for any reason."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def serve() -> None:
    """Run jobs until the connection is closed."""
    import torch

    die_with_parent()
    torch.set_num_threads(1)
    sock = socket.socket(fileno=0)
    try:
        while True:
            job = receive(sock)
            send(sock, _run(job))
    except (EOFError, ConnectionError):
        os._exit(0)


def _run(job: Mapping[str, Any]) -> tuple[bool, Any]:
    """Create the group, call the function, destroy the group. Return (True, value) or (False, traceback)."""
    import torch.distributed as dist

    os.environ["FROGZMQ_RUNTIME_DIR"] = job["machine"]
    try:
        if job["url"]:
            dist.init_process_group(
                job["backend"],
                init_method=job["url"],
                rank=job["rank"],
                world_size=job["size"],
                timeout=timedelta(seconds=job["timeout_s"]),
                pg_options=job["options"],
            )
        value = getattr(_load(job["file"]), job["name"])(job["rank"], job["size"], *job["args"])
        return True, value
    except BaseException:
        return False, traceback.format_exc()
    finally:
        sys.stdout.flush()
        if dist.is_initialized():
            dist.destroy_process_group()
        # torch names groups with a counter, which also advances when init_process_group fails.
        dist.distributed_c10d._world.group_count = 0


def _load(file: str) -> ModuleType:
    """Import the test module, once per process."""
    module = _modules.get(file)
    if module is None:
        spec = importlib.util.spec_from_file_location(f"pooled_{Path(file).stem}", file)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = module
        spec.loader.exec_module(module)
        _modules[file] = module
    return module


if __name__ == "__main__":
    serve()
