"""Teams in a lab. A drill fails by itself where a sum, a sample or a parameter is wrong."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from frogzmq.workbench.faults.records import StepRecord, verify
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import unavailable_reason


def test_a_log_is_refused_for_a_sample_twice_or_never_and_for_other_bits() -> None:
    one = StepRecord(0, 1, 0.0, 1, 0, "start", "one", [0, 1], 0, 1, 2, "bits", 0)
    two = one._replace(step=2, parent_lineage="one", lineage="two", global_indices=[2, 3], epoch_size=4)
    assert verify([one, one._replace(lineage="apart"), two]).startswith("2 steps, 1 more dropped")
    for wrong in (
        two._replace(global_indices=[1, 2, 3]),
        two._replace(global_indices=[2]),
        one._replace(parameter_hash="odd"),
    ):
        with pytest.raises(LabError):
            verify([one, wrong])


def drill(arguments: str) -> str:
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    command = [sys.executable, "-m", "frogzmq", "lab", "team", *arguments.split(), "--training", "digits"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search("right means and equal parameters|end with the same bits", done.stdout)
    return done.stdout


@pytest.mark.netns
@pytest.mark.soak
@pytest.mark.timeout(900)
class TestDrills:
    def test_five_minutes_of_kills_and_joins(self) -> None:
        said = drill("churn homes --minutes 5")
        member, peer = (list(map(int, row.split(","))) for row in re.findall(r"of the time: (.*)", said))
        assert max(member[3] - member[1], peer[3] - peer[1]) < 50, said
        assert "no process and no shared memory is left" in said

    def test_survivors_lose_no_step(self) -> None:
        assert "no survivor restarted or lost a step" in drill("kill --times 4")

    def test_with_diloco_nobody_waits_for_the_slow_or_the_dead(self) -> None:
        assert len(re.findall(r"(?:slower|killed): .* they wait 0\.00 s", drill("diloco homes"))) == 2

    def test_of_two_parts_one_counts_and_both_say_so(self) -> None:
        said = drill("split")
        assert "this member had gone on apart and drops" in said
        assert re.search(r"\(pid \d+\) had gone on apart and drops", said)
