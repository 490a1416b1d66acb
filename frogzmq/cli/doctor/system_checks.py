"""The checks of ``frogzmq doctor`` that concern the operating system: limits, shared memory and firewalls."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from frogzmq.base import platform
from frogzmq.base.files import disk_of
from frogzmq.base.findings import Finding
from frogzmq.base.platform import files, processes, shared_memory, system, wsl
from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes
from frogzmq.fabric.addresses import candidate_addresses
from frogzmq.fabric.memory.arena import arena_directories, remove_stale_arena, remove_stale_arenas

MIN_OPEN_FILES = 4096  # a lower open-file limit is reported
MIN_SHM_BYTES = 1 << 30  # less space for shared memory is reported


def describe_system() -> Finding:
    return Finding("ok", f"The system is {system.describe()}, with the {platform.NAME} implementation.")


def check_open_file_limit() -> Finding:
    soft, hard = processes.open_file_limits()
    if not 0 <= soft < MIN_OPEN_FILES:
        return Finding("ok", f"The open-file limit is {soft if soft >= 0 else 'unlimited'}.")
    text = f"The open-file limit is {soft}, which is enough for about {max(soft // 12, 1)} other machines."
    suggested_limit = min(hard, 65536) if hard > 0 else 65536
    fix = f"Raise it with `ulimit -n {suggested_limit}`{system.advice().open_file_limit}."
    return Finding("note", text, fix)


def check_shared_memory(runtime_dir: Path) -> Finding:
    """Check the space for shared memory, after removing the arenas of dead peers."""
    directories = arena_directories(runtime_dir)
    for directory in directories:
        remove_stale_arena(directory)
    if shared_memory.DIRECTORY is not None:
        return _check_tmpfs(shared_memory.DIRECTORY)
    memory, disk = shared_memory.available_memory(), disk_of(runtime_dir).free
    text = (
        f"Tensors are passed through files in {directories[0]}, with {format_bytes(memory)} of memory and "
        f"{format_bytes(disk)} of disk space available."
    )
    if disk < MIN_SHM_BYTES:
        fix = "Free some disk space, or set `arena_dir` in the peer's settings to use another disk."
        return Finding("note", f"{text} Larger tensors do not fit.", fix)
    if memory < MIN_SHM_BYTES:
        return Finding("note", f"{text} Larger tensors are slower.", "Close other programs to free memory.")
    return Finding("ok", text)


def _check_tmpfs(directory: Path) -> Finding:
    remove_stale_arenas(directory)
    try:
        free, total, _ = files.disk_usage(directory)
    except OSError:
        text = f"{directory} does not exist, so tensors are passed through a regular file, which is slower."
        return Finding("note", text, f"Mount a tmpfs at {directory}.")
    text = f"{directory} has {format_bytes(free)} free of {format_bytes(total)}."
    if free >= MIN_SHM_BYTES:
        return Finding("ok", text)
    fix = (
        "In Docker, use `docker run --shm-size=8g` (or --ipc=host). In Kubernetes, mount an emptyDir with "
        "`medium: Memory` there. Otherwise, run "
        f"`mount -o remount,size=8G {quote(directory)}`."
    )
    return Finding("note", f"{text} Larger tensors are passed through a regular file, which is slower.", fix)


def check_inbound_connections(ports: Sequence[int]) -> Iterator[Finding]:
    """Report how to let other machines connect to ``ports``, on systems that block them by default."""
    mode = wsl.networking_mode()
    if mode == "nat":
        text = "WSL 2 is in NAT mode, so other machines cannot connect to this one by default."
        yield Finding("note", text, _wsl_nat_advice(ports))
    elif mode == "mirrored":
        yield Finding(
            "note",
            "WSL 2 is in mirrored mode. The Hyper-V firewall blocks inbound connections by default.",
            f"In an administrator's PowerShell on Windows, run:\n  {wsl.hyper_v_firewall_command(ports)}",
        )
    elif mode == "none":
        fix = r"Correct `networkingMode` in %UserProfile%\.wslconfig on Windows, and run `wsl --shutdown`."
        yield Finding("note", "WSL 2 has no network, so jobs can use only this machine.", fix)
    elif mode is not None:
        yield Finding("ok", f"WSL 2 is in {mode} mode.")
    elif fix := system.firewall_advice(ports):
        yield Finding("note", "The system's firewall may block connections from other machines.", fix)


def _wsl_nat_advice(ports: Sequence[int]) -> str:
    wsl_address = next((address for address in candidate_addresses() if ":" not in address), None)
    windows_address = wsl.windows_address()
    lines = [
        "Nothing to do if the other machines accept connections. Otherwise, choose A or B.",
        r"A. Mirrored networking (Windows 11 22H2 or later). Add this to %UserProfile%\.wslconfig:",
        "     [wsl2]",
        "     networkingMode=mirrored",
        "   Then run this in an administrator's PowerShell. The last command ends all programs in WSL.",
        f"     {wsl.hyper_v_firewall_command(ports)}",
        "     wsl --shutdown",
        "B. Port forwarding. Run this in an administrator's PowerShell:",
        *(f"     {wsl.port_proxy_command(port, wsl_address or 'WSL_ADDRESS')}" for port in ports),
        f"     {system.windows_firewall_command(ports)}",
        "   Then add this to the peer's settings file (FROGZMQ_CONFIG), and restart the peer:",
        f"     port = {ports[0]}",
        *(f"     bulk_port = {port}" for port in ports[1:]),
        f'     advertise = ["{windows_address or "WINDOWS_ADDRESS"}"]',
        "   WSL's address can change when it restarts. Run `frogzmq doctor` again for new commands.",
    ]
    if wsl_address is None:
        lines.append("   Replace WSL_ADDRESS with the first address that `wsl hostname -I` prints.")
    if windows_address is None:
        lines.append("   Replace WINDOWS_ADDRESS with your network's IPv4 address, as `ipconfig` shows it.")
    return "\n".join(lines)
