"""``PeerQuery`` and the basic commands, tested against a fake peer."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq as run_in_process
from support.cli.peek_samples import full_snapshot
from support.running.waiting import DEADLINE_S

import frogzmq
from frogzmq.base.platform import PORTABLE, local_socket, polling
from frogzmq.cli import pairing
from frogzmq.errors import ConfigError, DeadlineExceeded, PeerUnreachable, VersionMismatch
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import SOCKET_NAME
from frogzmq.fabric.wire import local, messages
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply
from frogzmq.fabric.wire.messages.session import Error, LocalHello, LocalWelcome, Stop

ROOT = Path(__file__).parents[2]
NO_REPORTS = {
    "overview": {key: [] for key in ("jobs", "waiting", "machines", "ops", "events", "runs", "worker_jobs")}
}


class FakePeer:
    """Responds on a peer's socket like a peer. ``mute``, ``error_reply`` and ``protocol`` inject faults."""

    def __init__(self, directory: Path, pid: int) -> None:
        self.directory = directory
        self.pid = pid
        self.mute = False
        self.error_reply: Error | None = None
        self.protocol = messages.PROTOCOL
        self.received: list[str] = []
        self._listener = local_socket.listen(directory / SOCKET_NAME)
        self._is_closing = False
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def close(self) -> None:
        self._is_closing = True
        self._thread.join(10)
        self._listener.close()

    def _serve(self) -> None:
        with ThreadPoolExecutor() as pool:  # `peek` opens a second connection for the jobs on workers
            answers = []
            while not self._is_closing:
                if polling.wait_for(self._listener.fileno(), polling.READ, 0.02):
                    answers.append(pool.submit(self._serve_connection, self._listener.accept()))
        for answer in answers:
            answer.result()

    def _serve_connection(self, connection: local_socket.Connection) -> None:
        with closing(connection), suppress(ConnectionError):  # a command may exit before the reply
            self._answer(connection)

    def _answer(self, connection: local_socket.Connection) -> None:
        assembler = local.Assembler(local.FROM_RANK)
        while datagram := connection.recv(1 << 17):
            message = assembler.feed(datagram)
            self.received.append(type(message).__name__)
            if self.mute:
                continue
            if self.error_reply is not None:
                self._send(connection, self.error_reply)
            elif isinstance(message, LocalHello):
                self._send(connection, self._welcome())
            elif isinstance(message, Peek):
                self._send(connection, PeekReply(snapshot=full_snapshot()))
            elif isinstance(message, Stop):
                os.kill(self.pid, signal.SIGTERM)

    def _welcome(self) -> LocalWelcome:
        identity = Identity(peer="a" * 16, instance="i", name="alpha", endpoints=[])
        fields: dict[str, Any] = {"who": identity, "pid": self.pid, "arena": [], "ephemeral": True}
        return LocalWelcome.model_construct(protocol=self.protocol, **fields)

    @staticmethod
    def _send(connection: local_socket.Connection, message: local.Json) -> None:
        for datagram in local.encode_json(message):
            connection.send(datagram)


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    """A process that stands in for the peer's, so that a stop request has something to terminate."""
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(100)"])
    yield child
    child.kill()
    child.wait()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    path = tmp_path / "r"
    path.mkdir(mode=0o700)
    return path


@pytest.fixture
def peer(directory: Path, process: subprocess.Popen[bytes]) -> Iterator[FakePeer]:
    fake_peer = FakePeer(directory, process.pid)
    yield fake_peer
    fake_peer.close()


def frogzmq_command(*args: str, **env: str) -> subprocess.CompletedProcess[str]:
    inherited_env = {name: value for name, value in os.environ.items() if not name.startswith("FROGZMQ_")}
    return subprocess.run(
        [sys.executable, "-m", "frogzmq", *args],
        env=inherited_env | env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


# ----------------------------------------------------------------------- queries
@pytest.mark.integration
def test_query_returns_the_snapshot(peer: FakePeer, directory: Path) -> None:
    with PeerQuery(directory) as connection:
        assert connection.welcome.who.name == "alpha"
        assert connection.snapshot() == full_snapshot()
        assert connection.snapshot()["protocol"] == 1
    assert peer.received[:3] == ["LocalHello", "Peek", "Peek"]


def test_missing_peer_error_names_the_directory_and_the_fix(directory: Path) -> None:
    with pytest.raises(
        PeerUnreachable, match=rf"No peer is running in {directory}\. Start one with `frogzmq peer`"
    ):
        PeerQuery(directory)


@pytest.mark.integration
def test_stale_socket_is_reported_as_no_peer(directory: Path) -> None:
    code = "import sys, pathlib, frogzmq.base.platform.local_socket as s; s.listen(pathlib.Path(sys.argv[1]))"
    subprocess.run([sys.executable, "-c", code, directory / SOCKET_NAME], check=True, timeout=60)
    assert (directory / SOCKET_NAME).exists()
    with pytest.raises(PeerUnreachable, match="No peer is running"):
        PeerQuery(directory)


@pytest.mark.integration
def test_query_times_out_if_the_peer_does_not_respond(peer: FakePeer, directory: Path) -> None:
    peer.mute = True
    with pytest.raises(DeadlineExceeded, match="has not responded for 0.2 s"):
        PeerQuery(directory, timeout_s=0.2)


@pytest.mark.integration
def test_protocol_mismatch_names_both_versions(peer: FakePeer, directory: Path) -> None:
    peer.protocol = 99
    with pytest.raises(VersionMismatch, match=f"this side speaks {messages.PROTOCOL}, .* speaks 99"):
        PeerQuery(directory)


@pytest.mark.integration
def test_error_reply_is_raised_with_its_class_and_message(peer: FakePeer, directory: Path) -> None:
    peer.error_reply = Error(code="ConfigError", text="not for you", req=0)
    with pytest.raises(ConfigError, match="not for you"):
        PeerQuery(directory)


@pytest.mark.integration
def test_stop_waits_until_the_process_exits(
    peer: FakePeer, directory: Path, process: subprocess.Popen[bytes]
) -> None:
    with PeerQuery(directory) as connection:
        connection.stop()
    assert process.wait(DEADLINE_S) == -signal.SIGTERM


@pytest.mark.integration
def test_stop_timeout_suggests_killing_the_peer(peer: FakePeer, directory: Path) -> None:
    with PeerQuery(directory) as connection:
        peer.mute = True
        with pytest.raises(DeadlineExceeded, match=f"is still running .* kill -9 {peer.pid}"):
            connection.stop(0.1)


# ---------------------------------------------------------------------- commands
@pytest.mark.end_to_end
def test_peek_once_json(peer: FakePeer, directory: Path) -> None:
    result = frogzmq_command("peek", "--once", "--json", FROGZMQ_RUNTIME_DIR=str(directory))
    assert (result.returncode, result.stderr) == (0, "")
    assert json.loads(result.stdout) == full_snapshot() | NO_REPORTS


@pytest.mark.integration
def test_peek_without_a_terminal_prints_once(peer: FakePeer, directory: Path) -> None:
    result = frogzmq_command("peek", "--runtime-dir", str(directory))
    assert result.returncode == 0
    assert result.stdout.count("peer alpha") == 1
    assert "group default of job run-7: 4 ranks" in result.stdout


@pytest.mark.integration
def test_peek_json_prints_one_line_per_interval(peer: FakePeer, directory: Path) -> None:
    command = [sys.executable, "-m", "frogzmq", "peek", "--json", "--interval", "0.05"]
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(directory)}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as running:
        assert running.stdout is not None
        assert running.stderr is not None
        lines = [running.stdout.readline() for _ in range(3)]
        running.send_signal(signal.SIGINT)
        assert running.stderr.read() == b""
        assert running.wait(DEADLINE_S) == 130
    assert [json.loads(line) for line in lines] == [full_snapshot() | NO_REPORTS] * 3


@pytest.mark.integration
def test_tools_peek_is_the_same_command(peer: FakePeer, directory: Path) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(directory), "PATH": path}
    result = subprocess.run(
        [ROOT / "tools" / "peek", "--once", "--json"],
        env=env,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert json.loads(result.stdout) == full_snapshot() | NO_REPORTS


@pytest.mark.integration
def test_peer_stop(peer: FakePeer, directory: Path, process: subprocess.Popen[bytes]) -> None:
    result = frogzmq_command("peer", "--stop", "--runtime-dir", str(directory))
    assert (result.returncode, result.stdout) == (0, f"Stopped peer alpha (pid {process.pid}).\n")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("args", "env", "parts"),
    [
        (["peek"], {}, ["No peer is running in "]),
        (["peer", "--stop"], {}, ["No peer is running in "]),
        (["peer", "--stop", "--ephemeral"], {}, ["--stop can only be combined with --runtime-dir"]),
        (["peer", "--config", "nowhere.toml"], {}, ["Cannot read the configuration from nowhere.toml"]),
        (["peer"], {"FROGZMQ_CONFIG": "/nowhere.toml"}, ["Cannot read the configuration from /nowhere.toml"]),
        pytest.param(
            ["peer"],
            {"FROGZMQ_RUNTIME_DIR": "/" + "x" * 200},
            ["107", "FROGZMQ_RUNTIME_DIR"],
            marks=pytest.mark.skipif(PORTABLE, reason="only Unix sockets have this limit"),
        ),
        (["peek"], {"FROGZMQ_MOED": "shard"}, ["FROGZMQ_MOED (did you mean FROGZMQ_MODE?)"]),
        (["peek", "--onec"], {}, ["--onec"]),
        (["peak"], {}, ["peak"]),
    ],
)
def test_usage_errors_exit_with_code_2_and_no_traceback(
    directory: Path, args: list[str], env: dict[str, str], parts: list[str]
) -> None:
    result = frogzmq_command(*args, **{"FROGZMQ_RUNTIME_DIR": str(directory)} | env)
    assert result.returncode == 2
    assert result.stdout == ""
    assert "Traceback" not in result.stderr
    for part in parts:
        assert part in result.stderr


@pytest.mark.integration
def test_version_names_release_and_protocol() -> None:
    result = frogzmq_command("version")
    assert result.stdout == f"frogzmq {frogzmq.__version__} (protocol {messages.PROTOCOL})\n"


def test_commands_work_in_a_deleted_working_directory(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert "No other machine is known" in run_in_process(tmp_path, "peers")


@pytest.mark.integration
def test_cli_runs_as_a_module() -> None:
    command = [sys.executable, "-m", "frogzmq", "version"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout == frogzmq_command("version").stdout


@pytest.mark.integration
def test_peer_commands_import_neither_torch_nor_zmq() -> None:
    code = (
        "import sys, frogzmq.cli.main, frogzmq.cli.monitor.peek, frogzmq.fabric.client.peer_query;"
        "print([m for m in ('torch', 'zmq', 'numpy', 'asyncio') if m in sys.modules])"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    assert result.stdout == "[]\n"


def test_token_can_be_read_from_a_file_or_stdin(tmp_path: Path, monkeypatch) -> None:
    for encoding in ("utf-8", "utf-16"):  # Windows PowerShell redirects output as UTF-16
        (tmp_path / "token.txt").write_bytes("frog-abc\r\n".encode(encoding))
        assert pairing._read_token_argument(str(tmp_path / "token.txt")) == "frog-abc\n"
        with open(tmp_path / "token.txt") as file:
            monkeypatch.setattr(sys, "stdin", file)
            assert pairing._read_token_argument("-") == "frog-abc\n"
    for text in ("frog-abc", "abc" * 100):  # the second lacks the prefix and is too long for a file name
        assert pairing._read_token_argument(text) == text
