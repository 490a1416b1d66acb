"""Runs a ``frogzmq`` command on a machine of a ``Cluster``, in the background."""

from __future__ import annotations

import subprocess
import sys

from support.running.waiting import DEADLINE_S, wait_until
from support.workers.real_workers import Machine


class Command:
    """A command in its own process. Its stdout and stderr go to one file."""

    def __init__(self, machine: Machine, *arguments: str, cwd: str = ".", stdout=None) -> None:
        self._log = machine.runtime_dir.with_name(f"command-{id(self)}.log")
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "frogzmq", *arguments],
                env=machine.env,
                cwd=cwd,
                stdout=stdout or log,
                stderr=log,
            )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        print(self.text())

    def text(self) -> str:
        return self._log.read_text("utf-8", "replace")

    def expect(self, text: str, count: int = 1) -> None:
        def appeared():
            has_exited = self.process.poll() is not None
            assert self.text().count(text) >= count or not has_exited
            return self.text().count(text) >= count

        wait_until(appeared)

    def finish(self, code: int = 0) -> str:
        assert self.process.wait(DEADLINE_S) == code
        return self.text()
