"""Both ends of an SSH connection that runs a bundle, and calls the steps of its agent."""

from __future__ import annotations

import json
import queue
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from frogzmq.base.platform import processes
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, PeerUnreachable
from frogzmq.fabric.ssh.destination import (
    HOST_KEY_REFUSED,
    LOGIN_REFUSED,
    LOGIN_TIMEOUT_S,
    NO_FORWARDING,
    Destination,
)
from frogzmq.fleet.install import login_shell
from frogzmq.fleet.install.bundle import REPLY_PREFIX, WINDOWS_STEPS, Options, reply
from frogzmq.fleet.install.installation import INSTALL_TIMEOUT_S, last_lines

HEARTBEAT_INTERVAL_S = 5.0
SILENCE_TIMEOUT_S = 60.0  # After this, an agent ends its drain, because the laptop may have been closed.
EXIT_TIMEOUT_S = 5.0
MAX_LINE_BYTES = 1 << 16
_SSH_FAILED = 255
_NO_PYTHON = (126, 127)
# This is the only text that the login shell parses, and csh and fish accept it too. The rest is its input.
_COMMAND = (
    f"sh -c 'echo; echo {REPLY_PREFIX.decode()}{{}}; IFS= read -r known && IFS= read -r python && "
    'read -r loader && read -r size && read -r options && read -r script || exit; eval "$script"; '
    'test -x "$known" && python=$known; "$python" -I -c "$loader" "$size" "$options"\''
)
_LOADER = (
    "import signal, subprocess, sys, tempfile; sys.version_info >= (3, 10) or sys.exit(126); "
    f"signal.alarm({INSTALL_TIMEOUT_S:.0f}); file = tempfile.NamedTemporaryFile(suffix='.pyz'); "
    "file.write(sys.stdin.buffer.read(int(sys.argv[1]))); file.flush(); signal.alarm(0); "
    "sys.exit(subprocess.call([sys.executable, file.name, sys.argv[2]]))"
)


class Connection:
    """Calls the agent on another machine. ``PeerUnreachable`` means that SSH itself has failed."""

    def __init__(self, target: Destination, python: str, notify: Callable[[str], None]) -> None:
        self._target = target
        self._python = python
        self._notify = notify
        self._is_logged_in = False
        self._replies: queue.Queue[dict[str, Any] | None] = queue.Queue(16)
        self._write_lock = threading.Lock()
        self._closed = threading.Event()
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  `close` closes it
        try:
            self._ssh = subprocess.Popen(
                ["ssh", *NO_FORWARDING, *target.interactive_options(), *target.arguments, _COMMAND],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
            )
        except OSError as error:
            raise ConfigError(f"Cannot run ssh: {error.strerror}. Install OpenSSH's client.") from None
        threading.Thread(target=self._read, name="frogzmq-ssh", daemon=True).start()

    def log_in(self) -> None:
        """Wait for the remote shell. Until then, ssh may ask questions on the terminal."""
        self._receive(LOGIN_TIMEOUT_S)
        self._is_logged_in = True

    def start_agent(self, bundle: bytes, options: Options) -> None:
        """Send the bundle, and wait until its build is staged."""
        python = re.sub("^~/", "./", self._python)  # SSH commands start in the home directory
        lines = [options.known_python, python, _LOADER, len(bundle), json.dumps(asdict(options))]
        lines.append("; ".join(login_shell.SCRIPT.splitlines()))
        self._send("".join(f"{line}\n" for line in lines).encode() + bundle)
        try:
            self._receive(3 * INSTALL_TIMEOUT_S)
        except ConfigError as error:
            settings = self._target.read_settings()
            if "remoteforward" not in settings and settings.get("forwardagent", "no") == "no":
                raise
            raise ConfigError(
                f"{error}\nfrogzmq disables the forwardings of your SSH configuration. If pip needs them, "
                f"keep `ssh {self._target}` open in another terminal, or install the packages by hand."
            ) from None
        threading.Thread(target=self._send_heartbeats, name="frogzmq-heartbeat", daemon=True).start()

    def call(self, step: str, **arguments: Any) -> Any:
        self._send(json.dumps({"step": step, **arguments}).encode() + b"\n")
        return self._receive(2 * INSTALL_TIMEOUT_S)

    def close(self) -> None:
        """End the connection. The agent finishes its current step, and ends its drain."""
        self._closed.set()
        if self._ssh.stdin is not None and self._write_lock.acquire(timeout=1):
            with suppress(OSError, subprocess.TimeoutExpired):
                self._ssh.stdin.close()
                self._ssh.wait(EXIT_TIMEOUT_S)
            self._write_lock.release()
        processes.terminate([self._ssh], EXIT_TIMEOUT_S)
        self._errors.close()

    def _send(self, data: bytes) -> None:
        assert self._ssh.stdin is not None
        with self._write_lock, suppress(OSError, ValueError):  # `_receive` reports why ssh has exited
            self._ssh.stdin.write(data)
            self._ssh.stdin.flush()

    def _send_heartbeats(self) -> None:
        while not self._closed.wait(HEARTBEAT_INTERVAL_S):
            self._send(b"\n")

    def _read(self) -> None:
        assert self._ssh.stdout is not None
        with self._ssh.stdout as stream:
            while line := stream.readline(MAX_LINE_BYTES):
                if line.startswith(REPLY_PREFIX):
                    with suppress(ValueError):  # the connection was cut within the line
                        self._replies.put(json.loads(line.removeprefix(REPLY_PREFIX)))
        self._ssh.wait()
        self._replies.put(None)

    def _receive(self, timeout_s: float) -> Any:
        with suppress(queue.Empty):
            while (message := self._replies.get(timeout=timeout_s)) is not None:
                if "error" in message:
                    raise ConfigError(message["error"])
                if "progress" not in message:
                    return message.get("result")
                self._notify(message["progress"])
            raise self._explain_exit()
        raise DeadlineExceeded(f"It has not answered for {timeout_s:g} s. Try `ssh {self._target}`.")

    def _explain_exit(self) -> FrogError:
        self._errors.seek(0)
        output, target = last_lines(self._errors.read()), self._target
        if self._ssh.returncode == _SSH_FAILED or self._ssh.returncode < 0:
            return PeerUnreachable(f"{self._explain_ssh_failure(output)}\n{output}")
        if not self._is_logged_in:
            return ConfigError(f"The login does not offer a POSIX shell. {WINDOWS_STEPS}\n{output}")
        if self._ssh.returncode in _NO_PYTHON:
            return ConfigError(
                f"{self._python} is missing there, or is not Python 3.10 or later. Install Python, or name "
                f"one, as in `frogzmq add {target} --python '~/venv/bin/python'`, with the quotes."
            )
        return ConfigError(f"The installer exited with code {self._ssh.returncode}.\n{output}")

    def _explain_ssh_failure(self, output: str) -> str:
        """Choose the advice by ssh's message, because all of its failures have one exit code."""
        target = self._target
        if self._is_logged_in:
            return "The connection was lost. The machine finishes the step that it had begun."
        if HOST_KEY_REFUSED.search(output):
            return f"Its host key is unknown or has changed. Run `ssh {target}`, and verify the fingerprint."
        if LOGIN_REFUSED.search(output):
            if target.jump:
                return (
                    f"The host below has refused the login. Check that `ssh {target}` works. -i does not "
                    "apply to the jump host, so name its key in ~/.ssh/config."
                )
            return (
                f"The login was refused. Check the user name, or add your key with `ssh-copy-id {target}`. "
                "If the key has a passphrase, run `ssh-add`."
            )
        return f"SSH cannot connect. Check that the machine is on, and that `ssh {target}` works."


def serve(handle: Callable[[dict[str, Any]], object]) -> None:
    """Answer a ``Connection`` until it is closed or silent."""
    lines: queue.Queue[bytes] = queue.Queue(16)

    def read() -> None:
        # A thread that waits in the buffered sys.stdin would abort the interpreter's exit.
        with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as stream, suppress(OSError):
            for line in stream:
                lines.put(line)
        lines.put(b"")

    threading.Thread(target=read, name="frogzmq-ssh", daemon=True).start()
    reply()
    try:
        while (line := lines.get(timeout=SILENCE_TIMEOUT_S)).endswith(b"\n"):
            if line.strip():
                reply(result=handle(json.loads(line)))
    except queue.Empty:
        raise DeadlineExceeded(
            f"It gave up, because your machine was silent for {SILENCE_TIMEOUT_S:g} s."
        ) from None
