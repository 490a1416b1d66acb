"""Emulated terminals, and ``frogzmq peek`` on a pseudo-terminal or as a web server."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import re
import select
import shutil
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pyte
import pytest
from playwright.sync_api import Page, expect, sync_playwright
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.cli.monitor.tokens import METRICS_TOKEN_FILE, metrics_token
from frogzmq.fabric.config import state_dir

PEEK = [sys.executable, "-m", "frogzmq", "peek", "--runtime-dir"]


def set_window_size(fd: int, lines: int, columns: int) -> None:
    fcntl.ioctl(fd, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))


class Window:
    """A pseudo-terminal with an emulator that tracks its contents, including the lines that scrolled off."""

    def __init__(self, lines, columns):
        self.fd, self.child_fd = pty.openpty()
        self.screen = pyte.HistoryScreen(columns, lines, history=1000)
        self.stream = pyte.ByteStream(self.screen)
        set_window_size(self.fd, lines, columns)

    def lines(self):
        while select.select([self.fd], [], [], 0.05)[0]:
            self.stream.feed(os.read(self.fd, 1 << 16))
        columns = range(self.screen.columns)
        history = ["".join(line[column].data for column in columns) for line in self.screen.history.top]
        return "\n".join(line.rstrip() for line in [*history, *self.screen.display]).rstrip().split("\n")

    def wait_for(self, *patterns, rank=None):
        """Wait until each line (of ``rank``, if given) matches its pattern, and return the lines."""
        lines = []

        def matches():
            lines[:] = [line for line in self.lines() if rank is None or line.startswith(f"[{rank}]")]
            return len(lines) == len(patterns) and all(map(re.match, patterns, lines))

        wait_until(matches, lambda: "\n".join([f"{patterns}:", *self.lines()]))
        return lines

    def close(self):
        for fd in (self.fd, self.child_fd):
            with suppress(OSError):
                os.close(fd)


class Terminal:
    """``frogzmq peek`` running on a pseudo-terminal, with an emulator that tracks the screen contents."""

    def __init__(self, runtime_dir: Path, columns: int = 80, lines: int = 24) -> None:
        self._fd, child_fd = pty.openpty()
        set_window_size(child_fd, lines, columns)
        env = {
            name: text for name, text in os.environ.items() if name not in ("COLUMNS", "LINES", "NO_COLOR")
        }
        self.process = subprocess.Popen(
            [*PEEK, runtime_dir],
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            start_new_session=True,
            env=env | {"TERM": "xterm-256color", "COLORTERM": "truecolor"},
        )
        os.close(child_fd)
        self.screen = pyte.Screen(columns, lines)
        self._stream = pyte.ByteStream(self.screen)

    def text(self) -> str:
        with suppress(OSError):  # the process has exited
            while select.select([self._fd], [], [], 0.05)[0]:
                self._stream.feed(os.read(self._fd, 1 << 16))
        return "\n".join(self.screen.display)

    def wait_for(self, pattern: str, timeout_s: float = DEADLINE_S) -> re.Match[str]:
        """Wait until the screen matches ``pattern``, and return the match."""
        return wait_until(
            lambda: re.search(pattern, self.text(), re.MULTILINE | re.DOTALL),
            lambda: f"{pattern} on the screen:\n{self.text()}",
            timeout_s,
        )

    def press(self, keys: str) -> Terminal:
        os.write(self._fd, keys.encode())
        return self

    def wait_for_exit(self) -> int | None:
        wait_until(lambda: self.process.poll() is not None, "peek to exit", pause=self.text)
        return self.process.returncode

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._fd)


class Dashboard:
    """A running ``frogzmq peek --web``. ``address`` is the one that it has printed, with the token."""

    def __init__(self, process, runtime_dir):
        self.process = process
        self.address = process.stdout.readline().strip()
        self.root, _, self.token = self.address.partition("?token=")
        self.host = self.root.split("/")[2]
        self._runtime_dir = runtime_dir

    def get(self, path, token):
        request = Request(self.root + path, headers={"Authorization": f"Bearer {token}"})
        with build_opener(ProxyHandler({})).open(request, timeout=DEADLINE_S) as response:
            return response.read().decode()

    def state(self, query=""):
        return json.loads(self.get(f"state?{query}", self.token), parse_constant=pytest.fail)

    def metrics(self):
        return self.get("metrics", metrics_token(self._runtime_dir))

    def prometheus_config(self):
        """Return the settings in ``peers/monitoring``, with this server's port and its token's file."""
        config = (ROOT / "peers/monitoring/prometheus.yml").read_text()
        token_file = os.fspath(state_dir(self._runtime_dir) / METRICS_TOKEN_FILE)
        return config.replace("127.0.0.1:29660", self.host).replace("/run/secrets/metrics_token", token_file)


@contextmanager
def web_dashboard(runtime_dir: Path, *arguments: str, env=None) -> Iterator[Dashboard]:
    command = [*PEEK, runtime_dir, "--web", "--port", "0", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as server:
        try:
            yield Dashboard(server, runtime_dir)
        finally:
            server.kill()


@contextmanager
def browser_page() -> Iterator[Page]:
    chromium = shutil.which("chromium") or shutil.which("google-chrome") or pytest.skip("needs chromium")
    with sync_playwright() as playwright:
        loopback_only = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu", loopback_only])
        expect.set_options(timeout=40_000)
        page = browser.new_page(viewport={"width": 1060, "height": 800}, locale="en-GB")
        errors = []
        page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108
        # Chromium logs each request that fails, which some tests cause.
        page.on("console", lambda line: "Failed to load" in line.text or errors.append(line.text))
        yield page
        browser.close()
        assert not errors, errors
