"""Creates and removes labs: one network namespace per machine, connected by emulated links.

A manifest (a JSON file under ``STATE_DIR``) is written before anything else is created, so that ``take_down``
can clean up after a command that was killed.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from pydantic import BaseModel

from frogzmq.base.files import read_json, write_atomic
from frogzmq.base.platform import IS_LINUX, signals
from frogzmq.base.platform.processes import terminate
from frogzmq.base.types import Closable
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import as_settings
from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.emulator import Emulator, LabError
from frogzmq.workbench.lab.layout import MTU, Congestion, Layout
from frogzmq.workbench.lab.namespaces import TERMINATE_GRACE_S

STATE_DIR = Path("/run/frogzmq-lab")
INTERFACE_NAME = "frog0"
"""Each machine's device on the primary network. The emulator names those of further networks "frog1", ..."""
NETNS_ETC_DIR = Path("/etc/netns")
"""Holds one directory per namespace, whose files ``ip netns exec`` mounts over those in /etc."""
_ALLOWED_CONGESTION_FILE = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
_DEFAULT_CONGESTION_FILE = Path("/proc/sys/net/ipv4/tcp_congestion_control")
_NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")


class LabManifest(BaseModel):
    """The resources that belong to a lab. The field names are the keys of its ``note.json``."""

    name: str
    namespaces: list[str] = []

    @property
    def directory(self) -> Path:
        return STATE_DIR / self.name

    @property
    def control_path(self) -> Path:
        return self.directory / "control"

    def control_path_for(self, network: str) -> Path:
        return self.directory / f"control-{network}"

    @property
    def current_layout(self) -> Layout:
        """The layout currently in effect, including changes made since the lab started."""
        path = self.directory / "layout.json"
        return as_settings(str(path), read_json(path, "layout"), Layout)

    def apply_layout(self, layout: Layout) -> None:
        """Apply ``layout`` to the links of the running lab and save it as the current layout."""
        if len(layout.hosts) != len(self.namespaces):
            num_hosts = len(layout.hosts)
            raise ConfigError(
                f"The layout has {num_hosts} machines, but lab {self.name} has {len(self.namespaces)}. "
                "The number of machines cannot change while a lab is running."
            )
        networks = [network.name for network in self.current_layout.networks]
        if [network.name for network in layout.networks] != networks:
            names = ", ".join(networks) or "no additional networks"
            raise ConfigError(
                f"The layout must have the same networks as lab {self.name}, which has {names}."
            )
        Emulator(self.control_path).apply(layout)
        for name in networks:
            Emulator(self.control_path_for(name)).apply(layout.network_layout(name))
        self.write(layout)

    def write(self, layout: Layout) -> None:
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_atomic(self.directory / "layout.json", json.dumps(layout.to_file_data()), "layout")
        write_atomic(self.directory / "note.json", self.model_dump_json(), "lab manifest")


def unavailable_reason() -> str:
    """Return why a lab cannot be created on this machine, as a sentence fragment, or "" if it can."""
    if not IS_LINUX:
        return "the network emulator needs Linux, so run the command on a Linux machine or in WSL 2"
    if os.geteuid() != 0:
        return "network namespaces and TUN devices need root, so run the command with sudo"
    if not Path("/dev/net/tun").exists():
        return "this kernel has no /dev/net/tun"
    if shutil.which("ip") is None:
        return "the `ip` command is missing, so install iproute2"
    return ""


def list_labs() -> list[LabManifest]:
    """Return the manifests of all labs that are running or were left behind."""
    manifests = []
    for path in sorted(STATE_DIR.glob("*/note.json")):
        with suppress(OSError, ValueError):  # The lab has just been taken down, or this is not a manifest.
            manifests.append(LabManifest.model_validate_json(path.read_bytes()))
    return manifests


class Lab(Closable):
    """A context manager that creates a lab from a layout and removes it on exit, even after an error.

    Args:
        layout: The machines and links to emulate.
        name: Identifies the lab to commands such as ``frogzmq lab down`` and ``frogzmq lab set``.
        congestion: The TCP congestion control algorithm. Defaults to the layout's.
        seed: The random seed for packet loss and jitter.
        hosts_files: Whether the machines can resolve each other's names. This writes to ``/etc/netns``.
    """

    def __init__(
        self,
        layout: Layout,
        name: str,
        *,
        congestion: Congestion | None = None,
        seed: int = 1,
        hosts_files: bool = True,
    ) -> None:
        if not _NAME_PATTERN.fullmatch(name):
            raise ConfigError(
                f"{name!r} is not a valid lab name. Use at most 40 lowercase letters, digits and dashes."
            )
        self.layout = layout
        self.seed = seed
        self._hosts_files = hosts_files
        self.congestion = congestion or layout.congestion
        self.manifest = LabManifest(name=name)
        self.emulator = Emulator(self.manifest.control_path)
        self.emulator_processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Lab:
        reason = unavailable_reason()
        if reason:
            raise ConfigError(f"Cannot create a lab on this machine: {reason}.")
        if any(manifest.name == self.manifest.name for manifest in list_labs()):
            name = self.manifest.name
            raise ConfigError(
                f"A lab named {name!r} is already running. Stop it with `frogzmq lab down {name}`."
            )
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Remove everything that belongs to the lab."""
        take_down(self.manifest)
        terminate(self.emulator_processes, TERMINATE_GRACE_S)

    def _build(self) -> None:
        prefix = f"fl{secrets.token_hex(3)}"
        self.manifest.namespaces = [f"{prefix}-{host.name}" for host in self.layout.hosts]
        self.manifest.write(self.layout)
        allow_congestion_control(self.congestion)
        for namespace in self.manifest.namespaces:
            namespaces.create(namespace)
            setting = f"net.ipv4.tcp_congestion_control={self.congestion}"
            namespaces.run_command(*namespaces.command_in(namespace, ["sysctl", "-q", "-w", setting]))
        self._start_network(0, self.manifest.control_path, MTU, self.manifest.namespaces)
        for index, network in enumerate(self.layout.networks, 1):
            membership = zip(self.manifest.namespaces, self.layout.hosts_on(network.name), strict=True)
            members = [namespace if attached else "-" for namespace, attached in membership]
            self._start_network(index, self.manifest.control_path_for(network.name), network.mtu, members)
        if self._hosts_files:
            self._write_hosts_files()
        self.manifest.apply_layout(self.layout)

    def _start_network(
        self, network_index: int, control_path: Path, mtu: int, members: Sequence[str]
    ) -> None:
        """Start a network's emulator and configure the devices."""
        log = self.manifest.directory / f"{control_path.name.replace('control', 'emulator')}.log"
        process = Emulator(control_path).start(members, self.seed, log, network_index)
        self.emulator_processes.append(process)
        device = f"frog{network_index}"
        for host, namespace in enumerate(members):
            if namespace != "-":
                namespaces.ip(namespace, f"link set {device} mtu {mtu} txqueuelen 10000")
                namespaces.bring_up(namespace, device, f"10.77.{network_index}.{host + 1}/24")

    def _write_hosts_files(self) -> None:
        """Write each machine's /etc/hosts, with names such as ``seattle-1`` and ``seattle-1.vpn``."""
        entries = ["127.0.0.1 localhost"]
        for names in map(self.hostnames, range(len(self.layout.hosts))):
            entries += [f"{address} {name}" for address, name in names.items()]
            # torch's store also looks up the IPv4-mapped IPv6 addresses.
            entries += [f"::ffff:{address} {name}.lab" for address, name in names.items()]
        for namespace in self.manifest.namespaces:
            (NETNS_ETC_DIR / namespace).mkdir(parents=True)
            (NETNS_ETC_DIR / namespace / "hosts").write_text("\n".join([*entries, ""]))

    def address(self, host_index: int, network: str | None = None) -> str:
        """Return a machine's IP address on ``network``, or on the primary network by default."""
        network_index = [None, *(other.name for other in self.layout.networks)].index(network)
        return f"10.77.{network_index}.{host_index + 1}"

    def hostnames(self, host_index: int) -> dict[str, str]:
        """Return a machine's name on each of its networks, keyed by its address there."""
        name = self.layout.hosts[host_index].name
        return {self.address(host_index): name} | {
            self.address(host_index, network.name): f"{name}.{network.name}"
            for network in self.layout.networks
            if self.layout.hosts_on(network.name)[host_index]
        }

    def pids(self, host_index: int) -> list[int]:
        """Return the pids of all processes on a machine."""
        return namespaces.pids(self.manifest.namespaces[host_index])

    def pause(self, host_index: int) -> None:
        """Suspend all processes on a machine, as if it had gone to sleep."""
        self._signal(host_index, signal.SIGSTOP)

    def resume(self, host_index: int) -> None:
        """Undo ``pause``."""
        self._signal(host_index, signal.SIGCONT)

    def kill(self, host_index: int) -> None:
        """Kill all processes on a machine."""
        self._signal(host_index, signal.SIGKILL)

    def _signal(self, host_index: int, signum: int) -> None:
        for pid in self.pids(host_index):
            signals.send(pid, signum)

    def command(self, host_index: int, command: Sequence[str]) -> list[str]:
        """Wrap ``command`` so that it runs on a machine. The wrapper execs it, so the pid stays the same."""
        name = self.layout.hosts[host_index].name
        return namespaces.command_in(self.manifest.namespaces[host_index], command, hostname=name)


def enter_machine(netns_name: str) -> None:
    """Move this process into a machine's network namespace, and out of the reach of Ctrl-C."""
    os.setsid()
    namespaces.enter(netns_name)


def default_congestion_control() -> Congestion:
    """Return the TCP congestion control algorithm that this system uses by default."""
    return cast(Congestion, _DEFAULT_CONGESTION_FILE.read_text().strip())


def allow_congestion_control(congestion: str) -> None:
    """Allow namespaces to select a congestion control algorithm. The kernel's allowlist is system-wide."""
    if congestion == default_congestion_control():
        return  # It is always allowed, and some kernels do not show the list inside a namespace.
    allowed = _ALLOWED_CONGESTION_FILE.read_text().split()
    if congestion not in allowed:
        try:
            _ALLOWED_CONGESTION_FILE.write_text(" ".join([*allowed, congestion]))
        except OSError as error:
            raise ConfigError(
                f"This kernel does not support the congestion control {congestion}: {error.strerror}."
            ) from None


def take_down(manifest: LabManifest) -> None:
    """Terminate all processes in a lab and remove it. Resources that are already gone are skipped."""
    for namespace in manifest.namespaces:
        namespaces.terminate_processes(namespace)
    for control_path in manifest.directory.glob("control*"):
        with suppress(LabError):
            Emulator(control_path).quit()
    for namespace in manifest.namespaces:
        namespaces.delete(namespace)
        shutil.rmtree(NETNS_ETC_DIR / namespace, ignore_errors=True)
    shutil.rmtree(manifest.directory, ignore_errors=True)
