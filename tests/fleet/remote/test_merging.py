"""Which machine's results are used, if they differ."""

from __future__ import annotations

import pytest

from frogzmq.fleet.remote.launcher.merging import LocalFile, Version, plan_merge


def checkpoint(step, label, directory="run"):
    return {f"{directory}/step-{step:012}.json": label, f"{directory}/chunks/{'0' * 64}": "chunk"}


def results(machine, step=50, is_finished=True, files=(), **facts):
    files = checkpoint(step, machine) | {"model.pt": machine} | dict(files)
    return Version(machine, is_finished, files, progress=(1, step), **facts)


def delivered(files):
    return {path: LocalFile(digest, is_replaceable=True) for path, digest in files.items()}


def after_merge(versions, base=(), local=None):
    """Return the digests in the local directory, which has the ``base`` unless ``local`` is given."""
    files = dict(base if local is None else local)
    merge = plan_merge(versions, dict(base), delivered(files))
    files |= {choice.path: choice.digest for choice in merge.writes}
    return {path: digest for path, digest in files.items() if path not in merge.deletions}


@pytest.mark.parametrize("is_finished", [False, True], ids=["stopped", "finished"])
def test_the_results_of_a_follower_that_is_behind_do_not_replace_the_others(is_finished):
    versions = [results("home", 40, is_finished, {"log": "more files"}), results("lab", 50, is_finished)]
    merge = plan_merge(versions, {}, {})
    written = {choice.path: choice.machine for choice in merge.writes}
    assert written["model.pt"] == written["run/step-000000000050.json"] == "lab"
    assert [(choice.machine, choice.path) for choice in merge.differing] == [("home", "model.pt")]


@pytest.mark.parametrize(
    ("worse", "better", "fetched"),
    [
        (results("a", 60, is_finished=False, score=1.0), results("b"), "a"),
        (results("a", 40, score=1.0, is_leader=True), results("b"), "a"),
        (results("a", score=-2.0, is_leader=True), results("b", score=-1.0), "a"),
        (results("a", is_leader=True), results("b", score=-1.0), "a"),
        (results("a", is_leader=True), results("b"), "b"),
        (results("a", files={"log": "more files"}), results("b", is_leader=True), None),
    ],
    ids=["exit", "steps", "score", "any score", "fetched", "leader"],
)
def test_each_criterion_comes_before_all_later_ones(worse, better, fetched):
    local = {"a": worse.files, "b": better.files, None: {}}[fetched]
    for versions in ([worse, better], [better, worse]):
        files = after_merge(versions, local=local)
        assert {files[path] for path in files if "step-" in path or path == "model.pt"} == {"b"}


def test_a_marker_stays_with_its_checkpoint():
    stopped = results("a", 40, is_finished=False, files={"run/stop-50.lifted": "", "run/command": "other"})
    assert after_merge([stopped, results("b")]) == results("b").files


def test_a_checkpoint_that_a_new_run_has_set_aside_does_not_stay_in_place():
    base, aside = checkpoint(50, "earlier"), checkpoint(50, "earlier", "run.previous")
    assert after_merge([Version("crashed", False, aside), Version("idle", False, base)], base) == aside


def test_a_failed_job_does_not_delete_the_only_checkpoint():
    base = checkpoint(50, "earlier")
    assert after_merge([Version("crashed", False, {})], base) == base


def test_the_checkpoint_of_a_leader_that_could_not_save_the_model_is_used():
    """Only that one records that the program has not ended well."""
    files = after_merge([results("a"), results("leader", is_finished=False, is_leader=True)])
    assert (files["model.pt"], files["run/step-000000000050.json"]) == ("a", "leader")
