"""An SSH destination with the user's options, and what all of frogzmq's calls to ``ssh`` have in common."""

from __future__ import annotations

import re
import subprocess

from pydantic import BaseModel

from frogzmq.base.platform.shell import shell_command
from frogzmq.errors import ConfigError

LOGIN_TIMEOUT_S = 300.0  # the user may have to type a password
NO_FORWARDING = ("-T", "-a", "-x", "-oClearAllForwardings=yes", "-oRemoteCommand=none")
HOST_KEY_REFUSED = re.compile("Host key verification failed")  # all failures of ssh have one exit code
LOGIN_REFUSED = re.compile(r"Permission denied \(|authentication failures")
_HOST = r"(ssh://)?\w[\w.@:%+\[\]-]*"


class Destination(BaseModel):
    """What the user would type after ``ssh``. ``str()`` returns that, quoted for a shell."""

    target: str
    port: int | None = None
    identity_file: str | None = None
    jump: str | None = None

    def __str__(self) -> str:
        return shell_command(self.arguments)

    @property
    def place(self) -> tuple[str, int | None, str | None]:
        """What tells machines apart. Rented ones often differ only in the port."""
        return self.target, self.port, self.jump

    @property
    def arguments(self) -> list[str]:
        words = []
        for flag, value in (("-p", self.port), ("-i", self.identity_file), ("-J", self.jump)):
            if value is not None:
                words += [flag, str(value)]
        return [*words, self.target]

    def check(self) -> None:
        """Refuse what ssh would take for an option, or pass to a shell as part of a ``ProxyCommand``."""
        if not re.fullmatch(_HOST, self.target) or re.fullmatch(r"[^:]+:\d+", self.target):
            raise ConfigError(
                f"{self.target!r} is not an SSH destination. Use USER@HOST, -p PORT USER@HOST, or a Host "
                "from ~/.ssh/config."
            )
        if self.jump is not None and not re.fullmatch(f"{_HOST}(,{_HOST})*", self.jump):
            raise ConfigError(f"-J {self.jump!r} is not a jump host. Use USER@HOST or USER@HOST:PORT.")

    def read_settings(self) -> dict[str, str]:
        """Return the settings that ssh would use, by lowercase name. Only the login reports their errors."""
        command = ["ssh", "-G", *self.arguments]
        try:
            done = subprocess.run(command, capture_output=True, timeout=LOGIN_TIMEOUT_S, check=False)
        except (OSError, subprocess.TimeoutExpired):
            return {}
        return dict(re.findall(r"(?m)^(\w+) (\S+)", done.stdout.decode(errors="replace")))

    def interactive_options(self) -> list[str]:
        """Return timeouts that leave time for a second factor."""
        # This limit on the server's silence also applies while it waits for the user's phone.
        options = ["-oServerAliveInterval=15", "-oServerAliveCountMax=8"]
        # ConnectTimeout would include the login at a jump host.
        if not self.read_settings().keys() & {"proxyjump", "proxycommand"}:
            options.append("-oConnectTimeout=20")
        return options
