"""A simulated LAN: one network namespace per machine, connected by a bridge in a namespace of its own.

Each machine has an address, a host name and a private hosts file that maps that name to 127.0.1.1, as on a
default Debian or Ubuntu installation. Requires root. The caller's network namespace is never modified.
"""

from __future__ import annotations

import functools
import os
import secrets
import subprocess
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

CLONE_NEWNET = 0x40000000


def _ip(*arguments: str) -> None:
    result = subprocess.run(["ip", *arguments], capture_output=True, text=True, timeout=20, check=False)
    if result.returncode:
        raise OSError(f"ip {' '.join(arguments)}: {result.stderr.strip()}")


@functools.cache
def netns_unavailable_reason() -> str:
    """Return why network namespaces cannot be created here, or an empty string if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    try:
        with Lan(1) as lan:
            subprocess.run(lan.command(0, ["true"]), check=True, capture_output=True, timeout=20)
    except (OSError, subprocess.SubprocessError) as error:
        return f"cannot create network namespaces: {error}"
    return ""


class Lan:
    """A LAN of ``count`` machines, numbered from 0. The context manager always removes them on exit."""

    def __init__(self, count: int) -> None:
        self.prefix = f"frog{os.getpid()}{secrets.token_hex(2)}"
        self.count = count
        self.names: dict[str, str] = {}
        """Extra entries for the machines' hosts files, as a map from address to space-separated names."""
        self._namespaces: list[str] = []

    def __enter__(self) -> Lan:
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _build(self) -> None:
        switch = self._namespace("s")
        _ip("-n", switch, "link", "add", "br0", "type", "bridge")
        _ip("-n", switch, "link", "set", "br0", "up")
        for number in range(self.count):
            name = self._namespace(str(number))
            port = f"p{number}"
            _ip("link", "add", port, "netns", switch, "type", "veth", "peer", "name", "eth0", "netns", name)
            _ip("-n", switch, "link", "set", port, "master", "br0", "up")
            _ip("-n", name, "address", "add", f"{self.address(number)}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "lo", "up")
            _ip("-n", name, "link", "set", "eth0", "up")

    def _namespace(self, suffix: str) -> str:
        name = self.prefix + suffix
        self._namespaces.append(name)
        _ip("netns", "add", name)
        return name

    def close(self) -> None:
        """Remove the namespaces, which also removes their interfaces and the bridge."""
        while self._namespaces:
            subprocess.run(
                ["ip", "netns", "delete", self._namespaces.pop()], capture_output=True, check=False
            )

    def name(self, number: int) -> str:
        """Return the name of a machine's namespace."""
        return f"{self.prefix}{number}"

    @staticmethod
    def address(number: int) -> str:
        """Return a machine's IP address."""
        return f"10.77.3.{number + 1}"

    @staticmethod
    def host(number: int) -> str:
        """Return a machine's host name, which its hosts file maps to 127.0.1.1."""
        return f"frog-host-{number}"

    def command(self, number: int, command: Sequence[str], directory: Path | None = None) -> list[str]:
        """Wrap ``command`` so that it runs on a machine. The wrapper execs it, so the pid stays the same.

        If ``directory`` is given, a hosts file is written there. The command then sees the machine's own host
        name and can resolve the entries in ``names``.
        """
        prefix = ["ip", "netns", "exec", self.name(number)]
        if directory is None:
            return [*prefix, *command]
        hosts = directory / f"hosts{number}"
        host = self.host(number)
        extra_entries = "".join(f"{address} {names}\n" for address, names in self.names.items())
        hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {host}\n{extra_entries}")
        script = 'mount --bind "$0" /etc/hosts && hostname "$1" && shift && exec "$@"'
        private = ["unshare", "--uts", "--mount", "--propagation", "private"]
        return [*prefix, *private, "sh", "-c", script, os.fspath(hosts), host, *command]

    def setns_code(self, number: int) -> str:
        """Return Python code that moves its process onto a machine, for ``Fleet.start(before=...)``."""
        return (
            "import ctypes, os\n"
            f"fd = os.open('/run/netns/{self.name(number)}', os.O_RDONLY)\n"
            f"assert ctypes.CDLL(None, use_errno=True).setns(fd, {CLONE_NEWNET}) == 0\n"
            "os.close(fd)"
        )
