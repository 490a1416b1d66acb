"""WSL 2, the virtual machine in which Windows runs Linux. By default, it is behind NAT."""

from __future__ import annotations

import ipaddress
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

ROOT = Path("/")
PROGRAM_TIMEOUT_S = 10.0
_VM_CREATOR_ID = "{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}"  # identifies WSL in the Hyper-V firewall
_POWERSHELL = "mnt/c/Windows/System32/WindowsPowerShell/v1.0/powershell.exe"
# Looks up the source address of the default route, and sends nothing.
_FIND_ADDRESS = "(Find-NetRoute -RemoteIPAddress 192.0.2.1)[0].IPAddress"


def networking_mode() -> str | None:
    """Return WSL 2's networking mode, such as "nat" or "mirrored", or None outside WSL 2."""
    if not _is_wsl2():
        return None
    mode = _output("wslinfo", "--networking-mode").lower()
    if mode.isalpha():
        return mode
    # Older releases have no wslinfo. NAT is their default, and mirrored mode adds this interface.
    return "mirrored" if (ROOT / "sys/class/net/loopback0").exists() else "nat"


def _is_wsl2() -> bool:
    try:
        kernel = (ROOT / "proc/sys/kernel/osrelease").read_text("ascii", "replace").strip()
    except OSError:
        return False
    if kernel.endswith("-Microsoft"):  # WSL 1, which uses the network of Windows
        return False
    # The kernel's name is not enough: Docker Desktop's containers have it too, and custom kernels do not.
    return (ROOT / "run/WSL").is_dir() or ("microsoft" in kernel and "WSL_DISTRO_NAME" in os.environ)


def windows_address() -> str | None:
    """Return the IPv4 address of Windows on its network, or None if Windows programs cannot be run."""
    program = shutil.which("powershell.exe") or os.fspath(ROOT / _POWERSHELL)
    try:
        return str(ipaddress.IPv4Address(_output(program, "-NoProfile", "-Command", _FIND_ADDRESS)))
    except ValueError:
        return None


def _output(*command: str) -> str:
    """Return what a program prints, or "" if it fails."""
    try:
        process = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PROGRAM_TIMEOUT_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return process.stdout.decode("ascii", "replace").strip()


def hyper_v_firewall_command(ports: Sequence[int]) -> str:
    return (
        "New-NetFirewallHyperVRule -Name frogzmq -DisplayName frogzmq -Direction Inbound "
        f"-VMCreatorId '{_VM_CREATOR_ID}' -Protocol TCP -LocalPorts {','.join(map(str, ports))}"
    )


def port_proxy_command(port: int, address: str) -> str:
    return (
        f"netsh interface portproxy add v4tov4 listenport={port} listenaddress=0.0.0.0 connectport={port} "
        f"connectaddress={address}"
    )
