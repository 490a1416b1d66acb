"""A lab command removes its lab when it is terminated by a signal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.networks.nets import nets_unavailable_reason
from support.running.waiting import wait_until

from frogzmq.workbench.lab.lab import list_labs, unavailable_reason

pytestmark = [pytest.mark.integration, pytest.mark.netns]


@pytest.mark.table("networks", in_ci=["run-15"])
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT], ids=int)
@pytest.mark.parametrize("command", [["bench"], ["run", "--", "sleep", "100"]], ids=["bench", "run"])
@pytest.mark.cold_start  # The signal is timed to arrive while the ranks are still starting.
def test_signal_removes_the_lab(tmp_path: Path, command: list[str], signum: signal.Signals) -> None:
    if nets_unavailable_reason() or unavailable_reason():
        pytest.skip(nets_unavailable_reason() or unavailable_reason())
    layout = tmp_path / f"end-{os.getpid()}.toml"
    hosts = "".join(
        f'[[hosts]]\nname = "{name}"\nup = "10Mbit"\ndown = "10Mbit"\n' for name in ("one", "two")
    )
    layout.write_text(f'delay = "1ms"\n{hosts}')
    args = [sys.executable, "-m", "frogzmq", "lab", command[0], os.fspath(layout), *command[1:]]

    def lab_namespaces() -> list[str]:
        return [
            namespace
            for manifest in list_labs()
            if layout.stem in manifest.name
            for namespace in manifest.namespaces
        ]

    with subprocess.Popen(args, stdout=subprocess.DEVNULL) as process:
        wait_until(lambda: lab_namespaces() or process.poll() is not None, "the lab's namespaces")
        assert process.poll() is None
        created = lab_namespaces()
        time.sleep(1.0)  # The command is now setting up the lab or measuring.
        process.send_signal(signum)
        if signum == signal.SIGHUP:  # Closing a terminal sends SIGHUP twice: from the shell and the kernel.
            time.sleep(0.05)
            process.send_signal(signum)
        assert process.wait(60) == 130
    assert not lab_namespaces()
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    assert not [namespace for namespace in created if namespace in listed]
