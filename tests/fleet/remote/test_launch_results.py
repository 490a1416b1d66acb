"""Merging the machines' output directories into the local one, and the launcher's pins."""

import json
import os
import shutil
import stat

import pytest
import torch
from support.workers.deliveries import ASIDE, Laptop, checkpoint, dated, link, read, write
from support.workers.launches import A, B, C

from frogzmq.base.platform import files as platform_files
from frogzmq.fabric.store.importing import add_path
from frogzmq.fleet.remote.launcher import incoming, records
from frogzmq.fleet.remote.project import OTHER_VERSIONS


@pytest.fixture
def laptop(tmp_path):
    laptop = Laptop(tmp_path)
    with laptop.store:
        yield laptop


def test_the_files_of_two_attempts_never_mix(laptop):
    write(laptop.out, {"shipped": "old"})
    job = laptop.launch()
    first = {"shipped": "1", "model": "1", "checkpoint-9/weights": "1"}
    laptop.deliver(job, {A: first}, attempt=1)
    write(laptop.out, {"notes": "mine"})
    assert laptop.deliver(job, {B: {"shipped": "old", "model": "2"}}, attempt=2)
    [aside] = (laptop.out / OTHER_VERSIONS).glob("job=*")
    assert read(aside) == first
    shutil.rmtree(aside)
    assert read(laptop.out) == {"shipped": "old", "model": "2", "notes": "mine"}
    assert not (laptop.out / "checkpoint-9").exists()


def test_machines_are_merged_and_their_other_versions_stay(laptop):
    job = laptop.launch()
    assert laptop.deliver(
        job, {B: {"model": "b", "same": "x"}}, {A: {"model": "a", "same": "x", "only/a": "1"}}
    )
    assert read(laptop.out) == {"model": "b", "same": "x", "only/a": "1", f"{ASIDE}/a/model": "a"}
    assert "The job did not finish on a, whose versions of model are in" in laptop.messages[-1]
    laptop.deliver(laptop.launch(), {A: {"model": "new", "same": "x"}})
    assert read(laptop.out) == {"model": "new", "same": "x", f"{ASIDE}/a/model": "a"}


def trainer_results(machine, weights="trained", **others):
    """Return what a Trainer writes on one member of a healthy team."""
    targets = ["q_proj", "v_proj"][:: 1 if machine is A else -1]
    files = {
        "adapter_model.safetensors": weights,
        "adapter_config.json": json.dumps({"r": 8, "target_modules": targets}),
        "all_results.json": json.dumps({"eval_loss": 1.5, "eval_runtime": ord(machine.name)}),
        "trainer_state.json": json.dumps({"best_model_checkpoint": f"/home/{machine.name}/checkpoint-10"}),
        "training_args.bin": f"the device of {machine.name}",
        "README.md": f"the versions on {machine.name}",
        "checkpoint-10/_written_by_team": "",
        "checkpoint-10/policy/adapter_model.safetensors": f"rounded by {machine.name}",
    }
    return files | checkpoint(9, 10) | others


def test_a_healthy_team_ends_without_a_warning(laptop):
    laptop.deliver(laptop.launch(), {A: trainer_results(A), B: trainer_results(B)})
    assert laptop.messages == [
        f"Stored the results in {laptop.out}: 10 files new or changed. The weights are identical on a, b."
    ]
    assert (laptop.out / OTHER_VERSIONS / "b" / "training_args.bin").exists()
    laptop.deliver(laptop.launch(), {A: trainer_results(A)})
    assert not (laptop.out / OTHER_VERSIONS).exists()  # such routine copies do not pile up


@pytest.mark.parametrize(
    ("path", "first", "second"),
    [
        ("adapter_model.safetensors", "trained", "diverged"),
        ("adapter_config.json", '{"r": 8}', '{"r": 4}'),
        ("all_results.json", '{"loss": 1.5}', '{"loss": 1.6}'),
        ("labels.json", '["cat", "dog"]', '["dog", "cat"]'),
        ("flags.json", "[1]", "[true]"),
        ("broken.ckpt", "a", "b"),
        ("broken.json", "{", "["),
        ("notes/README.md", "a", "b"),
    ],
)
def test_a_difference_that_matters_gets_a_warning(laptop, path, first, second):
    results = {A: trainer_results(A, **{path: first}), B: trainer_results(B, **{path: second})}
    laptop.deliver(laptop.launch(), results)
    stored, warning = laptop.messages
    assert warning.startswith(f"warning: These files differ between the machines: {path}. The versions of b")
    assert "identical" not in stored


@pytest.mark.parametrize(
    ("key", "other_weight", "warns"),
    [
        ("pytorch-lightning_version", 1.0, False),
        ("pytorch-lightning_version", 1.5, True),
        ("version", 1.0, True),
    ],
    ids=["equal tensors", "other weights", "another program"],
)
def test_lightning_checkpoints_are_compared_by_their_tensors(laptop, key, other_weight, warns):
    def results(machine, weight):
        state = {key: "2.6", "state_dict": {"w": torch.tensor(weight)}, "dirpath": machine.name}
        return {"last.ckpt": lambda path: torch.save(state, path), ".index-0123456789abcdef": machine.name}

    laptop.deliver(laptop.launch(), {A: results(A, 1.0), B: results(B, other_weight)})
    assert len(laptop.messages) == (2 if warns else 1)
    assert ("differ between the machines: last.ckpt. The" in laptop.messages[-1]) == warns
    assert (laptop.out / (ASIDE if warns else OTHER_VERSIONS) / "b" / "last.ckpt").exists()


def test_the_last_checkpoint_is_compared_if_it_is_the_only_saved_model(laptop):
    def checkpoints(machine):
        names = ("_written_by_team", "training_args.bin", "rng_state.pth", "model.safetensors")
        return {
            f"checkpoint-{step}/{name}": machine.name * ("." in name) for step in (9, 10) for name in names
        }

    laptop.deliver(laptop.launch(), {A: checkpoints(A), B: checkpoints(B)})
    assert "differ between the machines: checkpoint-10/model.safetensors. The" in laptop.messages[-1]


def test_weights_are_not_called_identical_if_they_may_have_been_shipped(laptop):
    laptop.deliver(1, {A: {"model.pt": "x", "a": ""}, B: {"model.pt": "x"}})  # launched by another machine
    assert laptop.messages == [f"Stored the results in {laptop.out}: 2 files new or changed."]


@pytest.mark.parametrize(
    "results",
    [
        {A: {"model.pt": "new"}},
        {A: {"model.pt": "new"}, B: {"log": "1"}},
        {A: {"model.pt": "new", "shard-0.pt": "0"}, B: {"model.pt": "new", "shard-1.pt": "1"}},
        {A: {"base.pt": "shipped", "log": "1"}, B: {"base.pt": "shipped"}},
    ],
)
def test_weights_are_called_identical_only_if_several_machines_have_saved_the_same(laptop, results):
    write(laptop.out, {"base.pt": "shipped"})
    laptop.deliver(laptop.launch(), results)
    assert laptop.messages[0].startswith("Stored")
    assert "identical" not in laptop.messages[0]


def test_a_shipped_file_never_hides_another_machines_result(laptop):
    shipped = {"model": dated("old", 1000), "notes": dated("kept", 1000)}
    write(laptop.out, shipped)
    laptop.deliver(laptop.launch(), {A: shipped | {"log1": "", "log2": ""}}, {B: shipped | {"model": "new"}})
    assert read(laptop.out) == {"model": "new", "notes": "kept", "log1": "", "log2": ""}


def test_a_model_that_is_saved_again_with_the_same_bytes_is_a_result(laptop):
    write(laptop.out, {"model": dated("best", 1000)})
    laptop.deliver(laptop.launch(), {A: {"model": dated("best", 2000)}}, {B: {"model": "worse"}})
    assert read(laptop.out) == {"model": "best", f"{ASIDE}/b/model": "worse"}


def test_local_changes_survive(laptop):
    write(laptop.out, {"model": "old", "notes": "old", "temp": "old"})
    job = laptop.launch()
    mine = {"model": "mine", "notes": "mine", "temp": "mine", "new": "mine", "dir/file": "mine"}
    write(laptop.out, mine)
    laptop.deliver(job, {A: {"model": "job", "notes": "old", "new": "job", "dir": "job", "temp/x": "job"}})
    aside = {f"{ASIDE}/a/{name}": "job" for name in ("model", "new", "dir", "temp/x")}
    assert read(laptop.out) == mine | aside
    assert "would replace local changes" in laptop.messages[-1]


def test_only_a_finished_job_deletes_files(laptop):
    write(laptop.out, {"model": "old"})
    laptop.deliver(laptop.launch(), {}, {A: {"log": "1"}})
    assert read(laptop.out) == {"model": "old", "log": "1"}


def test_results_are_not_written_through_a_link(laptop):
    write(laptop.out, {})
    write(laptop.root / "elsewhere", {})
    job = laptop.launch()
    (laptop.out / "link").symlink_to(laptop.root / "elsewhere")
    laptop.deliver(job, {A: {"link/file": "job"}})
    assert read(laptop.root / "elsewhere") == {}
    assert read(laptop.out / ASIDE) == {"a/link/file": "job"}


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_the_newer_job_wins_in_either_order(laptop, order):
    laptop.launch()
    laptop.launch()
    for job in order:
        laptop.deliver(job, {A: {"model": str(job)}})
    displaced = {f"{OTHER_VERSIONS}/job=train.py-111111/model": "1"} if order == (1, 2) else {}
    assert read(laptop.out) == {"model": "2"} | displaced
    assert laptop.delivery.received == ({A: True} if order == (1, 2) else {})
    assert laptop.deliver(1, {A: {"model": "1"}}, directory=laptop.root / "other")
    assert read(laptop.root / "other") == {"model": "1"}


def test_a_checkpoint_comes_from_one_machine(laptop):
    write(laptop.out, checkpoint(1, 2))
    stopped = {A: checkpoint(1, 2) | {"x": "", "y": ""}, B: checkpoint(5, 6), C: checkpoint(2, 3)}
    laptop.deliver(laptop.launch(), {}, stopped)
    assert read(laptop.out) == checkpoint(5, 6) | {"x": "", "y": ""}
    assert "of b (step 6), and not that of c (step 3)" in laptop.messages[-1]
    # After a rollback, the higher steps must not remain, or the next run would resume from them.
    laptop.deliver(laptop.launch(), {A: checkpoint(4)}, {B: checkpoint(8, 9)})
    assert read(laptop.out) == checkpoint(4)


def test_a_checkpoint_that_was_written_locally_is_not_mixed_with_the_jobs(laptop):
    job = laptop.launch()
    write(laptop.out, checkpoint(7))
    laptop.deliver(job, {A: checkpoint(5)})
    assert read(laptop.out / ASIDE / "a") == checkpoint(5)
    shutil.rmtree(laptop.out / OTHER_VERSIONS)
    assert read(laptop.out) == checkpoint(7)


def test_another_directory_gets_the_unchanged_files_too(laptop):
    write(laptop.out, checkpoint(1) | {"config": "x"})
    files = read(laptop.out) | {"model": "new"}
    laptop.deliver(laptop.launch(), {A: files}, directory=laptop.root / "other")
    assert read(laptop.root / "other") == files


def test_results_of_an_offline_machine_are_added_later(laptop):
    job = laptop.launch()
    outputs = {A: {"model": "final"}}, {B: {"model": "early"}}
    laptop.offline = [A]
    assert not laptop.deliver(job, *outputs)
    assert (read(laptop.out), laptop.delivery.received) == ({"model": "early"}, {B: True})
    laptop.offline = []
    assert laptop.deliver(job, *outputs)
    assert read(laptop.out) == {"model": "final", f"{ASIDE}/b/model": "early"}
    assert laptop.deliver(job, *outputs)
    assert "already stored" in laptop.messages[-1]


def test_results_are_stored_again_only_if_all_of_them_are_gone(laptop):
    job, outputs = laptop.launch(), {A: {"model": "1", "log": "1"}}
    laptop.deliver(job, outputs)
    (laptop.out / "log").unlink()
    assert laptop.deliver(job, outputs)
    assert read(laptop.out) == {"model": "1"}
    shutil.rmtree(laptop.out)
    assert laptop.deliver(job, outputs)
    assert read(laptop.out) == outputs[A]


def test_unfetched_results_that_are_not_stored_are_a_failure(laptop):
    older, newer = laptop.launch(), laptop.launch()
    laptop.deliver(newer, {A: {"model": "2"}})
    assert not laptop.deliver(older, {A: {"model": "1"}})


def test_a_conflicting_version_outlives_the_next_results(laptop):
    job = laptop.launch()
    write(laptop.out, {"model": "smoke test"})
    laptop.deliver(job, {A: {"model": "long run"}})
    laptop.deliver(laptop.launch(), {A: {"model": "last"}})
    assert read(laptop.out) == {"model": "last", f"{ASIDE}/a/model": "long run"}


def test_pins_are_bounded_and_leave_the_users_pins_alone(laptop, monkeypatch):
    monkeypatch.setattr(records, "MAX_PINNED_LAUNCHES", 2)
    digests = []
    for number in range(5):
        write(laptop.out, {"file": str(number)})
        digests.append(add_path(laptop.store, laptop.out, copy=True, pin=number == 4).digest)
    common, users = digests[3:]

    def pinned():
        return {entry.digest for entry in laptop.store.entries() if entry.pinned}

    for number in range(3):
        laptop.records.pin(laptop.store, str(number), [digests[number], common, users])
    assert pinned() == set(digests[1:])
    laptop.records.unpin(laptop.store, "2")
    assert pinned() == {digests[1], common, users}
    laptop.records.unpin(laptop.store, "1")
    assert pinned() == {users}


def test_fetching_again_without_a_machine_keeps_its_results(laptop):
    job = laptop.launch()
    final, early = checkpoint(9) | {"model": "final"}, checkpoint(2) | {"model": "early", "log": "b"}
    assert laptop.deliver(job, {A: final})
    laptop.offline = [A]  # and its results have been evicted from the local store
    assert not laptop.deliver(job, {}, {B: early})
    assert read(laptop.out) == final
    laptop.offline = []
    assert laptop.deliver(job, {}, {B: early})
    assert read(laptop.out) == final | {"log": "b", f"{ASIDE}/b/model": "early"}


def test_times_private_modes_and_empty_directories_arrive(laptop):
    write(laptop.out, {"same": dated("x", 100), "old": dated("y", 100)})
    files = {"same": dated("x", 300), "old": dated("y", 100), "b/key": dated("k", 200, 0o600)}
    laptop.deliver(
        laptop.launch(), {A: files | {"b": dated(None, 250, 0o700), "empty": dated(None, 50, 0o755)}}
    )
    infos = {path.relative_to(laptop.out).as_posix(): path.stat() for path in laptop.out.rglob("*")}
    times = {"same": 300, "old": 100, "b/key": 200, "b": 250, "empty": 50}
    assert {name: info.st_mtime for name, info in infos.items()} == times
    assert [stat.S_IMODE(infos[name].st_mode) for name in ("b", "b/key")] == [0o700, 0o600]


def test_a_file_that_is_written_again_gets_its_new_mode(laptop):
    write(laptop.out, {"key": dated("x", 100)})
    laptop.deliver(laptop.launch(), {A: {"key": dated("x", 200, 0o600)}})
    assert stat.S_IMODE((laptop.out / "key").stat().st_mode) == 0o600


def test_empty_directories_follow_a_finished_job(laptop):
    shipped = dated(None, 0, 0o755)  # before the launch
    write(laptop.out, dict.fromkeys(["old/offload", "old", "idle", ".git/refs"], shipped) | {"logs/a": ""})
    laptop.deliver(laptop.launch(), {}, {A: {"logs/a": ""}})
    assert (laptop.out / "old/offload").is_dir()
    job = laptop.launch()
    (laptop.out / "mine").mkdir()
    laptop.deliver(job, {A: {"idle": shipped, "logs": dated(None, 0, 0o700)}})
    paths = {path.relative_to(laptop.out).as_posix() for path in laptop.out.rglob("*")}
    assert paths == {"idle", "logs", "mine", ".git", ".git/refs"}
    assert stat.S_IMODE((laptop.out / "logs").stat().st_mode) == 0o700


def test_a_link_follows_the_latest_run_and_replaces_a_copy(laptop):
    write(laptop.out, {"run1/model": "1", "latest/model": "1"})  # older releases followed links
    laptop.deliver(laptop.launch(), {A: {"run1/model": "1", "run2/model": "2", "latest": link("run2")}})
    assert os.readlink(laptop.out / "latest") == "run2"
    laptop.deliver(laptop.launch(), {A: {"run2/model": "2", "run3/model": "3", "latest": link("run3")}})
    assert os.readlink(laptop.out / "latest") == "run3"
    assert read(laptop.out) == {"run2/model": "2", "run3/model": "3"}
    laptop.deliver(laptop.launch(), {A: {"run3/model": "3", "latest/model": "4"}})
    assert read(laptop.out) == {"run3/model": "3", "latest/model": "4"}


def test_a_link_does_not_lead_outside_through_one_of_the_users(laptop):
    job = laptop.launch()
    write(laptop.out, {"big": link(laptop.root)})
    laptop.deliver(job, {A: {"latest": link("big/store")}})
    assert not os.path.lexists(laptop.out / "latest")


def test_a_name_that_this_system_refuses_costs_only_that_file(laptop, monkeypatch):
    monkeypatch.setattr(platform_files, "is_reserved_name", lambda name: ":" in name)
    assert laptop.deliver(laptop.launch(), {A: {"a": "1", "bb:c/log": "2", "d": "3"}})
    assert (read(laptop.out), laptop.delivery.received) == ({"a": "1", "d": "3"}, {A: False})
    assert "remain on a: 'bb:c' (this system does not allow its name)" in laptop.messages[0]


def test_read_only_results_are_replaced_deleted_and_set_aside(laptop):
    for number in (1, 2):
        files = {name: dated(f"{name} {number}", 1e9 + number, 0o444) for name in ("model", f"log{number}")}
        other = {"model": dated(f"other {number}", 1e9, 0o444)}
        assert laptop.deliver(laptop.launch(), {A: files}, {B: other})
    aside = {f"{OTHER_VERSIONS}/job=train.py-{str(n) * 6}/b/model": f"other {n}" for n in (1, 2)}
    assert read(laptop.out) == {"model": "model 2", "log2": "log2 2"} | aside
    assert stat.S_IMODE((laptop.out / "model").stat().st_mode) == 0o444


def test_results_that_are_too_deep_for_windows_stay_on_the_worker(laptop):
    job, results = laptop.launch(), {A: checkpoint(1)}
    assert not laptop.deliver(job, results, directory=laptop.out / ("d" * 100))
    assert "LongPathsEnabled" in laptop.messages[-1]
    assert not laptop.delivery.received
    assert laptop.deliver(job, results, directory=laptop.out / ("d" * 80))


def test_results_that_are_here_already_are_not_written_again(laptop, monkeypatch):
    files = {"a/same": dated("same", 100), "same-time": dated("old", 100)}
    laptop.deliver(laptop.launch(), {A: files})
    created = []
    write_files = incoming._write
    monkeypatch.setattr(incoming, "_write", lambda *args: created.extend(args[2]) or write_files(*args))
    laptop.deliver(laptop.launch(), {A: files | {"same-time": dated("new", 100)}})
    assert [entry.path for entry, _ in created] == ["a", "same-time"]
    assert read(laptop.out) == {"a/same": "same", "same-time": "new"}


def test_an_untouched_output_is_not_even_downloaded(laptop):
    files = {"model": dated("old", 100)}
    snapshot = "".join(laptop.snapshot(files))
    laptop.offline = [A]
    for number in (1, 2):
        write(laptop.out, files)
        laptop.records.save_launch(str(number) * 32, laptop.root, "out", files, snapshot)
    assert laptop.deliver(1, {A: files})
    assert laptop.delivery.received == {A: True}
    (laptop.out / "model").unlink()
    laptop.offline = []
    laptop.deliver(2, {A: files})
    assert read(laptop.out) == {"model": "old"}


def test_a_version_that_is_only_here_can_be_set_aside(laptop):
    job, early = laptop.launch(), {"model": dated("early", 100)}
    laptop.deliver(job, {}, {B: early})
    laptop.deliver(job, {A: {"model": "final"}}, {B: early})
    assert read(laptop.out) == {"model": "final", f"{ASIDE}/b/model": "early"}


def test_the_output_may_be_a_file(laptop):
    laptop.out = laptop.root / "model.pt"
    (laptop.root / "empty").mkdir()
    os.utime(laptop.root / "empty", (0, 0))
    for text in ("first", "second"):
        assert laptop.deliver(laptop.launch(), {A: text}, is_file=True)
        assert read(laptop.root) == {"model.pt": text}
    assert (laptop.root / "empty").is_dir()
    job = laptop.launch()
    laptop.out.write_text("mine")
    assert not laptop.records.was_deleted(str(job) * 32, "")
    laptop.deliver(job, {A: "third"}, is_file=True)
    laptop.deliver(job, {A: "third"}, directory=laptop.root / "new" / "copy.pt", is_file=True)
    aside = f"{OTHER_VERSIONS}/job=train.py-333333/a/model.pt"
    assert read(laptop.root) == {"model.pt": "mine", "new/copy.pt": "third", aside: "third"}


def test_an_output_file_opens_no_other_path_to_the_worker(laptop):
    laptop.out = laptop.root / "model.pt"
    assert not laptop.deliver(laptop.launch(), {A: {"sitecustomize.py": ""}}, is_file=True)
    assert read(laptop.root) == {}


def test_a_running_jobs_files_are_updated_and_the_final_ones_replace_them(laptop):
    shipped = {"config": dated("old", 100), "gone": dated("old", 100)}
    write(laptop.out, shipped)
    job = laptop.launch()
    laptop.deliver(job, {A: {"config": "changed", "log": "1", "step-1/model": "1"}}, unfinished=[])
    laptop.deliver(job, {A: {"config": "changed", "log": "12", "step-2/model": "2"}}, unfinished=["log"])
    assert "partial, because the job is writing them: log." in laptop.messages[-1]
    assert not laptop.delivery.received
    steps = {"step-1/model": "1", "step-2/model": "2"}
    assert read(laptop.out) == {"config": "changed", "gone": "old", "log": "12"} | steps
    laptop.deliver(job, {A: {"config": shipped["config"], "log": "123", "step-2/model": "2"}})
    assert read(laptop.out) == {"config": "old", "log": "123", "step-2/model": "2"}
    assert laptop.delivery.received == {A: True}


def test_a_partial_checkpoint_does_not_replace_a_whole_one(laptop):
    write(laptop.out, {"last/model": "step 1", "last/optimizer": "step 1", "best": "step 1"})
    updated = {"best": "step 2", "train.log": "st"}
    files = {"last/model": "step 2", "last/optimizer": "st"} | updated
    laptop.deliver(laptop.launch(), {A: files}, unfinished=["last/optimizer", "train.log"])
    assert read(laptop.out) == {"last/model": "step 1", "last/optimizer": "step 1"} | updated
    assert "last/model, last/optimizer were therefore not replaced" in laptop.messages[-1]
