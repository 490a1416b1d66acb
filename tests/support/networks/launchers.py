"""Runs launchers on the machines of an emulated LAN, each with its own runtime directory and settings."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib.metadata import entry_points
from pathlib import Path

from support.networks.netns import Lan
from support.running.leftovers import running_pids
from support.running.waiting import DEADLINE_S

ROOT = Path(__file__).resolve().parents[3]
NAMES = ("alpha", "beta", "gamma", "delta")
PORT = 29650


class Machine:
    """One machine. ``seeds`` are the numbers of the machines whose addresses are in its settings file."""

    def __init__(self, lan: Lan, directory: Path, number: int, seeds: Sequence[int]) -> None:
        self.lan = lan
        self.directory = directory
        self.number = number
        self.name = NAMES[number]
        self.runtime = directory / f"m{number}"
        self.runtime.mkdir(mode=0o700)
        self.config = directory / f"m{number}.toml"
        peers = ", ".join(f'"tcp://{lan.address(other)}:{PORT}"' for other in seeds)
        self.config.write_text(
            f'name = "{self.name}"\nport = {PORT}\nencryption = "off"\npeers = [{peers}]\n'
        )
        self.launchers: list[subprocess.Popen[bytes]] = []

    def env(self) -> dict[str, str]:
        """Return the environment of a user's shell on this machine."""
        env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        path = os.fspath(ROOT)
        if not entry_points(group="torchrun.handlers", name="frogzmq"):  # The installation predates it.
            path += os.pathsep + os.fspath(_entry_point(self.directory))
        return env | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime),
            "FROGZMQ_CONFIG": os.fspath(self.config),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": path,
        }

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``python -m ...`` on this machine. Its output is appended to ``text``."""
        with open(self.directory / f"out{self.number}", "ab") as out:
            launcher = subprocess.Popen(
                self.lan.command(self.number, [sys.executable, "-m", *arguments], self.directory),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
                env=self.env(),
            )
        self.launchers.append(launcher)
        return launcher

    def run(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``frogzmq run ...``."""
        return self.start("frogzmq", "run", *arguments)

    @property
    def text(self) -> str:
        """The output of this machine's launchers."""
        return (self.directory / f"out{self.number}").read_text()

    @property
    def diagnostics(self) -> str:
        """The launchers' output and the peer's log, for assertion messages."""
        log = self.runtime / "peer.log"
        return f"--- {self.name}\n{self.text}\n{log.read_text() if log.exists() else 'no peer'}"

    def other_listeners(self) -> list[str]:
        """Return this machine's listening TCP sockets that do not belong to its peer."""
        command = self.lan.command(self.number, ["ss", "-Hltnp"])
        rows = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True).stdout
        peer = (self.runtime / "peer.lock").read_text().strip()
        listening = rows.strip().splitlines()
        assert any(f"pid={peer}," in row for row in listening), rows
        return [row for row in listening if f"pid={peer}," not in row]

    def cut_power(self) -> None:
        """Kill all processes of this machine at once."""
        for pid in running_pids([self.runtime]):
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        for launcher in self.launchers:
            launcher.wait(DEADLINE_S)


def _entry_point(directory: Path) -> Path:
    """Create a directory that, when it is on ``PYTHONPATH``, registers this checkout's torchrun handler."""
    info = directory / "plugins" / "frogzmq_checkout-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: frogzmq-checkout\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[torchrun.handlers]\nfrogzmq = frogzmq:_torchrun_handler\n")
    return info.parent


def diagnose(awaited: str, machines: Sequence[Machine]) -> Callable[[], str]:
    """Return a description for ``wait_until`` that includes the output of ``machines``."""
    return lambda: "\n".join([awaited, *(machine.diagnostics for machine in machines)])
