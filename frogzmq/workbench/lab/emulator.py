"""Builds, starts and controls the link emulator (``emulator.c``).

The program is compiled once per version of its source and kept in the user's cache directory.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.config import xdg_dir
from frogzmq.workbench.lab.layout import Layout, Link, PathConditions, queue_bytes

SOURCE = Path(__file__).with_name("emulator.c")
HEADER = Path(__file__).with_name("segments.h")
FALLBACK_CACHE_DIR = Path("/run")
"""The cache directory if there is no writable home directory. Only root can place a program here."""
START_TIMEOUT_S = 10.0
REPLY_TIMEOUT_S = 5.0
COMPILE_TIMEOUT_S = 120.0


class LabError(FrogError):
    """A lab could not be started, or failed while running."""


@dataclass(frozen=True)
class LinkCounters:
    """Traffic counters for an uplink, a downlink or one direction of a path.

    ``dropped`` counts packets dropped by a full queue, and ``lost`` counts packets removed by random loss.
    """

    packets: int
    bytes: int
    dropped: int
    lost: int


@dataclass(frozen=True)
class LinkStats:
    """Traffic counters since the emulator started or was last reset, indexed by machine.

    ``paths[i][j]`` counts the traffic from machine i to machine j.
    """

    up: list[LinkCounters]
    down: list[LinkCounters]
    paths: list[dict[int, LinkCounters]]
    overflow: int
    """Packets dropped because the emulator ran out of memory. If this is not 0, measurements are invalid."""
    uplinks: list[dict[str, LinkCounters]]
    """The "up" and "down" counters of each shared uplink, in the layout's order."""


def build() -> Path:
    """Compile the emulator unless it is already cached, and return the path of the executable.

    Raises:
        ConfigError: If there is no C compiler or compilation fails.
    """
    source = SOURCE.read_bytes() + HEADER.read_bytes()
    cache = (xdg_dir("XDG_CACHE_HOME", ".cache") or FALLBACK_CACHE_DIR) / "frogzmq"
    program = cache / f"emulator-{hashlib.sha256(source).hexdigest()[:16]}"
    if program.exists():
        return program
    compiler = next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)
    if compiler is None:
        raise ConfigError("The lab needs a C compiler to build its link emulator. Install gcc or clang.")
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as build_dir:
        output = Path(build_dir) / "emulator"
        command = [compiler, "-O2", "-o", os.fspath(output), os.fspath(SOURCE)]
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=COMPILE_TIMEOUT_S, check=False
        )
        if result.returncode:
            raise ConfigError(
                f"Compiling the link emulator with `{' '.join(command)}` failed:\n{result.stderr.strip()}"
            )
        output.replace(program)  # Labs that start at the same time may each build it. Either copy works.
    return program


class Emulator:
    """Starts an emulator, or controls a running one through the socket ``control_path``."""

    def __init__(self, control_path: Path) -> None:
        self.control_path = control_path

    def start(self, namespaces: Sequence[str], seed: int, log: Path, network: int) -> subprocess.Popen[bytes]:
        """Start the emulator, which creates a TUN device in each namespace, and return its process.

        ``network`` is the network's index, which appears in its IP addresses and device names. A namespace
        of ``"-"`` marks a machine that is not on this network.
        """
        command = [os.fspath(build()), os.fspath(self.control_path), str(seed), str(network), *namespaces]
        with open(log, "wb") as log_file:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log_file,
                start_new_session=True,
            )
        assert process.stdout is not None
        line = process.stdout.readline()  # Returns at end of file if the process exits instead.
        process.stdout.close()
        if line != b"ready\n":
            process.wait(START_TIMEOUT_S)
            raise LabError(f"The link emulator did not start: {log.read_text().strip()}")
        return process

    def send_command(self, command: str) -> str:
        """Send one command and return the text that follows "ok" in the reply.

        Raises:
            LabError: If the emulator rejects the command or does not respond.
        """
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
                connection.settimeout(REPLY_TIMEOUT_S)
                connection.connect(os.fspath(self.control_path))
                connection.sendall(command.encode() + b"\n")
                with connection.makefile(encoding="ascii") as replies:
                    reply = replies.readline().strip()
        except OSError as error:
            raise LabError(f"The link emulator at {self.control_path} is not responding: {error}.") from None
        if not reply.startswith("ok"):
            raise LabError(f"The link emulator rejected the command {command!r}: {reply or 'no reply'}.")
        return reply.removeprefix("ok").strip()

    def set_link(self, kind: Literal["host", "shared"], index: int, link: Link) -> None:
        """Set the bandwidth and queue size of both directions of a machine's link or a shared uplink."""
        up_queue_bytes = queue_bytes(link, link.up)
        down_queue_bytes = queue_bytes(link, link.down)
        self.send_command(
            f"{kind} {index} up {link.up:.0f} down {link.down:.0f} "
            f"upq {up_queue_bytes} downq {down_queue_bytes}"
        )

    def set_path(self, source: int, target: int, conditions: PathConditions) -> None:
        """Set the delay, jitter and loss of the path from one machine to another."""
        delay, jitter, loss = (
            round(value * 1e9) for value in (conditions.delay, conditions.jitter, conditions.loss)
        )
        self.send_command(f"path {source} {target} delay {delay} jitter {jitter} loss {loss}")

    def apply(self, layout: Layout) -> None:
        """Configure all links and paths according to ``layout``."""
        for i, uplink in enumerate(layout.uplinks):
            self.set_link("shared", i, uplink)
        behind = {name: i for i, uplink in enumerate(layout.uplinks) for name in uplink.hosts}
        for i, host in enumerate(layout.hosts):
            self.set_link("host", i, host)
            self.send_command(f"behind {i} {behind.get(host.name, -1)}")
            for j in range(len(layout.hosts)):
                if i != j:
                    self.set_path(i, j, layout.path(i, j))

    def stats(self) -> LinkStats:
        """Read the traffic counters."""
        return msgspec.json.decode(self.send_command("stats"), type=LinkStats)

    def reset(self) -> None:
        """Reset all traffic counters to zero."""
        self.send_command("reset")

    def quit(self) -> None:
        """Stop the emulator, which also removes its TUN devices."""
        self.send_command("quit")
