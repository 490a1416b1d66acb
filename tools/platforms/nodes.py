"""The nodes of a small cluster, as namespaces within a job's sandbox, which has no route out.

Each node has its own address, host name, processes and temporary files. All share a home directory and a
machine ID, like nodes that boot from one image.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from processes import JobError, run
from requirements import ROOT

ADDRESSES = {"login": "10.78.0.1", "node1": "10.78.0.11", "node2": "10.78.0.12"}
SHARED = Path("/run/shared")
COMMAND_TIMEOUT_S = 300.0
_NAMESPACES = ("--net", "--mount", "--uts", "--pid")


def guide_block(language: str, marker: str) -> str:
    """Return the code block of the schedulers guide that contains ``marker``."""
    text = (ROOT / "docs/guides/schedulers.md").read_text()
    [block] = [code for code in re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL) if marker in code]
    return block


class Nodes:
    """Creates the nodes. Their home directory is in ``logs``, and has ``counting_job.py`` as ``train.py``."""

    def __init__(self, python: Path, logs: Path) -> None:
        self.home = logs / "home"
        self.project = self.home / "project"
        self.variables = {
            "HOME": os.fspath(self.home),
            "PATH": f"{python.parent}:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "PYTHONUNBUFFERED": "1",
            "OMP_NUM_THREADS": "1",
        }
        self._logs = logs
        self._first_pids: dict[str, str] = {}
        self.project.mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("counting_job.py"), self.project / "train.py")
        SHARED.mkdir()
        hosts = "".join(f"{address} {name}\n" for name, address in ADDRESSES.items())
        for name, text in {
            "hosts": f"127.0.0.1 localhost\n{hosts}",
            "nsswitch.conf": "hosts: files\n",
        }.items():
            (SHARED / name).write_text(text)
            run(["mount", "--bind", SHARED / name, f"/etc/{name}"], COMMAND_TIMEOUT_S)
        self._ip("link add lan up type bridge")
        for name in ADDRESSES:
            self._create(name)

    def _ip(self, arguments: str) -> None:
        run(["ip", *arguments.split()], COMMAND_TIMEOUT_S, variables={"PATH": self.variables["PATH"]})

    def _create(self, name: str) -> None:
        init = ["sh", "-c", "echo; sleep infinity & wait"]  # the shell reaps orphans
        wrapper = subprocess.Popen(
            ["unshare", *_NAMESPACES, "--fork", "--mount-proc", *init], stdout=subprocess.PIPE
        )
        wrapper.stdout.readline()
        pid = Path(f"/proc/{wrapper.pid}/task/{wrapper.pid}/children").read_text().strip()
        self._first_pids[name] = pid
        self._ip(f"link add {name} up master lan type veth peer name eth0 netns {pid}")
        self.run(
            name,
            f"hostname {name}; ip link set lo up; ip address add {ADDRESSES[name]}/24 dev eth0; "
            "ip link set eth0 up; mount -t tmpfs tmpfs /dev/shm; "
            "mkdir -p /run/local; mount -t tmpfs -o mode=755 tmpfs /run/local",
        )

    def _command(self, node: str, line: str) -> list[str]:
        variables = [f"{name}={value}" for name, value in (self.variables | {"TMPDIR": "/run/local"}).items()]
        enter = ["nsenter", "--target", self._first_pids[node], *_NAMESPACES]
        return [*enter, "env", "-i", *variables, "sh", "-ec", f'cd "$HOME/project"; {line}']

    def run(self, node: str, line: str) -> str:
        """Run a shell command in the project's directory, and return its output."""
        return run(self._command(node, line), COMMAND_TIMEOUT_S).strip()

    def start(self, node: str, line: str, log: str) -> subprocess.Popen[bytes]:
        with open(self._logs / f"{log}.log", "ab") as file:
            return subprocess.Popen(
                self._command(node, line), stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT
            )

    # ------------------------------------------------------------------------------- the training job
    def reports(self) -> list[dict]:
        """Return the latest report of each process that has run ``counting_job.py``."""
        return [json.loads(path.read_text()) for path in sorted(self.home.glob("reports/*.json"))]

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + COMMAND_TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline:
                raise JobError(f"Waited {COMMAND_TIMEOUT_S:g} s for {what}. The reports: {self.reports()}")
            time.sleep(0.25)
        print(f"  Seen: {what}", flush=True)

    def wait_for_steps(self, size: int) -> list[dict]:
        """Wait until ``size`` members have trained together for some more steps, and return their reports."""
        step = max((report["step"] for report in self.reports()), default=0) + 3

        def members() -> list[dict]:
            return [report for report in self.reports() if report["size"] == size and report["step"] >= step]

        self.wait_until(f"a team of {size}", lambda: len({member["host"] for member in members()}) == size)
        return members()

    def let_finish(self) -> None:
        (self.home / "hurry").touch()

    def check_results(self, count: int) -> str:
        """Raise ``JobError`` unless ``count`` members have finished, having used each sample once."""
        results = [report for report in self.reports() if "uses" in report]
        if len(results) != count or any(report["uses"] != [1.0] for report in results):
            raise JobError(f"Expected {count} members that have used each sample once, but got: {results}")
        return f"All {count} members that finished had counted each of {results[0]['samples']} samples once."
