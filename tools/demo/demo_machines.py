"""The simulated machines of ``make demo``: a peer for each, and the training processes that use it."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from pathlib import Path

from frogzmq.base.platform.network import free_port
from frogzmq.fabric.core.connections.contact import State
from frogzmq.fabric.keys import keys
from frogzmq.workbench.bench.probes import query_peer
from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.lab import INTERFACE_NAME, Lab

NAMES = ("home-1", "home-2", "home-3", "home-4")
TIMEOUT_S = 120.0  # for anything that normally takes a few seconds
POLL_INTERVAL_S = 0.05
PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


class DemoError(Exception):
    """A process of the demo failed or made no progress."""


def die_with_parent() -> None:
    """Ask the kernel to kill this process if its parent dies for any reason."""
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Machines:
    """A context manager for four paired machines, each with its own key and peer under ``directory``.

    They are connected by the emulated links of ``lab``, or by loopback if it is None. Training processes are
    forked from this one, so that PyTorch is imported only once.
    """

    def __init__(self, directory: Path, lab: Lab | None = None) -> None:
        self.directory = directory
        self.lab = lab
        self._runtime_dirs = [directory / name for name in NAMES]
        self._peers: list[subprocess.Popen[bytes]] = []
        self.workers: dict[int, BaseProcess] = {}

    def __enter__(self) -> Machines:
        try:
            self._start_peers()
            self.wait_until("the peers to connect", self._are_connected)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for host in range(len(self._peers)):
            self.kill(host)

    def _start_peers(self) -> None:
        ports: set[int] = set()
        while len(ports) < len(NAMES):
            ports.add(free_port())
        addresses = [self.lab.address(host) if self.lab else "127.0.0.1" for host in range(len(NAMES))]
        endpoints = []
        for runtime_dir, address, port in zip(self._runtime_dirs, addresses, ports, strict=True):
            runtime_dir.mkdir(mode=0o700, parents=True)
            key = keys.format_key(keys.load_or_create(runtime_dir).public)
            endpoints.append(f"tcp://{address}:{port}/{key}")
        for host, port in enumerate(ports):
            others = endpoints[:host] + endpoints[host + 1 :]
            (self._runtime_dirs[host] / "peer.toml").write_text(
                f'name = "{NAMES[host]}"\nbind = "{addresses[host]}"\nport = {port}\nbulk_port = 0\n'
                f'peers = {others}\ndiscover = false\narena_dir = "arena"\n'
            )
            command = [sys.executable, "-m", "frogzmq.fabric.daemon"]
            with open(self._log_path(host), "ab") as log:
                peer = subprocess.Popen(
                    self.lab.command(host, command) if self.lab else command,
                    env=os.environ | self._environment(host),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                    preexec_fn=die_with_parent,  # noqa: PLW1509  # the demo has no threads
                )
            self._peers.append(peer)

    def _are_connected(self) -> bool:
        for host, runtime_dir in enumerate(self._runtime_dirs):
            if self._peers[host].poll() is not None:
                raise DemoError(f"The peer on {NAMES[host]} did not start.\n{self._last_output(host)}")
            status = query_peer(runtime_dir)
            states = [row["state"] for row in status.snapshot["peers"]] if status else []
            if states.count(State.UP) < len(NAMES) - 1:
                return False
        return True

    def _environment(self, host: int) -> dict[str, str]:
        return {
            "FROGZMQ_RUNTIME_DIR": str(self._runtime_dirs[host]),
            "FROGZMQ_CONFIG": str(self._runtime_dirs[host] / "peer.toml"),
            "GLOO_SOCKET_IFNAME": INTERFACE_NAME if self.lab else "lo",
        }

    def _log_path(self, host: int) -> Path:
        return self.directory / f"{NAMES[host]}.log"

    def _last_output(self, host: int) -> str:
        return "\n".join([f"--- Last output on {NAMES[host]}:", *self.output(host)[-20:]])

    def output(self, host: int) -> list[str]:
        """Return the lines that a machine's processes have printed."""
        return self._log_path(host).read_text(errors="replace").splitlines()

    def start(self, host: int, function: Callable[[], object]) -> None:
        """Call ``function`` in a new process on a machine. Its output goes to that machine's log."""
        worker = multiprocessing.get_context("fork").Process(target=self._work, args=(host, function))
        worker.start()
        self.workers[host] = worker

    def _work(self, host: int, function: Callable[[], object]) -> None:
        die_with_parent()
        os.setsid()  # Ctrl-C reaches only the demo, which then ends this process
        with open(self._log_path(host), "ab") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
            os.dup2(log.fileno(), sys.stderr.fileno())
        if self.lab:
            namespaces.enter(self.lab.manifest.namespaces[host])
        os.environ.update(self._environment(host))
        function()

    def kill(self, host: int) -> None:
        """End a machine's processes with SIGKILL."""
        if worker := self.workers.pop(host, None):
            worker.kill()  # before the peer, or it would start a new one
            worker.join()
        self._peers[host].kill()
        self._peers[host].wait()

    def are_done(self) -> bool:
        """Return whether all training processes have exited successfully."""
        return all(worker.exitcode == 0 for worker in self.workers.values())

    def wait_until(self, event: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
        """Poll ``condition`` until it holds. ``event`` completes the phrase "waiting for".

        Raises:
            DemoError: If a training process fails or the timeout expires.
        """
        deadline = time.monotonic() + timeout_s
        while not condition():
            if failed := [host for host, worker in self.workers.items() if worker.exitcode]:
                outputs = "\n".join(map(self._last_output, failed))
                raise DemoError(f"Training failed on {NAMES[failed[0]]}.\n{outputs}")
            if time.monotonic() > deadline:
                outputs = "\n".join(map(self._last_output, range(len(NAMES))))
                raise DemoError(f"Timed out after waiting {timeout_s:g} s for {event}.\n{outputs}")
            time.sleep(POLL_INTERVAL_S)
