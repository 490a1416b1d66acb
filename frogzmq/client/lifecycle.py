"""How a rank finds, starts or replaces its machine's peer, and how it ends.

Ranks of one machine start at the same time: whoever gets ``start.lock`` starts the peer, the others find it.
They may come while the last job's peer ends, and must all end up at one that lives, as each tells the others
where its own is. So:

* a peer ends only while it has no rank, and greets nobody once it has decided to: who was greeted may stay;
* who is hung up on before its greeting looks for a peer again (``Client``);
* a peer removes its socket before it gives its lock away, and makes it after it has got the lock: who finds a
  socket that nobody listens on starts a peer, which waits for the last one's end.

Whatever the way in which a rank ends, its peer hears why before any other exit handler can hang: BYE with the
error's name and text after an uncaught exception, BYE in good order at a normal end without
``destroy_process_group``. Where the launcher (torchrun) dies, this process says so and ends too, so that no
worker stays behind. In a forked child nothing here does anything.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import select
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Protocol

import frogzmq
from frogzmq import forks
from frogzmq.config import environment, load_config, locate_runtime_dir, state_dir
from frogzmq.errors import PeerUnreachable, StoreFull, from_code
from frogzmq.files import disk_of, follow, lock, naming_full_disks
from frogzmq.runtime import last_failure, process, upgrade
from frogzmq.runtime.control import ControlConnection
from frogzmq.runtime.directories import LOG_NAME, SOCKET_NAME
from frogzmq.wire.messages import PROTOCOL

logger = logging.getLogger("frogzmq")

START_S = 30.0  # how long a started peer may take to open its socket (0.3 to 0.7 s on two shared cores)
LOG_LINES = 15
POLL_S = 0.01

_started: list[subprocess.Popen[bytes]] = []  # peers; kept, as Popen would complain about a running child


def connect(folder: Path, env: Mapping[str, str] | None = None, *, lasting: bool = False) -> socket.socket:
    """Return a socket connected to the peer of ``folder``, starting the peer if none is running.

    A peer that is started here ends with its last rank, unless it is ``lasting``. A caller that wants a
    lasting peer also has an outdated one replaced first; ``Client`` does that when its greeting is refused.

    Raises:
        PeerUnreachable: The peer did not start. The message quotes its output.
        StoreFull: The disk of ``folder`` is full.
    """
    if lasting:
        replace_outdated(folder, env)
    with naming_full_disks(folder):
        sock = _try(folder / SOCKET_NAME)
        if sock is not None:
            return sock
        with _start_lock(folder):
            return _try(folder / SOCKET_NAME) or _start(folder, env, lasting)


def replace_outdated(folder: Path, env: Mapping[str, str] | None = None) -> None:
    """Replace the running peer if it is idle and of an older release.

    Raises:
        VersionMismatch: The peer has another protocol and cannot be replaced.
    """
    env = environment(env)
    with naming_full_disks(folder), _start_lock(folder), ExitStack() as stack:
        try:
            peer = stack.enter_context(ControlConnection(folder, env))
            outdated = upgrade.should_replace(peer, env)
        except PeerUnreachable:
            return  # it has exited in the meantime
        if outdated:
            logger.warning(
                "Replacing this machine's idle peer (frogzmq %s) with frogzmq %s.",
                peer.welcome.who.version,
                frogzmq.__version__,
            )
            _replace(peer, env, lasting=not peer.welcome.ephemeral, force=False)


def restart(folder: Path, env: Mapping[str, str] | None = None) -> int:
    """Restart the running peer as a lasting peer of this release, even if it is busy. Returns the new pid."""
    env = environment(env)
    with ControlConnection(folder, env) as peer, naming_full_disks(folder), _start_lock(folder):
        _replace(peer, env, lasting=True, force=True)
    with ControlConnection(locate_runtime_dir(env, folder)[0], env) as peer:
        return peer.welcome.pid


def _replace(peer: ControlConnection, env: Mapping[str, str], *, lasting: bool, force: bool) -> None:
    """Stop a peer, and start a ``lasting`` successor with the same settings file if one is wanted.

    Without ``force``, a peer that has become busy is left running.
    """
    unit = process.systemd_unit_of(peer.pid)
    if unit is not None:
        # Ranks may be connecting to a peer with this protocol, so that peer must confirm that it is idle.
        if force or peer.protocol != PROTOCOL or peer.stop_if_idle():
            _restart_unit(unit, peer, env)
        return
    if not process.is_replaceable(peer.pid):
        raise PeerUnreachable(
            f"The peer of {peer.directory} is a container's main process or runs in another namespace, so it "
            "cannot be restarted from here. Restart it the way it was started."
        )
    if lasting:
        config = process.config_file_of(peer.pid)
        env = {**env, "FROGZMQ_CONFIG": config} if config else env
        load_config(env=env)  # do not stop a working peer if its successor cannot start
    if force:
        peer.stop()
    elif not peer.stop_if_idle():
        return
    if lasting:
        _start(peer.directory, env, lasting).close()


def _restart_unit(unit: process.SystemdUnit, peer: ControlConnection, env: Mapping[str, str]) -> None:
    """Have systemd restart the peer. A peer started from here would compete with the service."""
    command = shlex.join(unit.restart_command)
    if not unit.is_user_unit:
        raise PeerUnreachable(f"The system service {unit.name} runs this peer. Restart it with: {command}")
    # A cron job lacks the variable that leads systemctl to the user's service manager.
    session = process.environment_of(peer.pid).get("XDG_RUNTIME_DIR")
    systemctl_env = {**env, "XDG_RUNTIME_DIR": session} if session else env
    try:
        subprocess.run(
            unit.restart_command,
            env=systemctl_env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=START_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        why = str(getattr(error, "stderr", None) or error).strip()
        raise upgrade.mismatch(peer, env, f"Restarting its service failed: {why}") from None
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with suppress(PeerUnreachable), ControlConnection(peer.directory, env) as successor:
            if successor.protocol == PROTOCOL:
                return
            raise from_code(
                "VersionMismatch",
                f"The service {unit.name} was restarted, but it runs frogzmq {successor.welcome.who.version} "
                f"from another installation, and this process uses {frogzmq.__version__}. To make the "
                "service use this installation, run: frogzmq service install",
            )
        time.sleep(10 * POLL_S)
    failure = last_failure.read(state_dir(peer.directory, env)) or f"did not start within {START_S:g} s"
    raise PeerUnreachable(
        f"After `{command}`, the peer {failure}. Its log: journalctl --user --unit {unit.name}"
    )


def _start(folder: Path, env: Mapping[str, str] | None, lasting: bool) -> socket.socket:
    """Start a peer and connect to it. The caller holds the start lock."""
    log = folder / LOG_NAME
    log_offset = log.stat().st_size if log.exists() else 0
    deadline = time.monotonic() + START_S
    before = len(_started)
    try:
        # In a thread: an interrupt in the middle of Popen would leave a peer that nobody knows of.
        with ThreadPoolExecutor(1, "frogzmq-start") as apart:
            child = apart.submit(_spawn, folder, env, lasting).result()
        while time.monotonic() < deadline and child.poll() is None:
            sock = _try(folder / SOCKET_NAME)
            if sock is not None:
                return sock
            time.sleep(POLL_S)
    except BaseException:  # interrupted: nobody will come to that peer
        for child in _started[before:]:
            child.terminate()
        raise
    code = child.poll()
    if code is None:
        child.terminate()
    # Another session may have started this identity's peer in another directory at the same time.
    sock = _try(locate_runtime_dir(env, folder)[0] / SOCKET_NAME)
    if sock is not None:
        return sock
    disk = disk_of(folder)
    if disk.full:  # the log has no room for the reason
        raise StoreFull(f"no peer can start in {folder}: {disk}: make room there")
    what = f"ended at once with code {code}" if code is not None else f"opened no socket in {START_S:g} s"
    raise PeerUnreachable(f"This machine's peer {what}. It wrote to {log}:\n{_last_lines(log, log_offset)}")


def _try(path: Path) -> socket.socket | None:
    """Connect to a peer that listens; None where there is none (no socket, or a dead one's)."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        sock.settimeout(START_S)
        sock.connect(os.fspath(path))
    except (FileNotFoundError, ConnectionRefusedError):
        sock.close()
        return None
    except OSError as error:
        sock.close()
        raise PeerUnreachable(f"cannot connect to this machine's peer at {path}: {error.strerror}") from None
    return sock


@contextmanager
def _start_lock(folder: Path) -> Iterator[None]:
    """Hold ``start.lock``; the kernel frees it if the holder dies."""
    fd = os.open(folder / "start.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if not lock(fd, START_S):
            raise PeerUnreachable(
                f"another process has been starting the peer of {folder} for {START_S:g} s; "
                f"see {folder / LOG_NAME}"
            )
        yield
    finally:
        os.close(fd)


def _spawn(folder: Path, env: Mapping[str, str] | None, lasting: bool) -> subprocess.Popen[bytes]:
    """Start ``python -m frogzmq.daemon``, in its own session: no signal of ours reaches it."""
    child_env = dict(environment(env))
    package = os.fspath(Path(frogzmq.__file__).resolve().parent.parent)
    before = child_env.get("PYTHONPATH")
    child_env["PYTHONPATH"] = f"{package}{os.pathsep}{before}" if before else package
    child_env["FROGZMQ_RUNTIME_DIR"] = os.fspath(folder)
    config = child_env.get("FROGZMQ_CONFIG")
    if config:  # the peer runs in another folder, so a relative path would miss
        child_env["FROGZMQ_CONFIG"] = os.path.abspath(follow(config, child_env, "FROGZMQ_CONFIG"))
    with open(folder / LOG_NAME, "ab") as log:
        child = subprocess.Popen(
            # -P: a file named zmq.py or queue.py beside the user's script must not be imported.
            [sys.executable, "-P", "-m", "frogzmq.daemon", *(() if lasting else ("--ephemeral",))],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env=child_env,
            cwd="/",
        )
    _started.append(child)
    return child


def _last_lines(log: Path, offset: int) -> str:
    try:
        with open(log, "rb") as file:
            file.seek(max(offset, log.stat().st_size - 8192))
            lines = file.read().decode("utf-8", "replace").splitlines()
    except OSError as error:
        return f"  (cannot be read: {error.strerror})"
    return "\n".join(f"  {line}" for line in lines[-LOG_LINES:]) or "  (nothing)"


NOTICE_S = 0.15  # how long after Ctrl-C a main thread that has not moved is taken for one that cannot notice
TERMINATE_S = 3.0  # between asking this process to end (SIGTERM) and ending it, after its launcher has died


class Ending(Protocol):
    """A ``Client``, as its end is seen here."""

    def close(self, clean: bool, reason: str) -> None: ...
    def goodbye(self, clean: bool, reason: str) -> None: ...


_clients: list[Ending] = []
_lock = forks.lock()
_installed = False
_previous_hook = sys.excepthook
_watch: LauncherWatch | None = None


@forks.in_child
def _after_fork() -> None:
    """Nothing here concerns the child: its parent's clients are none of its own."""
    global _watch
    _watch = None
    _clients.clear()
    interrupts.forget()


def add(client: Ending, env: Mapping[str, str] | None) -> None:
    """Look after ``client`` until ``remove``."""
    global _watch, _installed, _previous_hook
    with _lock:
        _clients.append(client)
        if not _installed:
            _installed = True
            atexit.register(_at_exit)
            _previous_hook, sys.excepthook = sys.excepthook, _on_uncaught
        if _watch is None and environment(env).get("TORCHELASTIC_RUN_ID"):
            _watch = LauncherWatch(os.getppid())


def remove(client: Ending) -> None:
    global _watch
    with _lock:
        if client in _clients:
            _clients.remove(client)
        if not _clients:
            interrupts.forget()
        watch = _watch
        if _clients or watch is None:
            return
        _watch = None
    watch.stop()


def reason_of(error: BaseException) -> str:
    """One line that tells other ranks why this one stopped."""
    if isinstance(error, KeyboardInterrupt):
        return "interrupted"
    text = str(error).strip().partition("\n")[0]
    name = type(error).__name__
    return f"{name}: {text}" if text else name


def _on_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    for client in tuple(_clients):
        client.goodbye(False, reason_of(error))
    _previous_hook(kind, error, trace)


def _at_exit() -> None:
    for client in tuple(_clients):
        client.close(True, "exited")


class Interrupts:
    """Notices a Ctrl-C that the main thread cannot notice, because it waits inside torch's C++.

    DDP does so for its buckets. Python runs a signal's handler in the main thread only, between two of its
    steps. The signal's number also goes to a pipe, where another thread finds it: if the main thread has not
    moved since before, it has not noticed. Where the process has a handler of its own, or a use for that
    pipe, all stays as it is.
    """

    def __init__(self) -> None:
        self._read = self._write = -1
        self._at: tuple[int, int] | None = None  # where the main thread was when somebody last looked
        self._since = math.inf  # when the signal was found while it stood there

    def watch(self) -> None:
        if self._read >= 0 or threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            return
        read, write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
        self._read = read
        self._write = write
        if before != -1:
            self.forget(before)

    def forget(self, before: int = -1) -> None:
        if self._read < 0 or threading.current_thread() is not threading.main_thread():
            return
        other = signal.set_wakeup_fd(before)
        if other not in (-1, self._write):  # somebody has taken it over meanwhile
            signal.set_wakeup_fd(other)
        os.close(self._read)
        os.close(self._write)
        self._read = self._write = -1

    def ignored(self, now: float) -> bool:
        """Whether the main thread has not moved since Ctrl-C; asked a few times a second."""
        if self._read < 0:
            return False
        main = threading.main_thread()
        frame = sys._current_frames().get(main.ident or 0)
        at = None
        if frame is not None and main is not threading.current_thread():
            at = id(frame), frame.f_lasti
        stands = at is not None and at == self._at
        self._at = at
        try:
            pressed = signal.SIGINT in os.read(self._read, 64)
        except OSError:
            pressed = False
        if not stands:
            self._since = math.inf
        elif pressed:
            self._since = min(self._since, now)
        return now - self._since >= NOTICE_S


interrupts = Interrupts()


class LauncherWatch:
    """A thread that waits for the launcher's death: by its pidfd, or by its number where there is none."""

    def __init__(self, parent: int) -> None:
        self._parent = parent
        self._pid = os.getpid()
        try:
            self._pidfd = os.pidfd_open(parent)
        except (OSError, AttributeError):  # an old kernel, or a Python built without it (conda-forge's)
            self._pidfd = -1
        self._wake_read, self._wake_write = os.pipe()
        self._thread = threading.Thread(target=self._run, name="frogzmq-launcher", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        if os.getpid() != self._pid or self._wake_write < 0:
            return
        os.write(self._wake_write, b"x")  # closing would not do: a forked child may hold its copy open
        os.close(self._wake_write)
        self._wake_write = -1
        if self._thread is not threading.current_thread():
            self._thread.join(timeout=5)

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self._wake_read, select.POLLIN | select.POLLHUP)
        if self._pidfd >= 0:
            poller.register(self._pidfd, select.POLLIN)
        while os.getppid() == self._parent:
            if any(fd == self._wake_read for fd, _ in poller.poll(2000)):
                break
        else:
            _end_orphan(self._parent)
        for fd in (self._wake_read, self._pidfd):
            if fd >= 0:
                os.close(fd)


def _end_orphan(parent: int) -> None:
    """The launcher is gone: say so, ask this process to end, and make it."""
    logger.error("the launcher (process %d) has died; this rank ends", parent)
    for client in tuple(_clients):
        client.goodbye(False, f"its launcher (process {parent}) died")
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(TERMINATE_S)
    os._exit(1)
