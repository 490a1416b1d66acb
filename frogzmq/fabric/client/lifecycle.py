"""Finds, starts or replaces this machine's peer, and notifies the peer when a rank exits.

**Startup.** The ranks of a machine start at the same time. The one that acquires ``start.lock`` starts the
peer, and the others connect to it. They may start while the previous job's peer is exiting. Each rank
publishes its peer's address to the other ranks, so they must all end up at a peer that keeps running. Three
rules ensure this:

* A peer exits only while it has no ranks, and completes no handshake once it has decided to exit. A rank that
  has completed the handshake can therefore rely on the peer to keep running.
* If the connection closes during the handshake, the ``Client`` looks for a peer again.
* A peer creates its socket after acquiring its lock, and removes it before releasing the lock. A rank that
  finds a socket without a listener starts a new peer, which waits for the previous one to exit.

**Exit.** However a rank exits, its peer learns the reason before any other exit handler can hang. After an
uncaught exception, the rank sends ``LocalBye`` with the exception's type and message. On a normal exit
without ``destroy_process_group``, it sends a clean ``LocalBye``. If the launcher (torchrun) dies, the rank
reports that and exits too, so that no orphaned worker remains. None of this applies in a forked child.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Protocol

import frogzmq
from frogzmq.base.compat import module_command
from frogzmq.base.files import expand_path, translate_disk_full_errors
from frogzmq.base.logs import log_routine
from frogzmq.base.platform import check_selection, children, forks, local_socket, processes, signals
from frogzmq.base.platform.files import lock, open_file
from frogzmq.base.platform.shell import shell_command
from frogzmq.errors import DeadlineExceeded, PeerUnreachable, StoreFull, from_code
from frogzmq.fabric.config import (
    auxiliary_environment,
    environment,
    load_config,
    locate_runtime_dir,
    state_dir,
)
from frogzmq.fabric.runtime import directories, last_failure, process, schedulers, upgrade
from frogzmq.fabric.runtime.control import ControlConnection
from frogzmq.fabric.runtime.directories import LOG_NAME, SOCKET_NAME
from frogzmq.fabric.store import space
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.reports import quote_private

logger = logging.getLogger(__name__)

START_TIMEOUT_S = 30.0  # for a new peer to open its socket, which takes 0.3 to 0.7 s on two shared cores
MAX_QUOTED_LOG_LINES = 15
POLL_INTERVAL_S = 0.01

# These references are kept because Popen warns if it is garbage-collected while its child is running.
_started_peers: list[subprocess.Popen[bytes]] = []


def directory_for_rank(env: Mapping[str, str] | None, explicit: Path | None) -> Path:
    """Create and return the runtime directory of the peer that a rank should use.

    Under a scheduler, that is a peer with a temporary key. The default identity is used instead if it is
    running or paired, unless its peer would be killed at the end of another Slurm job or step.
    """
    env = environment(env)
    scoped = directories.scoped_directory(env, explicit)
    if scoped is not None and directories.is_listening(scoped):
        return scoped
    default, source = directories.locate_identity(env, explicit)
    if scoped is None:
        return directories.create(default, source)
    if directories.is_listening(default) or directories.is_paired(state_dir(default, env)):
        # Start the peer first, because another job may be starting it at the same time.
        with closing(connect(directories.create(default, source), env)) as sock:
            owner = schedulers.slurm_task(processes.environment_of(local_socket.credentials(sock)[0]))
        task = schedulers.slurm_task(env)
        if owner is None or task is None or owner.outlives(task):
            return default
    return directories.create_scoped(scoped)


def connect(
    directory: Path, env: Mapping[str, str] | None = None, *, persistent: bool = False
) -> local_socket.Connection:
    """Return a socket connected to the peer of ``directory``, starting the peer if none is running.

    A peer that is started here exits with its last rank, unless ``persistent`` is set. ``persistent`` also
    replaces a running peer of an older release first. A ``Client`` does not need that, because it replaces an
    outdated peer after the handshake.

    Raises:
        PeerUnreachable: The peer did not start. The message quotes its output.
        StoreFull: The disk that holds ``directory`` is full.
    """
    check_selection()
    if persistent:
        replace_outdated(directory, env)
    with translate_disk_full_errors(directory):
        sock = _try_connect(directory / SOCKET_NAME)
        if sock is not None:
            return sock
        with _start_lock(directory):
            return _try_connect(directory / SOCKET_NAME) or _start(directory, env, persistent)


def replace_outdated(directory: Path, env: Mapping[str, str] | None = None) -> None:
    """Replace the running peer if it is idle and runs an older release.

    Raises:
        VersionMismatch: The peer uses a different protocol version and cannot be replaced.
    """
    env = environment(env)
    with translate_disk_full_errors(directory), _start_lock(directory), ExitStack() as stack:
        try:
            peer = stack.enter_context(ControlConnection(directory, env))
            outdated = upgrade.should_replace(peer, env)
        except PeerUnreachable:
            return  # it has exited in the meantime
        if outdated:
            log_routine(
                logger,
                "Replacing this machine's idle peer (frogzmq %s) with frogzmq %s.",
                peer.welcome.who.version,
                frogzmq.__version__,
            )
            _replace(peer, env, persistent=not peer.welcome.ephemeral, force=False)


def restart(directory: Path, env: Mapping[str, str] | None = None) -> int:
    """Restart the peer as a persistent peer of this release, even if it is busy. Return the new pid."""
    env = environment(env)
    with (
        ControlConnection(directory, env) as peer,
        translate_disk_full_errors(directory),
        _start_lock(directory),
    ):
        _replace(peer, env, persistent=True, force=True)
    with ControlConnection(locate_runtime_dir(env, directory)[0], env) as peer:
        return peer.welcome.pid


def _replace(peer: ControlConnection, env: Mapping[str, str], *, persistent: bool, force: bool) -> None:
    """Stop a peer. If ``persistent`` is set, start a persistent successor with the same settings file.

    Without ``force``, a peer that has become busy is left running.
    """
    unit = process.systemd_unit_of(peer.pid)
    if unit is not None:
        # If the peer uses this protocol version, ranks may be connecting to it, so it must confirm that it is
        # idle.
        if force or peer.protocol != PROTOCOL or peer.stop_if_idle():
            _restart_unit(unit, peer, env)
        return
    if not process.is_replaceable(peer.pid):
        raise PeerUnreachable(
            f"The peer of {peer.directory} is a container's main process or runs in another namespace, so it "
            "cannot be restarted from here. Restart it the way it was started."
        )
    if persistent:
        config = process.config_file_of(peer.pid)
        env = {**env, "FROGZMQ_CONFIG": config} if config else env
        load_config(env=env)  # do not stop a working peer if its successor cannot start
    if force:
        peer.stop()
    elif not peer.stop_if_idle():
        return
    if persistent:
        _start(peer.directory, env, persistent).close()


def _restart_unit(unit: process.SystemdUnit, peer: ControlConnection, env: Mapping[str, str]) -> None:
    """Have systemd restart the peer. A peer started from here would compete with the service."""
    command = shell_command(unit.restart_command)
    if not unit.is_user_unit:
        raise PeerUnreachable(f"The system service {unit.name} runs this peer. Restart it with: {command}")
    # Cron jobs lack the variable that systemctl needs to find the user's service manager.
    xdg_runtime_dir = processes.environment_of(peer.pid).get("XDG_RUNTIME_DIR")
    systemctl_env = {**env, "XDG_RUNTIME_DIR": xdg_runtime_dir} if xdg_runtime_dir else env
    try:
        subprocess.run(
            unit.restart_command,
            env=systemctl_env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        reason = str(getattr(error, "stderr", None) or error).strip()
        raise upgrade.mismatch(peer, env, f"Restarting its service failed: {reason}") from None
    deadline = time.monotonic() + START_TIMEOUT_S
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
        time.sleep(10 * POLL_INTERVAL_S)
    failure = (
        last_failure.read(state_dir(peer.directory, env)) or f"did not start within {START_TIMEOUT_S:g} s"
    )
    raise PeerUnreachable(
        f"After `{command}`, the peer {failure}. Its log: journalctl --user --unit {unit.name}"
    )


def _start(directory: Path, env: Mapping[str, str] | None, persistent: bool) -> local_socket.Connection:
    """Start a peer and connect to it. The caller holds the start lock."""
    log = directory / LOG_NAME
    log_offset = log.stat().st_size if log.exists() else 0
    deadline = time.monotonic() + START_TIMEOUT_S
    num_started = len(_started_peers)
    try:
        # Spawn in a thread, because an interrupt during Popen would leave an untracked peer running.
        with ThreadPoolExecutor(1, "frogzmq-start") as executor:
            child = executor.submit(_spawn, directory, env, persistent).result()
        while time.monotonic() < deadline and child.poll() is None:
            sock = _try_connect(directory / SOCKET_NAME)
            if sock is not None:
                return sock
            time.sleep(POLL_INTERVAL_S)
    except BaseException:  # interrupted, so no rank will connect to the new peer
        for child in _started_peers[num_started:]:
            child.terminate()
        raise
    exit_code = child.poll()
    if exit_code is None:
        child.terminate()
    # Another login session may have started a peer with the same identity at the same time, in another
    # runtime directory. If so, use that peer.
    sock = _try_connect(directories.locate_identity(environment(env), directory)[0] / SOCKET_NAME)
    if sock is not None:
        return sock
    disk = space.measure(directory)
    if disk.full:  # the peer could not have written the reason to its log
        raise StoreFull(f"Cannot start a peer in {directory}: {disk}. Free some space on that disk.")
    if exit_code is not None:
        failure = f"exited with code {exit_code}"
    else:
        failure = f"did not open its socket within {START_TIMEOUT_S:g} s"
    raise PeerUnreachable(
        f"This machine's peer failed to start: it {failure}. Its output in {log}:\n"
        f"{_last_lines(log, log_offset)}"
    )


def _try_connect(path: Path) -> local_socket.Connection | None:
    """Connect to the peer's socket. Return None if the socket does not exist or has no listener."""
    try:
        return local_socket.connect(path, START_TIMEOUT_S)
    except (FileNotFoundError, ConnectionRefusedError):
        return None
    except TimeoutError:
        raise PeerUnreachable(
            f"This machine's peer ({path.parent}) did not answer. It may be suspended or overloaded."
        ) from None
    except OSError as error:
        raise PeerUnreachable(f"Cannot connect to this machine's peer at {path}: {error.strerror}.") from None


@contextmanager
def _start_lock(directory: Path) -> Iterator[None]:
    """Hold ``start.lock``. The kernel releases it if the holder dies."""
    fd = open_file(directory / "start.lock", os.O_RDWR | os.O_CREAT, private=True)
    try:
        if not lock(fd, START_TIMEOUT_S):
            raise PeerUnreachable(
                f"Another process has been starting the peer in {directory} for {START_TIMEOUT_S:g} s. "
                f"See {directory / LOG_NAME} for details."
            )
        yield
    finally:
        os.close(fd)


def _spawn(directory: Path, env: Mapping[str, str] | None, persistent: bool) -> subprocess.Popen[bytes]:
    """Start ``python -m frogzmq.fabric.daemon`` detached, out of reach of signals such as Ctrl-C."""
    child_env = auxiliary_environment(env)
    # The peer outlives the job, and its hashes of data from the network must stay unpredictable.
    child_env.pop("PYTHONHASHSEED", None)
    package_root = os.fspath(Path(frogzmq.__file__).resolve().parent.parent)
    python_path = child_env.get("PYTHONPATH")
    child_env["PYTHONPATH"] = f"{package_root}{os.pathsep}{python_path}" if python_path else package_root
    child_env["FROGZMQ_RUNTIME_DIR"] = os.fspath(directory)
    config = child_env.get("FROGZMQ_CONFIG")
    if config:  # the peer has a different working directory, so a relative path would not work
        child_env["FROGZMQ_CONFIG"] = os.path.abspath(expand_path(config, child_env, "FROGZMQ_CONFIG"))
    # This does not import a file such as zmq.py or queue.py from the user's script directory.
    command = [*module_command("frogzmq.fabric.daemon"), *(() if persistent else ("--ephemeral",))]
    if schedulers.is_ray_worker(child_env):  # it kills its children when it exits
        command = children.as_grandchild(command)
    with open(directory / LOG_NAME, "ab") as log:
        child = children.start_detached(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=child_env,
            cwd="/",
        )
    _started_peers.append(child)
    return child


def _last_lines(log: Path, offset: int) -> str:
    """Return the last lines that were written to ``log`` after byte ``offset``, indented for quoting."""
    try:
        with open(log, "rb") as file:
            file.seek(max(offset, log.stat().st_size - 8192))
            lines = file.read().decode("utf-8", "replace").splitlines()
    except OSError as error:
        return f"  (cannot read the log: {error.strerror})"
    return "\n".join(f"  {line}" for line in lines[-MAX_QUOTED_LOG_LINES:]) or "  (no output)"


# a main thread that has not advanced for this long after Ctrl-C has missed the signal
INTERRUPT_GRACE_S = 0.15
TERMINATE_GRACE_S = 3.0  # time between SIGTERM and a forced exit, after the launcher has died


class ClosableClient(Protocol):
    """The part of ``Client`` that the exit handlers use."""

    describe_error: Callable[[BaseException], str]

    def close(self, clean: bool, reason: str) -> None: ...
    def goodbye(self, clean: bool, reason: str) -> None: ...


_clients: list[ClosableClient] = []
_lock = forks.lock()
_hooks_installed = False
_previous_hook = sys.excepthook
_launcher_watch: children.ExitWatch | None = None


@forks.in_child
def _after_fork() -> None:
    """Reset the state in a forked child, which does not own its parent's clients."""
    global _launcher_watch
    _launcher_watch = None
    _clients.clear()
    interrupts.uninstall()


def register_client(client: ClosableClient, env: Mapping[str, str] | None) -> None:
    """Close ``client`` when the process exits. Under torchrun, also start watching the launcher."""
    global _launcher_watch, _hooks_installed, _previous_hook
    with _lock:
        _clients.append(client)
        if not _hooks_installed:
            _hooks_installed = True
            atexit.register(_at_exit)
            signals.accept_from_other_processes()
            _previous_hook, sys.excepthook = sys.excepthook, _on_uncaught
        if _launcher_watch is None and environment(env).get("TORCHELASTIC_RUN_ID"):
            pid = children.parent_pid()
            _launcher_watch = children.ExitWatch(pid, lambda: _terminate_orphan(pid), "frogzmq-launcher")


def unregister_client(client: ClosableClient) -> None:
    """Undo ``register_client``. After the last client, also stop watching the launcher and Ctrl-C."""
    global _launcher_watch
    with _lock:
        if client in _clients:
            _clients.remove(client)
        if not _clients:
            interrupts.uninstall()
        watch = _launcher_watch
        if _clients or watch is None:
            return
        _launcher_watch = None
    watch.stop()


def summarize_error(error: BaseException) -> str:
    """Summarize an exception in one line, to report to the other ranks why this rank stopped."""
    if isinstance(error, KeyboardInterrupt):
        return "interrupted"
    text = str(error).strip().partition("\n")[0]
    name = type(error).__name__
    return f"{name}: {quote_private(text)}" if text else name


def _on_uncaught(error_type: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    for client in tuple(_clients):
        client.goodbye(False, client.describe_error(error))
    _previous_hook(error_type, error, trace)


def _at_exit() -> None:
    for client in tuple(_clients):
        try:
            client.close(True, "exited")
        except DeadlineExceeded as error:
            logger.error("%s", error)


class InterruptDetector:
    """Detects a Ctrl-C that the main thread cannot handle because it is blocked in torch's C++ code.

    DDP blocks like this while it waits for its buckets. Python runs signal handlers only in the main thread,
    between bytecode instructions. With ``signal.set_wakeup_fd``, the signal number is also written to a
    socket that another thread can read. If the main thread is still at the same instruction as before the
    signal, it has missed the signal.

    The detector stays inactive if the process has its own SIGINT handler or already uses a wakeup fd.
    """

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, socket.socket] | None = None  # reader and writer, if active
        self._main_position: tuple[int, int] | None = None  # (frame id, instruction offset) at the last check
        self._interrupted_at = math.inf  # when SIGINT was seen with the main thread at that position

    def install(self) -> None:
        """Install the wakeup socket. This only has an effect in the main thread."""
        if self._sockets is not None or threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            return
        reader, writer = socket.socketpair()  # Windows does not accept a pipe
        reader.setblocking(False)
        writer.setblocking(False)
        previous_fd = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        self._sockets = reader, writer
        if previous_fd != -1:
            self.uninstall(previous_fd)

    def uninstall(self, previous_fd: int = -1) -> None:
        """Remove the wakeup socket and restore ``previous_fd``. Only has an effect in the main thread."""
        if self._sockets is None or threading.current_thread() is not threading.main_thread():
            return
        reader, writer = self._sockets
        self._sockets = None
        current_fd = signal.set_wakeup_fd(previous_fd)
        # other code has installed its own wakeup fd in the meantime
        if current_fd not in (-1, writer.fileno()):
            signal.set_wakeup_fd(current_fd)
        reader.close()
        writer.close()

    def was_missed(self, now: float) -> bool:
        """Return whether the main thread has been stuck since a Ctrl-C. Called a few times a second."""
        sockets = self._sockets
        if sockets is None:
            return False
        main = threading.main_thread()
        frame = sys._current_frames().get(main.ident or 0)
        position = None
        if frame is not None and main is not threading.current_thread():
            position = id(frame), frame.f_lasti
        is_stuck = position is not None and position == self._main_position
        self._main_position = position
        try:
            pressed = signal.SIGINT in sockets[0].recv(64)
        except OSError:
            pressed = False
        if not is_stuck:
            self._interrupted_at = math.inf
        elif pressed:
            self._interrupted_at = min(self._interrupted_at, now)
        return now - self._interrupted_at >= INTERRUPT_GRACE_S


interrupts = InterruptDetector()


def _terminate_orphan(parent_pid: int) -> None:
    """Report that the launcher has died, send SIGTERM to this process, and force an exit if it survives."""
    logger.error("The launcher (process %d) has died, so this rank is exiting.", parent_pid)
    for client in tuple(_clients):
        client.goodbye(False, f"its launcher (process {parent_pid}) died")
    signals.send(os.getpid(), signal.SIGTERM)
    time.sleep(TERMINATE_GRACE_S)
    os._exit(1)
