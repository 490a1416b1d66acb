"""The name of the operating system, and the troubleshooting advice that depends on it."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


def describe() -> str:
    """Return the system's name, release and CPU architecture, such as "macOS 15.2 on arm64"."""
    name = f"{platform.system()} {platform.release()}"
    if platform.system() == "Darwin":
        name = f"macOS {platform.mac_ver()[0]}"
    elif platform.system() == "Windows":
        name = f"Windows (version {platform.version()})"  # older Pythons report Windows 11 as release 10
    else:
        with suppress(OSError):
            name = f"{platform.freedesktop_os_release()['PRETTY_NAME']} ({name})"
    return f"{name} on {platform.machine()}"


class Advice(NamedTuple):
    """Sentence fragments that tell the user how to do something on one system."""

    crash_reports: str  # follows "Check peer.log, and"
    disk_usage: str  # a complete sentence
    lower_mtu: str  # a command
    open_file_limit: str  # follows a ``ulimit`` command
    search_log: str  # a command, with placeholders for ``text`` and ``path``
    synchronize_clock: str  # a command


_ADVICE = {
    "Linux": Advice(
        crash_reports="`dmesg` for the OOM killer",
        disk_usage="`df -h` shows the bytes in use, and `df -i` the inodes.",
        lower_mtu="ip link set dev eth0 mtu 1280",
        open_file_limit=", or LimitNOFILE= in the systemd unit",
        search_log="grep -A30 '{text}' {path}",
        synchronize_clock="timedatectl set-ntp true",
    ),
    "Darwin": Advice(
        crash_reports="the crash reports in the Console app",
        disk_usage="`df -h` shows the bytes and inodes in use.",
        lower_mtu="sudo ifconfig en0 mtu 1280",
        open_file_limit="",
        search_log="grep -A30 '{text}' {path}",
        synchronize_clock="sudo systemsetup -setusingnetworktime on",
    ),
    "Windows": Advice(
        crash_reports="the Application log in Event Viewer",
        disk_usage="Settings > System > Storage shows what uses it.",
        lower_mtu="netsh interface ipv4 set subinterface Ethernet mtu=1280",
        open_file_limit="",
        search_log="powershell \"Select-String -Context 0,30 -Pattern '{text}' -Path '{path}'\"",
        synchronize_clock="w32tm /resync",
    ),
}


def advice() -> Advice:
    return _ADVICE.get(platform.system(), _ADVICE["Linux"])


def firewall_advice(ports: Sequence[int]) -> str:
    """Return how to let other machines through the system's own firewall, or "" if it has no standard one."""
    if platform.system() == "Windows":
        return f"In an administrator's PowerShell, run:\n  {windows_firewall_command(ports)}"
    if platform.system() == "Darwin":
        tool = "sudo /usr/libexec/ApplicationFirewall/socketfilterfw"
        python = _running_program()
        return (
            "Allow your terminal under System Settings > Privacy & Security > Local Network. If the firewall "
            f'is on, also run:\n  {tool} --add "{python}"\n  {tool} --unblockapp "{python}"'
        )
    return ""


def windows_firewall_command(ports: Sequence[int]) -> str:
    return (
        "New-NetFirewallRule -DisplayName frogzmq -Direction Inbound -Protocol TCP "
        f"-LocalPort {','.join(map(str, ports))} -Action Allow"
    )


def _running_program() -> Path:
    """Return this process's program. In a framework build of Python, that is not ``sys.executable``."""
    import psutil

    try:
        return Path(psutil.Process().exe())
    except psutil.Error:
        return Path(os.path.realpath(sys.executable))
