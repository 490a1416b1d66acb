"""Lightweight ranks for lifecycle and failure tests. They use only the client and NumPy, not torch.

Each rank runs ``function(me, *args)``, where ``me`` is a ``NumpyRank``, in a thread of the test or in a
separate process. For a process, the function is sent as source code, so it can use only ``np``, ``me`` and
its own imports. A rank signals the test with ``me.report`` and waits for the test with ``me.pause``.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import pickle
import queue
import secrets
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from support.running.waiting import DEADLINE_S

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import FrogError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

ROOT = Path(__file__).resolve().parents[3]
TESTS = ROOT / "tests"
Test = TypeVar("Test", bound=Callable[..., None])
END = "\0"
"""Marks the end of a rank's output."""
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


class NumpyRank:
    """The rank's side of a test: its rank number, its client, and helpers to run operations."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.rank, self.size, self.gid, self.runtime_dir = (
            spec[k] for k in ("rank", "size", "gid", "runtime_dir")
        )
        self.members = [Member.model_validate(member) for member in spec["members"]]
        self.client = Client(self.runtime_dir)

    def join(
        self, name: str = "default", timeout_s: float = 1800.0, ranks: Sequence[int] = ()
    ) -> GroupHandle:
        """Join a group of ``ranks`` (default: all ranks). All of them must pass the same ``name``."""
        chosen = list(ranks) or list(range(self.size))
        gid = f"{self.gid[:16]}{abs(hash_text(name)) % (1 << 64):016x}"
        members = [self.members[r].model_copy(update={"rank": i}) for i, r in enumerate(chosen)]
        return self.client.join(
            JoinGroup(
                gid=gid,
                job=self.gid,
                name=name,
                rank=chosen.index(self.rank),
                size=len(chosen),
                timeout_s=timeout_s,
                options=GroupOptions(),
                members=members,
            )
        )

    def all_reduce(self, group: GroupHandle, data: np.ndarray) -> OpHandle:
        """Post an in-place SUM of ``data``."""
        descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, data.dtype.name, data.shape)
        flat = data.reshape(-1).view(np.uint8)
        return group.post(descriptor, flat, [flat])

    def barrier(self, group: GroupHandle) -> None:
        """Block until all ranks of the group have reached the barrier."""
        group.post(BARRIER, fence=True).wait()

    def report(self, text: str) -> None:
        """Send a line to the test, which can wait for it with ``expect``."""
        print(text, flush=True)

    def pause(self) -> None:
        """Block until the test calls ``go``. There is no timeout."""
        sys.stdin.readline()

    def error_of(self, call: Callable[[], object]) -> tuple[str, str]:
        """Return the class name and message of the ``FrogError`` that ``call`` raises."""
        try:
            call()
        except FrogError as error:
            return type(error).__name__, str(error)
        raise AssertionError("no error was raised")


def hash_text(text: str) -> int:
    """Return a hash of ``text`` that, unlike ``hash()``, is the same in all processes."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little")


DRIVER = """
import json, pickle, sys
from typing import Any
import numpy as np
from support.ranks.numpy_ranks import NumpyRank
spec = json.loads(sys.stdin.readline())
scope = {"np": np, "Any": Any, "NumpyRank": NumpyRank}
exec(compile(spec["source"], "<rank>", "exec"), scope)
me = NumpyRank(spec)
value = scope[spec["name"]](me, *pickle.loads(bytes.fromhex(spec["args"])))
with open(spec["out"], "wb") as file:
    pickle.dump(value, file)
"""


class _RankOutput:
    """Collects the lines that a rank reports, so that the test can wait for them."""

    def __init__(self) -> None:
        self.lines: queue.Queue[str] = queue.Queue()

    @property
    def stderr(self) -> str:
        """The rank's error output, for use in assertion messages."""
        return ""

    def expect(self, text: str, seconds: float = DEADLINE_S) -> None:
        """Wait until the rank reports a line that starts with ``text``."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                line = self.lines.get(timeout=max(0.01, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"the rank never reported {text!r}\n{self.stderr}") from None
            assert line != END, f"the rank exited before it reported {text!r}\n{self.stderr}"
            if line.startswith(text):
                return


class NumpyProcess(_RankOutput):
    """The test's handle to a rank that runs in a separate process."""

    def __init__(self, out: Path, runtime_dir: Path) -> None:
        super().__init__()
        self.out = out
        self.runtime_dir = runtime_dir
        env = {
            **{k: v for k, v in os.environ.items() if not k.startswith("FROGZMQ_")},
            "PYTHONPATH": f"{ROOT}{os.pathsep}{TESTS}",
            "FROGZMQ_RUNTIME_DIR": str(runtime_dir),
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }
        with open(f"{out}.stderr", "wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", DRIVER],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=env,
                cwd=out.parent,
            )
        self.pid = self.process.pid
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.put(line.decode().rstrip("\n"))
        self.lines.put(END)

    def begin(self, function: Callable[..., Any], args: tuple[object, ...], spec: dict[str, Any]) -> None:
        """Send the function and the rank's configuration to the process, which then runs it."""
        source = textwrap.dedent(inspect.getsource(function))
        shipped = {"source": source, "name": function.__name__, "args": pickle.dumps(args).hex()}
        self._write(json.dumps(spec | shipped | {"out": str(self.out)}))

    def go(self) -> None:
        """Resume the rank from ``pause``."""
        self._write("go")

    def _write(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line.encode() + b"\n")
        self.process.stdin.flush()

    def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal to the process."""
        self.process.send_signal(number)

    def finish(self, seconds: float = DEADLINE_S) -> Any:
        """Return the function's result. Fails if the rank failed or does not exit in time."""
        code = self.code(seconds)
        assert code == 0, f"the rank exited with status {code}\n{self.stderr}"
        return pickle.loads(self.out.read_bytes())

    def code(self, seconds: float = DEADLINE_S) -> int:
        """Wait for the process to exit, and return its exit status."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the rank did not exit in {seconds} s\n{self.stderr}") from None

    @property
    def stderr(self) -> str:
        """The process's stderr so far."""
        return Path(f"{self.out}.stderr").read_text(errors="replace")

    def close(self) -> None:
        """Kill the process if it is still running, and close its pipes."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        self._reader.join(5)
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


class NumpyThread(_RankOutput, NumpyRank):
    """A rank that runs in a thread of the test process, with its own connection to the peer."""

    def __init__(self, runtime_dir: Path) -> None:
        _RankOutput.__init__(self)
        self.runtime_dir = runtime_dir
        self.pid = os.getpid()
        self._go = threading.Event()
        self._value: Any = None
        self._error: BaseException | None = None

    def begin(self, function: Callable[..., Any], args: tuple[object, ...], spec: dict[str, Any]) -> None:
        """Start running ``function`` in a new thread."""
        NumpyRank.__init__(self, spec)
        self._thread = threading.Thread(target=self._run, args=(function, args), daemon=True)
        self._thread.start()

    def _run(self, function: Callable[..., Any], args: tuple[object, ...]) -> None:
        try:
            self._value = function(self, *args)
        except BaseException as error:
            self._error = error
        self.lines.put(END)

    @property
    def stderr(self) -> str:
        """The error that ended the thread."""
        return repr(self._error)

    def report(self, text: str) -> None:
        """Send a line to the test, which can wait for it with ``expect``."""
        self.lines.put(text)

    def pause(self) -> None:
        """Block until the test calls ``go``."""
        assert self._go.wait(DEADLINE_S)
        self._go.clear()

    def go(self) -> None:
        """Resume the rank from ``pause``."""
        self._go.set()

    def finish(self, seconds: float = DEADLINE_S) -> Any:
        """Return the function's result, or re-raise its exception."""
        self._thread.join(seconds)
        assert not self._thread.is_alive(), f"rank {self.rank} did not finish in {seconds} s"
        if self._error is not None:
            raise self._error
        return self._value

    def close(self) -> None:
        """Disconnect cleanly from the peer."""
        if hasattr(self, "client"):
            self.client.close()


class NumpyJob:
    """Starts ranks on running peers. As a context manager, it closes all ranks on exit."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ranks: list[NumpyProcess | NumpyThread] = []

    def start(
        self,
        function: Callable[..., Any],
        size: int,
        peers: Sequence[Any],
        *args: object,
        processes: Container[int] = (),
    ) -> list[Any]:
        """Start ``size`` ranks that run ``function``, and return their handles.

        Rank i connects to ``peers[i * len(peers) // size]``, which must be a running ``PeerProcess``. The
        ranks listed in ``processes`` run in separate processes, and the others in threads of this process.
        """
        identities = [Identity.model_validate(peer.peek()["me"]) for peer in peers]
        peer_index = [i * len(peers) // size for i in range(size)]
        gid = secrets.token_hex(16)
        ranks: list[NumpyProcess | NumpyThread] = []
        for i in range(size):
            runtime_dir = peers[peer_index[i]].runtime_dir
            out = self._directory / f"rank{i}.{gid[:8]}"
            ranks.append(NumpyProcess(out, runtime_dir) if i in processes else NumpyThread(runtime_dir))
            self._ranks.append(ranks[i])
        members = [
            Member(
                rank=i, pid=rank.pid, host=identities[peer_index[i]].name, who=identities[peer_index[i]]
            ).model_dump(mode="json")
            for i, rank in enumerate(ranks)
        ]
        for i, rank in enumerate(ranks):
            spec = {
                "rank": i,
                "size": size,
                "members": members,
                "gid": gid,
                "runtime_dir": str(rank.runtime_dir),
            }
            rank.begin(function, args, spec)
        return ranks

    def __enter__(self) -> NumpyJob:
        return self

    def __exit__(self, *_: object) -> None:
        for rank in self._ranks:
            rank.close()


def repeated(max_runs: int, min_runs: int = 1) -> Callable[[Test], Test]:
    """Run a test with ``run`` = 0, 1, ...: ``min_runs`` times, or ``max_runs`` with ``--repeats``."""

    def mark(test: Test) -> Test:
        test.repeats = (min_runs, max_runs)  # type: ignore[attr-defined]
        return test

    return mark
