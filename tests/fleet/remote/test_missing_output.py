"""The advice after a job has failed on a missing path in its output."""

import pytest
from support.workers.launches import A, B, status

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.missing_output import explain_missing_output

MISSING = "FileNotFoundError: [Errno 2] No such file or directory: "


def advise(log, *, output="out", ran_alone=False):
    failed = status(JobState.FAILED, elastic=False, output=output, ran_alone=ran_alone)
    return " ".join(explain_missing_output(Job({A: failed, B: failed}), log))


@pytest.mark.parametrize(
    ("output", "log"),
    [
        ("out", f"[1] {MISSING}'./out/model.pt'"),
        ("out", "[0] RuntimeError: Parent directory /s/worker/homes/lab/work/out does not exist."),
        ("out", "[0] OSError: Cannot save file into a non-existent directory: 'out'"),
        ("out", "[1] OSError: Error no file named model.safetensors found in directory out/final."),
        ("out", "[1] ValueError: Can't find a valid checkpoint at out/checkpoint-10"),
        ("models/a.pt", "[0] RuntimeError: Parent directory models does not exist."),
    ],
)
def test_only_ranks_of_a_group_are_also_told_to_synchronize(output, log):
    in_group, alone = advise(log, output=output), advise(log, output=output, ran_alone=True)
    assert "os.makedirs" in alone
    assert "sync" not in alone
    assert in_group.startswith(alone)
    assert "barrier()" in in_group


@pytest.mark.parametrize("log", [f"{MISSING}'outer/a.pt'", "Saved out/a.pt\nRuntimeError: Out of memory."])
def test_other_failures_get_no_advice(log):
    assert not advise(log)
    assert not advise(log, output="")
