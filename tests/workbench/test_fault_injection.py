"""Fault-injection tests of a Team in a lab. The command verifies gradients, samples and parameters."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from frogzmq.workbench.faults.records import StepRecord, verify
from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.lab import unavailable_reason

pytestmark = pytest.mark.integration


def test_verify_rejects_duplicate_samples_missing_samples_and_differing_parameters() -> None:
    first = StepRecord(0, 0.0, 1, 0, "start", "one", [0, 1], 0, 1, 2, "bits")
    second = first._replace(step=2, parent_lineage="one", lineage="two", global_indices=[2, 3], epoch_size=4)
    assert verify([first, first._replace(lineage="diverged"), second]).startswith(
        "Verified 2 steps (1 more were rolled back)"
    )
    for invalid in (
        second._replace(global_indices=[1, 2, 3]),
        second._replace(global_indices=[2]),
        first._replace(parameter_hash="other"),
    ):
        with pytest.raises(LabError):
            verify([first, invalid])


def run_fault_test(arguments: str) -> str:
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    command = [sys.executable, "-m", "frogzmq", "lab", "team", *arguments.split(), "--training", "digits"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=800, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(
        "mean gradient was correct and the parameters were identical|machines have identical parameters",
        result.stdout,
    )
    return result.stdout


@pytest.mark.netns
@pytest.mark.soak
@pytest.mark.timeout(900)
class TestFaultInjection:
    def test_five_minutes_of_churn_leak_no_memory_or_processes(self) -> None:
        output = run_fault_test("churn homes --minutes 5")
        member, peer = (
            list(map(int, row.split(","))) for row in re.findall(r"each quarter of the test: (.*) MB", output)
        )
        assert max(member[3] - member[1], peer[3] - peer[1]) < 50, output
        assert "No processes or shared memory were left behind" in output

    def test_survivors_lose_no_step(self) -> None:
        assert "No survivor restarted or lost a step" in run_fault_test("kill --times 4")

    def test_diloco_does_not_wait_for_a_slow_or_failed_member(self) -> None:
        assert (
            len(re.findall(r"(?:slower|killed): .* they wait up to 0\.00 s", run_fault_test("diloco homes")))
            == 2
        )

    def test_one_side_of_a_partition_rolls_back_and_both_sides_log_it(self) -> None:
        output = run_fault_test("split")
        assert "This member diverged from the team and rolled back" in output
        assert re.search(r"\(pid \d+\) diverged from the team and rolled back", output)
