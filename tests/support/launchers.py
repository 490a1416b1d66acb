"""Machines of a LAN on which launchers are started, each with a runtime folder and a configuration."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from importlib.metadata import entry_points
from pathlib import Path

from support.leftovers import living
from support.netns import Lan

ROOT = Path(__file__).resolve().parents[2]
NAMES = ("alpha", "beta", "gamma", "delta")
PORT = 29650


class Machine:
    """One machine; ``knows`` are those whose address its configuration names."""

    def __init__(self, lan: Lan, folder: Path, number: int, knows: Sequence[int]) -> None:
        self.lan = lan
        self.folder = folder
        self.number = number
        self.name = NAMES[number]
        self.runtime = folder / f"m{number}"
        self.runtime.mkdir(mode=0o700)
        self.config = folder / f"m{number}.toml"
        peers = ", ".join(f'"tcp://{lan.address(other)}:{PORT}"' for other in knows)
        self.config.write_text(f'name = "{self.name}"\nport = {PORT}\nsecrecy = "off"\npeers = [{peers}]\n')
        self.launchers: list[subprocess.Popen[bytes]] = []

    def env(self) -> dict[str, str]:
        """What a user's shell has on it."""
        env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        path = os.fspath(ROOT)
        if not entry_points(group="torchrun.handlers", name="frogzmq"):  # installed before there was one
            path += os.pathsep + os.fspath(_entry_point(self.folder))
        return env | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime),
            "FROGZMQ_CONFIG": os.fspath(self.config),
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": path,
        }

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        """Start ``python -m ...`` on it; its output is ``text``."""
        with open(self.folder / f"out{self.number}", "ab") as out:
            launcher = subprocess.Popen(
                self.lan.command(self.number, [sys.executable, "-m", *arguments], self.folder),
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
        """What its launchers wrote."""
        return (self.folder / f"out{self.number}").read_text()

    @property
    def story(self) -> str:
        """What launchers and peer wrote, for messages of failing tests."""
        log = self.runtime / "peer.log"
        return f"--- {self.name}\n{self.text}\n{log.read_text() if log.exists() else 'no peer'}"

    def strangers(self) -> list[str]:
        """TCP listeners on it that are not its peer's."""
        command = self.lan.command(self.number, ["ss", "-Hltnp"])
        rows = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True).stdout
        peer = (self.runtime / "peer.lock").read_text().strip()
        listening = rows.strip().splitlines()
        assert any(f"pid={peer}," in row for row in listening), rows
        return [row for row in listening if f"pid={peer}," not in row]

    def cut_power(self) -> None:
        """Everything on it ends at once."""
        for pid in living([self.runtime]):
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
        for launcher in self.launchers:
            launcher.wait(10)


def _entry_point(folder: Path) -> Path:
    """A folder that, on the module path, has torch find the handler of this checkout."""
    info = folder / "plugins" / "frogzmq_checkout-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: frogzmq-checkout\nVersion: 0\n")
    (info / "entry_points.txt").write_text("[torchrun.handlers]\nfrogzmq = frogzmq:_torchrun_handler\n")
    return info.parent


def until(what: str, seconds: float, condition: object, machines: Sequence[Machine]) -> float:
    """Wait for ``condition()``; how long it took."""
    begin = time.monotonic()
    while not condition():  # type: ignore[operator]
        waited = time.monotonic() - begin
        assert waited < seconds, f"{what}: not in {seconds} s\n" + "\n".join(m.story for m in machines)
        time.sleep(0.05)
    return time.monotonic() - begin
