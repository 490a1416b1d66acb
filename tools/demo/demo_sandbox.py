"""Creates the demo's emulated links in a sandbox, or finds out why that is impossible."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from frogzmq.errors import FrogError
from frogzmq.fabric.config import environment, set_for_children
from frogzmq.workbench.lab.lab import Lab, default_congestion_control
from frogzmq.workbench.lab.layout import Layout, load_layout
from frogzmq.workbench.lab.sandbox import sandboxed

TUN_DEVICE = Path("/dev/net/tun")
PROBE_TIMEOUT_S = 150.0


def sandbox_lab(layout: Layout) -> Lab:
    """Return a lab that changes nothing outside the sandbox. Call this only inside one.

    It uses the system's congestion control instead of the layout's, and its machines have no host names.
    """
    set_for_children("XDG_CACHE_HOME", "/run/cache")  # for the compiled emulator
    return Lab(layout, "sandbox", congestion=default_congestion_control(), hosts_files=False)


def unavailable_reason(layout_name: str) -> str:
    """Try to create a lab in a sandbox. Return why that failed, as a sentence fragment, or "" if it works."""
    if shutil.which("unshare") is None:
        return "the `unshare` command is missing, so install util-linux"
    if shutil.which("ip", path=environment().get("PATH", "") + ":/usr/sbin:/sbin") is None:
        return "the `ip` command is missing, so install iproute2"
    if not TUN_DEVICE.exists():
        return f"this system has no {TUN_DEVICE}"
    if not os.access(TUN_DEVICE, os.R_OK | os.W_OK):
        return f"this user may not open {TUN_DEVICE}"
    command = sandboxed([sys.executable, __file__, layout_name])
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=PROBE_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return f"creating the links took more than {PROBE_TIMEOUT_S:g} s"
    if result.returncode == 0:
        return ""
    last_line = result.stderr.strip().rpartition("\n")[2] or f"exit code {result.returncode}"
    place = "private namespaces" if os.geteuid() == 0 else "a user namespace"
    return f"creating them in {place} failed ({last_line.rstrip('.')})"


if __name__ == "__main__":  # the trial that unavailable_reason() runs
    try:
        with sandbox_lab(load_layout(sys.argv[1])):
            pass
    except FrogError as error:
        sys.exit(str(error))
