"""Named network namespaces: creating and connecting them, running programs in them, and removing them.

Callers build their topologies from these parts. Everything here needs Linux, iproute2, and root or a sandbox.
"""

from __future__ import annotations

import ctypes
import subprocess
from collections.abc import Sequence
from contextlib import suppress

from frogzmq.base.platform.processes import terminate
from frogzmq.workbench.lab.emulator import LabError

COMMAND_TIMEOUT_S = 20.0
TERMINATE_GRACE_S = 3.0
CLONE_NEWNET = 0x40000000
_WITH_HOSTNAME = ("unshare", "--uts", "sh", "-c", 'echo "$0" > /proc/sys/kernel/hostname && exec "$@"')


def run_command(*command: str) -> str:
    """Run a short command and return its output. Raises ``LabError`` if it fails."""
    result = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
    if result.returncode:
        raise LabError(f"The command `{' '.join(command)}` failed: {result.stderr.strip()}")
    return result.stdout


def ip(namespace: str, arguments: str) -> str:
    """Run ``ip`` with space-separated arguments in a namespace, and return its output."""
    return run_command("ip", "-n", namespace, *arguments.split())


def create(namespace: str) -> None:
    """Create a namespace that has only a loopback device."""
    run_command("ip", "netns", "add", namespace)
    bring_up(namespace, "lo")


def delete(namespace: str) -> None:
    """Delete a namespace if it exists. The kernel frees it and its devices when its last process exits."""
    with suppress(LabError):
        run_command("ip", "netns", "delete", namespace)


def connect(namespace: str, device: str, other: str, other_device: str) -> None:
    """Connect two namespaces with a veth pair. Both ends still need ``bring_up``."""
    ip(namespace, f"link add name {device} type veth peer name {other_device} netns {other}")


def bring_up(namespace: str, device: str, *addresses: str) -> None:
    """Give a device its addresses, in CIDR notation, and enable it. IPv6 addresses are usable at once."""
    for address in addresses:
        ip(namespace, f"address add {address} dev {device} {'nodad' if ':' in address else ''}")
    ip(namespace, f"link set dev {device} up")


def command_in(namespace: str, command: Sequence[str], hostname: str = "") -> list[str]:
    """Wrap ``command`` so that it runs in a namespace. The wrapper execs it, so the pid stays the same."""
    if hostname:
        command = [*_WITH_HOSTNAME, hostname, *command]
    return ["ip", "netns", "exec", namespace, *command]


def enter(namespace: str) -> None:
    """Move the calling thread, and the threads and processes that it starts later, into a namespace."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET):
            raise LabError(f"Cannot enter the network namespace {namespace}.")


def pids(namespace: str) -> list[int]:
    """Return the pids of all processes in a namespace, or an empty list if it does not exist."""
    with suppress(LabError):
        return [int(word) for word in run_command("ip", "netns", "pids", namespace).split()]
    return []


def terminate_processes(namespace: str) -> None:
    """Terminate all processes in a namespace."""
    terminate(pids(namespace), TERMINATE_GRACE_S)
