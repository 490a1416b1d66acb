"""A user account on a simulated machine, with its own home, temporary and login runtime directories.

Commands run in a ``login`` shell (with ``XDG_RUNTIME_DIR``) or from ``cron`` (without it). Peers listen on
loopback only.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from support.peers.processes import ROOT, peer_module
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.platform import local_socket

Env = Mapping[str, str]

LOOPBACK = 'bind = "127.0.0.1"\nport = 0\nbulk_port = 0\ndiscover = false\n'
REPORT_SCRIPT = """
import json
from frogzmq import Client

client = Client()
welcome = client.welcome
print("REPORT", json.dumps({"pid": welcome.pid, "ephemeral": welcome.ephemeral, **welcome.who.model_dump()}))
"""
HOLD_CONNECTION_SCRIPT = """
import sys
from frogzmq import Client

client = Client()
print("up", flush=True)
sys.stdin.read()
client.peek()
"""


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def accepts(directory: Path) -> bool:
    """Return whether a peer of any release accepts connections in ``directory``."""
    try:
        with closing(local_socket.connect(directory / "peer.sock", DEADLINE_S)) as sock:
            sock.shutdown(socket.SHUT_WR)
            sock.recv(1)  # returns when the peer's event loop is running and closes the connection
    except OSError:
        return False
    return True


class Account:
    """A temporary user account that runs commands. Use ``account()`` to create one."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for name in ("home", "tmp", "run"):
            (root / name).mkdir(mode=0o700)
        self.config = root / "peer.toml"
        self.config.write_text(LOOPBACK)
        (root / "report.py").write_text(REPORT_SCRIPT)
        inherited = {
            k: v for k, v in os.environ.items() if not k.startswith(("FROGZMQ_", "XDG_", "SYSTEMD_"))
        }
        self.cron = inherited | {
            "HOME": str(root / "home"),
            "TMPDIR": str(root / "tmp"),
            "FROGZMQ_CONFIG": str(self.config),
            "PYTHONPATH": str(ROOT),
            "COLUMNS": "200",
        }
        self.login = self.cron | {"XDG_RUNTIME_DIR": str(root / "run")}
        self.login_runtime = root / "run" / "frogzmq"
        self.cron_runtime = root / "tmp" / f"frogzmq-{os.getuid()}"
        self._children: list[subprocess.Popen[str]] = []

    def python(self, env: Env, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        child = subprocess.Popen(
            [sys.executable, *arguments],
            env=dict(env),
            cwd=self.root,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            **options,
        )
        self._children.append(child)
        return child

    def frogzmq(self, env: Env, *arguments: str, code: int = 0, **options: Any) -> str:
        """Run a command, check its exit code, and return its output."""
        return self.finish(self.python(env, "-m", "frogzmq", *arguments, **options), code)

    @staticmethod
    def finish(child: subprocess.Popen[str], code: int = 0) -> str:
        output = child.communicate(timeout=DEADLINE_S)[0]
        assert child.returncode == code, output
        return output

    def job(self, env: Env) -> dict[str, Any]:
        """Run a rank, and return the ``pid``, ``ephemeral`` flag and identity of the peer that it used."""
        return self.report(self.finish(self.python(env, "report.py")))

    @staticmethod
    def report(output: str) -> dict[str, Any]:
        return dict(json.loads(output.partition("REPORT ")[2].splitlines()[0]))

    def start_peer(self, env: Env, directory: Path, *arguments: str) -> subprocess.Popen[str]:
        """Start a persistent peer, and wait until it listens in ``directory``."""
        peer = self.python(env, "-m", peer_module(env), *arguments)
        wait_until(lambda: accepts(directory) or peer.poll() is not None, "the peer to listen")
        assert peer.poll() is None, peer.communicate()[0]
        return peer

    def start_rank(self, env: Env) -> subprocess.Popen[str]:
        """Start a process that uses the peer until ``finish`` is called, and then queries it once more."""
        rank = self.python(env, "-c", HOLD_CONNECTION_SCRIPT)
        assert rank.stdout is not None
        assert rank.stdout.readline() == "up\n", rank.communicate()[0]
        return rank

    def processes(self) -> list[int]:
        """Return the pids of all processes with this account's ``HOME``, including background peers."""
        home_entry = f"HOME={self.cron['HOME']}".encode()
        pids = []
        for entry in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                if home_entry in Path(f"/proc/{entry}/environ").read_bytes().split(b"\0"):
                    pids.append(int(entry))
        return pids

    def close(self) -> None:
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        for child in self._children:
            if child.stdout is not None and not child.stdout.closed:
                print(child.communicate(timeout=DEADLINE_S)[0])  # pytest shows it if the test failed
        wait_until(lambda: not self.processes(), "all processes to exit")


@contextmanager
def account() -> Iterator[Account]:
    root = Path(tempfile.mkdtemp(prefix="frog-"))  # Unix socket paths must be short
    user = Account(root)
    try:
        yield user
    finally:
        user.close()
        shutil.rmtree(root)
