"""Starts Python processes by forking a server that has already imported torch or frogzmq.

A new interpreter needs 6 s of CPU time to import torch and build an optimizer, and 1 s to import the peer.
During every test, ``subprocess.Popen`` is therefore the ``Popen`` of this module, and so it is in every
process that it forks. Tests need no special call: ``subprocess.run([sys.executable, "-c", code])`` is forked.

A forked process has the same arguments, environment (also in ``/proc``), working directory, file descriptors,
session, process group, signal dispositions, limits, CPU affinity and namespaces as a new interpreter. It has
fresh random seeds and exits through the interpreter's normal shutdown. It differs in three ways:

- Modules are already imported, so start-up time, memory use and import order are not realistic. The hooks of
  ``--team`` and ``--as-backend`` are installed after those imports. Those modules are never unloaded.
- Its parent is the fork server. Use ``poll`` and ``wait``, not ``os.waitpid``. In a launcher's process,
  ``os.getppid`` and the parent-death signal are imitated, but ``/proc`` and psutil show the real parent.
- It shares its hash seed with some other processes. Consecutive starts use servers with different seeds.

If one of these matters, mark the test with ``pytest.mark.cold_start``, or set ``COLD`` in the environment of
a single process. ``pytest --cold-start`` disables forking altogether. A command that cannot be forked
exactly gets a new interpreter automatically: see ``_choose_server`` and ``forkserver.refusal_reason``. In
particular, a process that imports torch is forked only if its environment has ``OMP_NUM_THREADS=1``.

How it works: ``Popen`` starts a tiny placeholder process in place of the interpreter, with all the options
and wrappers (such as ``ip netns exec``) that the caller gave. The placeholder sends its file descriptors to
a server, whose child copies all other attributes from ``/proc``. Then the placeholder exits, or, if the
server refused, executes the original command.
"""

from __future__ import annotations

import itertools
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[3]
CAN_FORK = hasattr(os, "pidfd_open")  # The servers need Linux. conda-forge's Python lacks this function.
COLD = "TEST_COLD_START"
"""Name of an environment variable. A process that has it set is never forked."""
SERVERS = {"peer": 3, "torch": 2, "frameworks": 1}
"""Number of servers, each with its own hash seed, per set of preloaded modules (``preloading.MODULES``).

The first of each set has the seed 0, which is the one that ``frogzmq run`` gives its ranks.
"""
REPLY_TIMEOUT_S = 100.0  # the first request to a server waits for its imports

_OPTIONS = {
    "stdin",
    "stdout",
    "stderr",
    "env",
    "cwd",
    "text",
    "encoding",
    "errors",
    "bufsize",
    "pass_fds",
    "start_new_session",
    "process_group",
    "preexec_fn",
}
_PREPARE_RANK = "frogzmq.base.platform.linux.children._prepare_child"  # the only supported preexec_fn
_IMPORT = r"(^|;)\s*(import [\w., ]*\b|from )({})\b"
_IMPORTS_TORCH = re.compile(_IMPORT.format("torch"), re.MULTILINE)
_IMPORTS_FRAMEWORK = re.compile(
    _IMPORT.format("transformers|accelerate|lightning|peft|trl|sklearn"), re.MULTILINE
)
_PLACEHOLDER = """
import _socket, posix, sys
server, requester, death_signal, channel, fds, *command = sys.argv[1:]
rights = b"".join(int(fd).to_bytes(4, sys.byteorder) for fd in [channel, *fds.split(",")])
request = f"fork {requester} {death_signal} {posix.getpid()} {len(command)} {fds}".encode()
sock = _socket.socket(_socket.AF_UNIX, _socket.SOCK_DGRAM)
try:
    sock.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, rights)], 0, server)
except OSError:
    posix.write(int(channel), b"refused")
if posix.read(int(channel), 16) == b"exec":
    posix.close(int(channel))
    posix.execv(command[0], command)
posix._exit(0)
"""

_StandardPopen = subprocess.Popen
_directory = Path()  # contains the servers' sockets
_round_robin = {kind: itertools.count() for kind in SERVERS}


class Command(NamedTuple):
    """The arguments of an interpreter."""

    flags: list[str]
    mode: str  # "-c", "-m", or "" for a script
    target: str
    arguments: list[str]


def parse(argv: Sequence[str]) -> Command | None:
    """Split an interpreter's arguments. Returns None if they have a flag that a fork cannot reproduce."""
    flags = list(itertools.takewhile(lambda word: word in ("-P", "-u"), argv))
    match list(argv[len(flags) :]):
        case ["-c" | "-m" as mode, target, *arguments]:
            return Command(flags, mode, target, arguments)
        case [script, *arguments] if not script.startswith("-"):
            return Command(flags, "", script, arguments)
    return None


def _interpreter_index(argv: Sequence[str]) -> int | None:
    """Return the interpreter's index in a command, or None unless only supported wrappers precede it."""
    if sys.executable not in argv:
        return None
    index = argv.index(sys.executable)
    wrappers = list(argv[:index])
    if wrappers[:3] == ["ip", "netns", "exec"]:
        del wrappers[:4]
    if not wrappers or (wrappers[0] == "unshare" and any(word.endswith('exec "$@"') for word in wrappers)):
        return index
    return None


def _with_neighbors(script: Path) -> str:
    """Return the text of a script, and of the modules beside it that it imports or runs."""
    source = script.read_text()
    names = {*re.findall(r"(?:import|from) (\w+)", source), *re.findall(r"(\w+)\.py\b", source)}
    neighbors = [script.with_name(f"{name}.py") for name in sorted(names)]
    return "\n".join([source, *(path.read_text() for path in neighbors if path.is_file())])


def _server_kind(command: Command, cwd: Path) -> str | None:
    """Return the kind of server that has preloaded a command's imports, or None if it must not be forked."""
    if command.mode == "-m":
        if command.target.startswith("torch."):
            return "torch"
        name = command.target.replace(".", "/") + ".py"
        paths = [path for path in (ROOT / name, ROOT / "tests" / name) if path.is_file()]
        return "torch" if paths and _IMPORTS_TORCH.search(paths[0].read_text()) else "peer"
    try:
        source = command.target if command.mode else _with_neighbors(cwd / command.target)
    except (OSError, UnicodeError):
        return None
    if any("sys.modules" in text for text in (source, *command.arguments)):
        return None  # the script inspects or modifies the set of imported modules
    if _IMPORTS_FRAMEWORK.search(source):
        return "frameworks"
    if _IMPORTS_TORCH.search(source):
        return "torch"
    return "peer" if "frogzmq" in source or "support." in source else None


def _choose_server(argv: Sequence[str], options: Mapping[str, Any]) -> tuple[int, str] | None:
    """Return the interpreter's index in a command and the server to use, or None to start it normally."""
    env = os.environ if options.get("env") is None else options["env"]
    if not options.keys() <= _OPTIONS or COLD in env:
        return None
    if (prepare := options.get("preexec_fn")) and f"{prepare.__module__}.{prepare.__name__}" != _PREPARE_RANK:
        return None
    index = _interpreter_index(argv)
    if index is None or (command := parse(argv[index + 1 :])) is None:
        return None
    kind = _server_kind(command, Path(options.get("cwd") or ""))
    if kind is None:
        return None
    number = 0 if "PYTHONHASHSEED" in env else next(_round_robin[kind]) % SERVERS[kind]
    return index, os.fspath(_directory / f"{kind}{number}")


class Popen(_StandardPopen):
    """A ``subprocess.Popen`` that forks Python commands from a server and starts all others normally."""

    _server = ""  # socket path of the server that forked the process; empty if it was started normally

    def __init__(self, args: Any, *positional: Any, **options: Any) -> None:
        is_list = isinstance(args, list | tuple) and not positional
        argv = [os.fsdecode(word) for word in args] if is_list else []
        choice = _choose_server(argv, options)
        if choice is None:
            super().__init__(args, *positional, **options)
            return
        index, server = choice
        passed_fds = tuple(options.pop("pass_fds", ()))
        channel, remote_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with channel:
            with remote_end:
                fds = ",".join(map(str, sorted({0, 1, 2, *passed_fds})))
                placeholder = [sys.executable, "-I", "-S", "-c", _PLACEHOLDER, server, str(os.getpid())]
                death_signal = signal.SIGTERM if options.get("preexec_fn") else 0
                argv[index:index] = [*placeholder, f"{death_signal:d}", str(remote_end.fileno()), fds]
                super().__init__(argv, pass_fds=(*passed_fds, remote_end.fileno()), **options)
            self.args = args
            reply = _reply(channel)
            if reply == "refused":
                channel.send(b"exec")
            elif reply:  # empty if a wrapper failed; its exit code is then the command's
                channel.send(b"exit")
                super().wait(REPLY_TIMEOUT_S)
                pid, _, server = reply.partition(" ")
                if not pid.isdigit():
                    raise RuntimeError(f"The fork server could not start {args}:\n{reply}")
                self.pid = int(pid)
                self.returncode = None
                self._server = server

    def poll(self) -> int | None:
        if not self._server:
            return super().poll()
        if self.returncode is None and _exits_within(self.pid, 0):
            channel, remote_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with channel:
                with remote_end, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                    sock.connect(self._server)
                    socket.send_fds(sock, [f"poll {self.pid}".encode()], [remote_end.fileno()])
                reply = _reply(channel)
            if reply != "running":
                self.returncode = int(reply)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if not self._server:
            return super().wait(timeout)
        while (code := self.poll()) is None:
            if not _exits_within(self.pid, timeout):
                raise subprocess.TimeoutExpired(self.args, timeout)
        return code


def _exits_within(pid: int, timeout_s: float | None) -> bool:
    try:
        descriptor = os.pidfd_open(pid)
    except ProcessLookupError:  # another thread has polled it
        return True
    try:
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        return bool(poller.poll(None if timeout_s is None else max(0, timeout_s) * 1000))
    finally:
        os.close(descriptor)


def _reply(sock: socket.socket) -> str:
    poller = select.poll()
    poller.register(sock, select.POLLIN)
    if not poller.poll(REPLY_TIMEOUT_S * 1000):
        raise RuntimeError(f"The fork server did not respond within {REPLY_TIMEOUT_S:g} s.")
    return sock.recv(1 << 16).decode()


def enable(directory: Path, first_server: int | None = None) -> None:
    """Make ``subprocess`` use the servers in ``directory`` in turn, starting with ``first_server``."""
    global _directory
    _directory = directory
    subprocess.Popen = Popen
    if first_server is not None:
        _round_robin.update({kind: itertools.count(first_server) for kind in SERVERS})


def disable() -> None:
    """Make ``subprocess`` start new interpreters again."""
    subprocess.Popen = _StandardPopen


@contextmanager
def servers(*, lazy: bool) -> Iterator[Path]:
    """Run the fork servers and yield their directory. ``lazy`` delays imports until the first request."""
    directory = Path(tempfile.mkdtemp(prefix="frf-"))
    env = {name: text for name, text in os.environ.items() if not name.startswith(("FROGZMQ_", "PYTHONPATH"))}
    env["OMP_NUM_THREADS"] = "1"  # a process with a thread pool cannot fork safely
    code = (
        "__import__('sys').path[:] = filter(None, __import__('sys').path)\n"  # Python 3.10 has no -P
        f"__import__('sys').path[:0] = {[os.fspath(ROOT), os.fspath(ROOT / 'tests')]}\n"
        "__import__('support.running.forkserver').running.forkserver.main()"
    )
    processes = []
    try:
        for kind, count in SERVERS.items():
            for number in range(count):
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                    sock.bind(os.fspath(directory / f"{kind}{number}"))
                    command = [sys.executable, "-c", code, kind, str(number), str(sock.fileno())]
                    command.append("lazy" if lazy or kind == "frameworks" else "eager")
                    seeded = {"PYTHONHASHSEED": "random" if number else "0"} | env
                    processes.append(
                        _StandardPopen(command, stdin=subprocess.PIPE, pass_fds=[sock.fileno()], env=seeded)
                    )
        yield directory
    finally:
        for process in processes:
            with process:
                process.kill()
        shutil.rmtree(directory, ignore_errors=True)
