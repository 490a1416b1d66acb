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

from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.emulator import LabError


def setns_code(namespace: str) -> str:
    """Return Python code that does what ``namespaces.enter`` does, for ``Fleet.start(before=...)``.

    It must not import frogzmq, because the fleet would then start a new interpreter instead of forking.
    """
    return (
        "import ctypes, os\n"
        f"fd = os.open('/run/netns/{namespace}', os.O_RDONLY)\n"
        f"assert ctypes.CDLL(None, use_errno=True).setns(fd, {namespaces.CLONE_NEWNET}) == 0\n"
        "os.close(fd)"
    )


@functools.cache
def netns_unavailable_reason() -> str:
    """Return why network namespaces cannot be created here, or an empty string if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    try:
        with Lan(1) as lan:
            namespaces.run_command(*lan.command(0, ["true"]))
    except (LabError, OSError, subprocess.SubprocessError) as error:
        return f"cannot create network namespaces: {error}"
    return ""


class Lan:
    """A LAN of ``count`` machines, numbered from 0. The context manager always removes them on exit."""

    def __init__(self, count: int) -> None:
        self.prefix = f"frog{os.getpid()}{secrets.token_hex(2)}"
        self.switch = f"{self.prefix}s"
        """The namespace of the bridge. Machine n is connected to its port ``p<n>``."""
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

    def __exit__(self, *_: object) -> None:
        self.close()

    def _build(self) -> None:
        for namespace in (self.switch, *map(self.name, range(self.count))):
            self._namespaces.append(namespace)
            namespaces.create(namespace)
        namespaces.ip(self.switch, "link add br0 up type bridge")
        for number in range(self.count):
            namespaces.connect(self.switch, f"p{number}", self.name(number), "eth0")
            namespaces.ip(self.switch, f"link set p{number} master br0 up")
            namespaces.bring_up(self.name(number), "eth0", f"{self.address(number)}/24")

    def close(self) -> None:
        """Remove the namespaces, which also removes their interfaces and the bridge."""
        while self._namespaces:
            namespaces.delete(self._namespaces.pop())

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
        if directory is None:
            return namespaces.command_in(self.name(number), command)
        hosts = directory / f"hosts{number}"
        host = self.host(number)
        extra_entries = "".join(f"{address} {names}\n" for address, names in self.names.items())
        hosts.write_text(f"127.0.0.1 localhost\n127.0.1.1 {host}\n{extra_entries}")
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        private = ["unshare", "--mount", "--propagation", "private", "sh", "-c", script, os.fspath(hosts)]
        return namespaces.command_in(self.name(number), [*private, *command], hostname=host)

    def setns_code(self, number: int) -> str:
        """Return Python code that moves its process onto a machine, for ``Fleet.start(before=...)``."""
        return setns_code(self.name(number))
