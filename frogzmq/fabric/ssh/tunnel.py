"""An SSH tunnel to another machine's peer.

It is a master connection (ssh's ``ControlMaster``) in the background. That separates the login, which may
need a command's terminal, from the forwarding, which the peer adds. It is also the only way to forward one
port but none of those in the user's configuration.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import threading
import time
from pathlib import Path

from frogzmq.base.files import explain_os_errors, write_atomic
from frogzmq.base.platform import children, files, processes
from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.config import environment, state_dir
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.ssh.destination import HOST_KEY_REFUSED, LOGIN_REFUSED, LOGIN_TIMEOUT_S, NO_FORWARDING
from frogzmq.fabric.ssh.logins import Login

CONNECT_TIMEOUT_S = 10
POLL_INTERVAL_S = 0.05
# Unlike options on the command line, a configuration file also applies to jump hosts.
_UNATTENDED_CONFIG = f"""\
BatchMode yes
LogLevel ERROR
ConnectTimeout {CONNECT_TIMEOUT_S}
ServerAliveInterval 5
ServerAliveCountMax 4
Include ~/.ssh/config /etc/ssh/ssh_config
"""
# An ssh in a ProxyCommand does not read that file. Without a terminal, it would try empty passwords.
_REFUSE_PROMPT = '#!/bin/sh\necho "Permission denied (ssh has to ask a question)." >&2\nkill -KILL $PPID\n'
# A jump host's ssh stays in the command's process group, and must survive a later Ctrl-C.
_IGNORING_INTERRUPTS = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")


class Tunnel:
    """The tunnel of a login. The peer and the commands of the runtime ``directory`` share its state.

    Attributes:
        canceled: Another thread can set this to end a login.
    """

    def __init__(self, directory: Path, login: Login) -> None:
        self.directory = directory
        self.login = login
        self.canceled = threading.Event()
        self._socket = directory / f"ssh-{peer_id_of(login.key)[:8]}"
        self._log = self._socket.with_suffix(".log")
        self._refusal = self._socket.with_suffix(".refused")

    @property
    def is_refused(self) -> bool:
        """Whether a login was refused since the last successful one. Further ones could lock the user out."""
        return self._refusal.exists()

    def pid(self) -> int:
        """Return the process id of the open connection, or 0."""
        match = re.search(r"pid=(\d+)", self._control("check") or "")
        return int(match[1]) if match else 0

    def open(self, *, may_prompt: bool) -> None:
        """Log in, unless the connection is open. Raises ``PeerUnreachable`` with ssh's message."""
        lock_path = self._socket.with_suffix(".lock")
        with explain_os_errors("Cannot run ssh", lock_path), lock_path.open("ab") as lock:
            is_first = files.lock(lock.fileno(), 0)  # otherwise the other attempt's outcome counts
            if not is_first and not files.lock(lock.fileno(), LOGIN_TIMEOUT_S):
                raise PeerUnreachable("Another command is still logging in.")
            if (is_first or may_prompt) and not self.pid():
                self._log_in(may_prompt)
            if self.pid():
                files.remove(self._refusal)
                return
            output = self._log.read_text("utf-8", "replace")
            if LOGIN_REFUSED.search(output) or HOST_KEY_REFUSED.search(output):
                self._refusal.touch()
        raise PeerUnreachable(" ".join(output.splitlines()[-4:]) or "The login did not finish in time.")

    def forward(self) -> str:
        """Forward a free local port through the open connection, and return its endpoint."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        if self._control("forward", "-L", f"{address}:{self.login.tunnel}") is None:
            raise PeerUnreachable(f"ssh cannot listen at {address}.")
        return f"tcp://{address}"

    def close(self) -> None:
        self._control("exit")

    def _log_in(self, may_prompt: bool) -> None:
        files.remove(self._socket)
        command = ["ssh", "-fN", *NO_FORWARDING, "-oControlMaster=yes", "-oLogLevel=ERROR"]
        command += ["-oControlPersist=no", *self._socket_option]  # it would hide a jump host's errors
        null = subprocess.DEVNULL
        with self._log.open("wb") as log:
            if may_prompt:
                command += [*self.login.interactive_options(), *self.login.arguments]
                ssh = subprocess.Popen([*_IGNORING_INTERRUPTS, *command], stdin=null, stdout=null, stderr=log)
            else:
                command += ["-F", self._write("unattended.conf", _UNATTENDED_CONFIG), *self.login.arguments]
                env = {"DISPLAY": "none", **environment(), "SSH_ASKPASS_REQUIRE": "force"}
                env["SSH_ASKPASS"] = self._write("refuse-prompt", _REFUSE_PROMPT)
                ssh = children.start_detached(command, stdin=null, stdout=null, stderr=log, env=env)
        deadline = time.monotonic() + (LOGIN_TIMEOUT_S if may_prompt else 3 * CONNECT_TIMEOUT_S)
        try:
            while ssh.poll() is None and time.monotonic() < deadline and not self.canceled.is_set():
                time.sleep(POLL_INTERVAL_S)
        finally:
            if ssh.poll() is None:
                processes.terminate([*processes.descendants_of(ssh.pid), ssh], 1.0)

    def _write(self, name: str, text: str) -> str:
        """Write a file for ssh. The runtime directory may not allow executable ones."""
        path = state_dir(self.directory) / "logins" / f"{self._socket.name}-{name}"
        write_atomic(path, text, "settings for ssh", private=True)
        path.chmod(0o700)
        return str(path)

    @property
    def _socket_option(self) -> list[str]:
        return ["-S", str(self._socket).replace("%", "%%")]

    def _control(self, *request: str) -> str | None:
        """Send a request to the connection. Return ssh's output, or None if that fails."""
        if not self._socket.exists():
            return None
        command = ["ssh", "-F", os.devnull, *self._socket_option, "-O", *request, "unused"]
        try:
            done = subprocess.run(command, capture_output=True, timeout=CONNECT_TIMEOUT_S, check=True)
        except (OSError, subprocess.SubprocessError):
            return None
        return done.stderr.decode(errors="replace")
