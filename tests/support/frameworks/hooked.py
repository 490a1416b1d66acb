"""Runs ``frogzmq run`` on small programs that know nothing about frogzmq."""

from __future__ import annotations

import os
import subprocess
import sys

from support.peers.processes import ROOT
from support.running.waiting import wait_until

TIMEOUT_S = 240


class Launch:
    """One ``frogzmq`` command, whose output goes to a file."""

    def __init__(self, runtime, directory, *arguments, **variables):
        search_path = os.pathsep.join([os.fspath(ROOT), os.fspath(ROOT / "tests")])
        env = {"FROGZMQ_RUNTIME_DIR": os.fspath(runtime), "PYTHONPATH": search_path, "OMP_NUM_THREADS": "1"}
        self._log = directory / f"launch-{len(list(directory.glob('launch-*.log')))}.log"
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "frogzmq", *arguments],
                cwd=directory,
                env=os.environ | env | variables,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    @property
    def text(self):
        return self._log.read_text(errors="replace")

    def wait_for(self, words):
        wait_until(
            lambda: words in self.text or self.process.poll() is not None, lambda: self.text, TIMEOUT_S
        )
        assert words in self.text, self.text

    def finish(self, code=0):
        try:
            assert self.process.wait(TIMEOUT_S) == code, self.text
        finally:
            self.close()
        return self.text

    def close(self):
        self.process.kill()
        self.process.wait()
