"""The links of a lab: builds and starts the C program beside this file, and talks to it.

It is compiled once for every version of its source, into the user's cache folder.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from frogzmq.config import xdg_dir
from frogzmq.errors import ConfigError, FrogError
from frogzmq.workbench.lab.layout import Host, Layout, Way

SOURCE = Path(__file__).with_name("emulator.c")
INCLUDED = Path(__file__).with_name("segments.h")
ROOTS_OWN = Path("/run")
"""Where nobody else can put a program that root will run, if there is no home folder to write in."""
START_S = 10.0
ANSWER_S = 5.0
COMPILE_S = 120.0


class LabError(FrogError):
    """The lab could not be brought up, or broke."""


@dataclass(frozen=True)
class LinkCount:
    """What passed one direction of a line or a path; ``dropped``: by a full queue; ``lost``: at random."""

    packets: int
    bytes: int
    dropped: int
    lost: int


@dataclass(frozen=True)
class LinkStats:
    """Counters since the start or ``reset``, by host number; ``paths[i][j]``: from i to j."""

    up: list[LinkCount]
    down: list[LinkCount]
    paths: list[dict[int, LinkCount]]
    overflow: int
    """Packets that the emulator itself had no memory for: such a run measures nothing."""


def build() -> Path:
    """The compiled emulator. ``ConfigError`` where there is no C compiler, or it fails."""
    source = SOURCE.read_bytes() + INCLUDED.read_bytes()
    cache = (xdg_dir("XDG_CACHE_HOME", ".cache") or ROOTS_OWN) / "frogzmq"
    program = cache / f"emulator-{hashlib.sha256(source).hexdigest()[:16]}"
    if program.exists():
        return program
    compiler = next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)
    if compiler is None:
        raise ConfigError("the lab needs a C compiler once, to build its link emulator; install gcc or clang")
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as folder:
        made = Path(folder) / "emulator"
        command = [compiler, "-O2", "-o", os.fspath(made), os.fspath(SOURCE)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=COMPILE_S, check=False)
        if done.returncode:
            raise ConfigError(f"{' '.join(command)} failed:\n{done.stderr.strip()}")
        made.replace(program)  # two labs that start at once build it twice, and either is good
    return program


class Emulator:
    """A running emulator, reached over its control socket."""

    def __init__(self, control: Path) -> None:
        self.control = control

    @classmethod
    def start(
        cls, control: Path, namespaces: Sequence[str], seed: int, log: Path, network: int = 0
    ) -> tuple[Emulator, subprocess.Popen[bytes]]:
        """Start one for hosts in these namespaces, whose devices it makes; it and its process.

        ``network``: its number in addresses and names of devices; a host with namespace "-" is not on it.
        """
        program = build()
        command = [os.fspath(program), os.fspath(control), str(seed), str(network), *namespaces]
        with open(log, "wb") as out:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=out, start_new_session=True
            )
        assert process.stdout is not None
        line = process.stdout.readline()  # ends, at the latest, with the process
        process.stdout.close()
        if line != b"ready\n":
            process.wait(START_S)
            raise LabError(f"the link emulator did not start: {log.read_text().strip()}")
        return cls(control), process

    def say(self, line: str) -> str:
        """Send one command; what stands behind "ok". ``LabError`` where it is refused or nobody answers."""
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as link:
                link.settimeout(ANSWER_S)
                link.connect(os.fspath(self.control))
                link.sendall(line.encode() + b"\n")
                text = b""
                while not text.endswith(b"\n"):
                    more = link.recv(1 << 16)
                    if not more:
                        break
                    text += more
        except OSError as error:
            raise LabError(f"the link emulator at {self.control} does not answer: {error}") from None
        answer = text.decode().strip()
        if not answer.startswith("ok"):
            raise LabError(f"the link emulator refuses {line!r}: {answer or 'no answer'}")
        return answer.removeprefix("ok").strip()

    def set_host(self, number: int, host: Host) -> None:
        """Rates and queues of one host's line, from now on."""
        up = host.queue_bytes(host.up)
        down = host.queue_bytes(host.down)
        self.say(f"host {number} up {host.up:.0f} down {host.down:.0f} upq {up} downq {down}")

    def set_path(self, source: int, to: int, way: Way) -> None:
        """Delay, jitter and loss of one direction between two hosts, from now on."""
        delay, jitter, loss = (round(value * 1e9) for value in (way.delay, way.jitter, way.loss))
        self.say(f"path {source} {to} delay {delay} jitter {jitter} loss {loss}")

    def apply(self, layout: Layout) -> None:
        """Set every link as the layout says, from now on."""
        for i, host in enumerate(layout.hosts):
            self.set_host(i, host)
            for j in range(len(layout.hosts)):
                if i != j:
                    self.set_path(i, j, layout.path(i, j))

    def stats(self) -> LinkStats:
        told: dict[str, Any] = json.loads(self.say("stats"))
        hosts = told["hosts"]
        return LinkStats(
            [LinkCount(**host["up"]) for host in hosts],
            [LinkCount(**host["down"]) for host in hosts],
            [{int(to): LinkCount(**count) for to, count in host["paths"].items()} for host in hosts],
            told["overflow"],
        )

    def reset(self) -> None:
        self.say("reset")

    def quit(self) -> None:
        """Have it end; its devices go with it."""
        self.say("quit")
