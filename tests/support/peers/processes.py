"""Starts real peer processes, each in its own runtime directory, and checks that they shut down cleanly."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

from support.peers.local import Local
from support.running.forked import COLD
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.compat import SAFE_PATH
from frogzmq.base.platform import PORTABLE, local_socket
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.memory.arena import arena_directories

ROOT = Path(__file__).resolve().parents[3]
INTERNAL_ERROR_TEXT = "An internal error occurred ("
"""Start of the message that a peer logs when it recovers from a bug."""
SHUFFLE_WORKERS = "\n" + Path(__file__).with_name("shuffled_workers.py").read_text()
"""For ``Fleet.start(before=...)``. Turns on the peer's thread pool, and shuffles its tasks."""
NO_ENCRYPTION = 'encryption = "off"\nbind = "127.0.0.1"\n'
"""For ``Fleet.start(config=...)``. Any client on this machine may then connect."""
POOL_THREADS = 3
"""For ``Fleet.start(threads=...)``. The peer then uses its thread pool as it would with three cores."""


def peer_module(env: Mapping[str, str]) -> str:
    """Return the module that runs a peer. ``PYTHONPATH`` may name a release before 0.13.0."""
    is_earlier_layout = Path(env.get("PYTHONPATH", ROOT), "frogzmq/daemon/__main__.py").exists()
    return "frogzmq.daemon" if is_earlier_layout else "frogzmq.fabric.daemon"


@dataclass
class PeerProcess:
    """A peer process that a ``Fleet`` has started."""

    process: subprocess.Popen[bytes]
    runtime_dir: Path
    log: Path
    has_injected_bugs: bool = False
    """Whether the test injected bugs into this peer. If not, logging an internal error fails the test."""
    connections: list[Local] = field(default_factory=list)

    @property
    def socket_path(self) -> Path:
        """Path of the Unix socket that ranks connect to."""
        return self.runtime_dir / "peer.sock"

    @property
    def pid(self) -> int:
        """The peer's process id."""
        return self.process.pid

    def accepts_connections(self) -> bool:
        """Return whether the local socket accepts connections."""
        return local_socket.listener_pid(self.socket_path) is not None

    def wait_ready(self) -> PeerProcess:
        """Wait until the local socket accepts connections. Fails with the peer's log on exit or timeout."""

        def is_ready() -> bool:
            if self.accepts_connections():
                return True
            assert self.process.poll() is None, (
                f"the peer exited with status {self.process.returncode}\n{self.text()}"
            )
            return False

        wait_until(is_ready, lambda: f"the peer to start:\n{self.text()}")
        return self

    def local(self, *, torch: str = "", hello: bool = True) -> Local:
        """Open a raw connection to the local socket. It is closed together with the fleet.

        The handshake is skipped if ``hello`` is False.
        """
        local = Local(self.socket_path, torch=torch, hello=hello)
        self.connections.append(local)
        return local

    def peek(self) -> dict[str, Any]:
        """Return the peer's status snapshot."""
        with self.local() as local:
            return local.peek()

    def wait_for(self, condition: Any, seconds: float = DEADLINE_S) -> dict[str, Any]:
        """Poll until ``condition(snapshot)`` is true, and return that snapshot."""
        return wait_until(
            lambda: snapshot if condition(snapshot := self.peek()) else {},
            lambda: f"a state of the peer. It is now: {self.peek()}\n{self.text()}",
            seconds,
        )

    def wait_for_log(self, text: str) -> None:
        """Wait until the peer has logged ``text``."""
        wait_until(lambda: text in self.text(), lambda: f"{text!r} in the peer's log:\n{self.text()}")

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Send a signal, wait for the peer to exit, and return its exit status."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        return self.wait()

    def wait(self, seconds: float = DEADLINE_S) -> int:
        """Wait for the peer to exit on its own, and return its exit status."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"peer {self.pid} did not exit in {seconds} s\n{self.text()}") from None

    def text(self) -> str:
        """Return the peer's stdout and stderr so far."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    @property
    def shared_memory(self) -> Path:
        """The directory that holds the peer's arena."""
        return arena_directories(self.runtime_dir)[0]


class Fleet:
    """A set of peers whose files are under ``directory``.

    As a context manager, it stops all peers on exit and checks that they leave nothing behind.
    """

    shuffles_workers = False  # set by --shuffle-workers

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.peers: list[PeerProcess] = []

    def start(
        self,
        *,
        name: str = "",
        config: str = "",
        ephemeral: bool = False,
        env: Mapping[str, str] | None = None,
        runtime_dir: Path | None = None,
        ready: bool = True,
        before: str = "pass",
        has_injected_bugs: bool = False,
        threads: int = POOL_THREADS if PORTABLE else 0,
        paired_with: PeerProcess | None = None,
    ) -> PeerProcess:
        """Start a peer.

        Args:
            config: The text of its TOML configuration file.
            ready: Whether to wait until it accepts ranks.
            before: Python statements to run in the process before the peer starts. If they mention frogzmq,
                the peer starts in a new interpreter instead of being forked, so that they can patch a module
                before other modules import from it.
            has_injected_bugs: Whether the peer is expected to log internal errors.
            threads: The setting ``workers``, unless ``config`` has it. With 0, it follows from the cores.
            paired_with: A running peer. Each becomes a known host of the other.
        """
        if self.shuffles_workers and SHUFFLE_WORKERS not in before:
            before += SHUFFLE_WORKERS
        if threads and "workers" not in config and SHUFFLE_WORKERS not in before:
            config = f"workers = {threads}\n{config}"
        number = len(self.peers)
        directory = runtime_dir or self.directory / f"m{number}"
        directory.mkdir(mode=0o700, exist_ok=True)
        if paired_with is not None:
            _pair(directory, paired_with)
        settings = self.directory / f"m{number}.toml"
        # Paired peers announce themselves by multicast, which must not reach the test machine's real network.
        no_discovery = "" if "setns" in before or "discover" in config else "discover = false\n"
        settings.write_text(f'name = "{name or f"machine{number}"}"\n{no_discovery}{config}\n')
        log = self.directory / f"m{number}.log"
        code = f"{before}\nimport sys\nfrom frogzmq.fabric.daemon.main import main\nsys.exit(main())"
        entry_point = ["-m", peer_module(env or {})] if before == "pass" else ["-c", code]
        command = [sys.executable, *SAFE_PATH, *entry_point, "--config", os.fspath(settings)]
        cold = {COLD: "1"} if "frogzmq" in before else {}
        with open(log, "wb") as out:
            process = subprocess.Popen(
                command + ["--ephemeral"] * ephemeral,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=_environment(directory) | cold | dict(env or {}),
                cwd=self.directory,
            )
        peer = PeerProcess(process, directory, log, has_injected_bugs)
        self.peers.append(peer)
        return peer.wait_ready() if ready else peer

    def logs(self) -> str:
        """Return the logs of all peers, for use in assertion messages."""
        return "\n".join(f"--- {peer.log.name} (pid {peer.pid})\n{peer.text()}" for peer in self.peers)

    def close(self) -> None:
        """Stop all peers. Fails if a peer hangs, has logged an internal error, or leaks shared memory."""
        print(self.logs())  # pytest shows this if the test failed
        stuck = []
        for peer in self.peers:
            for local in peer.connections:
                local.close()
            if peer.process.poll() is None:
                peer.process.terminate()
        for peer in self.peers:
            try:
                peer.process.wait(DEADLINE_S)
            except subprocess.TimeoutExpired:
                peer.process.kill()
                peer.process.wait()
                stuck.append(peer.pid)
        leftover = [peer.shared_memory for peer in self.peers if peer.shared_memory.exists()]
        killed = [peer for peer in self.peers if peer.process.returncode == -signal.SIGKILL]
        for peer in killed:  # a killed peer cannot remove its own shared memory
            for path in sorted(peer.shared_memory.glob("*")) if peer.shared_memory.exists() else []:
                path.unlink()
            if peer.shared_memory.exists():
                peer.shared_memory.rmdir()
        allowed = {peer.shared_memory for peer in killed}
        assert not stuck, f"peers {stuck} did not exit on SIGTERM"
        bugs = [
            peer.text()
            for peer in self.peers
            if not peer.has_injected_bugs and INTERNAL_ERROR_TEXT in peer.text()
        ]
        assert not bugs, f"a peer logged an internal error:\n{bugs[0][-4000:]}"
        assert not [path for path in leftover if path not in allowed], f"leaked shared memory: {leftover}"

    def __enter__(self) -> Fleet:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _pair(directory: Path, running: PeerProcess) -> None:
    """Pair the peer that is about to start in ``directory``."""
    key = load_or_create(directory).public
    with KnownHosts(running.runtime_dir).edit() as hosts:
        hosts.allow(key, "", [])
    me = running.peek()["me"]
    with KnownHosts(directory).edit() as hosts:
        hosts.allow(me["key"], me["name"], [me["local_endpoint"]])


def _environment(directory: Path) -> dict[str, str]:
    env = {key: value for key, value in os.environ.items() if not key.startswith("FROGZMQ_")}
    python_path = env.get("PYTHONPATH")
    env["PYTHONPATH"] = f"{ROOT}{os.pathsep}{python_path}" if python_path else os.fspath(ROOT)
    env["FROGZMQ_RUNTIME_DIR"] = os.fspath(directory)
    return env
