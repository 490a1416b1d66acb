"""Notes that a process of a worker's job works with others, by deleting a file in the job's directory.

The local launcher creates the file. Deleting it also works on a full disk.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any

from frogzmq.integrations.programs.imports import patch_after_import

ALONE_FILE = "alone"


def watch(job_dir: str) -> None:
    """Delete the file once this process uses a ``Team``, a process group of any backend, a store or RPC."""

    def note(*_: object) -> None:
        from frogzmq.base.platform import files

        with suppress(OSError):
            files.remove(Path(job_dir, ALONE_FILE))

    def note_calls(owner: Any, name: str) -> None:
        stock = getattr(owner, name, None)
        if stock is None:  # some builds of torch have no RPC
            return

        @wraps(stock)
        def call(*args: Any, **kwargs: Any) -> Any:
            note()
            return stock(*args, **kwargs)

        setattr(owner, name, call)

    def patch_stores(distributed: Any) -> None:
        if distributed.is_available():
            note_calls(distributed.TCPStore, "__init__")
            note_calls(distributed.FileStore, "__init__")

    patch_after_import(
        {
            "frogzmq.team.team": note,
            "torch.distributed": patch_stores,
            "torch.distributed.distributed_c10d": partial(note_calls, name="init_process_group"),
            "torch.distributed.rpc": partial(note_calls, name="init_rpc"),
        }
    )
