"""A command that is told to end takes its lab with it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.nets import no_nets

from frogzmq.workbench.lab.lab import list_labs, unavailable_reason

pytestmark = pytest.mark.netns


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
@pytest.mark.parametrize("command", [["bench"], ["run", "--", "sleep", "100"]], ids=["bench", "run"])
@pytest.mark.cold_start  # the signal is timed for ranks that are still starting
def test_nothing_is_left_of_a_lab(tmp_path: Path, command: list[str], number: signal.Signals) -> None:
    if no_nets() or unavailable_reason():
        pytest.skip(no_nets() or unavailable_reason())
    layout = tmp_path / f"end-{os.getpid()}.toml"
    hosts = "".join(
        f'[[hosts]]\nname = "{name}"\nup = "10Mbit"\ndown = "10Mbit"\n' for name in ("one", "two")
    )
    layout.write_text(f'delay = "1ms"\n{hosts}')
    words = [sys.executable, "-m", "frogzmq", "lab", command[0], os.fspath(layout), *command[1:]]

    def spaces() -> list[str]:
        return [space for note in list_labs() if layout.stem in note.name for space in note.namespaces]

    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as process:
        until = time.monotonic() + 60
        while not spaces():
            assert process.poll() is None
            assert time.monotonic() < until
            time.sleep(0.05)
        made = spaces()
        time.sleep(1.0)  # while it is set up, or measures
        process.send_signal(number)
        if number == signal.SIGHUP:  # a closed terminal tells twice: by the shell, and by the kernel
            time.sleep(0.05)
            process.send_signal(number)
        assert process.wait(60) == 130
    assert not spaces()
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    assert not [space for space in made if space in listed]
