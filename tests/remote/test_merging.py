"""Which machine's results are used, if they differ."""

from __future__ import annotations

import pytest

from frogzmq.remote.launcher.merging import Version, plan_merge


def results(machine, step, is_finished, **more):
    files = {f"run/step-{step:012}.json": machine, f"run/chunks/{'0' * 64}": "chunk", "model.pt": machine}
    return Version(machine, is_finished, files | more)


@pytest.mark.parametrize("is_finished", [False, True], ids=["stopped", "finished"])
def test_the_results_of_a_follower_that_is_behind_do_not_replace_the_others(is_finished):
    versions = [results("home", 40, is_finished, log="more files"), results("lab", 50, is_finished)]
    merge = plan_merge(versions, {}, {})
    written = {choice.path: choice.machine for choice in merge.writes}
    assert written["model.pt"] == written["run/step-000000000050.json"] == "lab"
    assert [(choice.machine, choice.path) for choice in merge.differing] == [("home", "model.pt")]
