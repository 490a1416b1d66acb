"""Which of the changes after the last synchronization are delivered, if a job has lost a machine."""

import io
import json
import zipfile

import pytest

from frogzmq.fleet.remote.launcher.checkpoint_formats import find_incomplete
from frogzmq.fleet.remote.launcher.merging import Version
from frogzmq.fleet.remote.launcher.salvage import salvage


def content(path, label):
    """Return a file in the format of its name. If the label is "cut", it lacks its end."""
    data = json.dumps(label).encode()
    if path.endswith(".safetensors"):
        header = json.dumps({"__metadata__": {}, "weight": {"data_offsets": [0, len(data)]}}).encode()
        data = len(header).to_bytes(8, "little") + header + data
    elif path.endswith((".pt", ".bin", ".ckpt")):
        with zipfile.ZipFile(stream := io.BytesIO(), "w") as archive:
            archive.writestr("data.pkl", data)
        data = stream.getvalue()
    return data[:-2] if label == "cut" else data


@pytest.fixture
def stage(tmp_path):
    def stage(path, label):
        file = tmp_path / f"{path}-{label}".replace("/", "_")
        file.write_bytes(content(path, label))
        return file

    return stage


def named(names, label="1", directory=""):
    return {f"{directory}{name}": label for name in names.split()}


TRAINER = "model.safetensors training_args.bin optimizer.pt rng_state_0.pth trainer_state.json"
ACCELERATE = "model.safetensors optimizer.bin random_states_0.pkl"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (named("a.pt b.safetensors c.bin notes.txt"), ""),
        (named("a.pt b.safetensors c.bin notes.txt", "cut"), "a.pt b.safetensors c.bin"),
        (named(TRAINER, directory="checkpoint-4/") | named("model.safetensors training_args.bin"), ""),
        (named("training_args.bin optimizer.pt", directory="checkpoint-4/"), "checkpoint-4"),
        (named(TRAINER, directory="checkpoint-4/") | named("checkpoint-8/config.json"), "checkpoint-8"),
        (named("checkpoint-4/model.safetensors"), ""),
        (named("seed1/trainer_state.json seed2/config.json"), ""),
        (named(ACCELERATE, directory="state/"), ""),
        (named("state/random_states_1.pkl"), "state"),
        (named("step/__0_0.distcp"), "step"),
        (named("d/__0_0.distcp") | {"d/.metadata": "__0_0.distcp"}, ""),
        (named("d/__0_0.distcp") | {"d/.metadata": "__0_0.distcp __1_0.distcp"}, "d"),
    ],
)
def test_incomplete_checkpoints_are_found(stage, files, expected):
    assert find_incomplete(files, lambda path: stage(path, files[path])) == set(expected.split())


STEP_4, STEP_8 = (named(TRAINER, step, f"checkpoint-{step}/") for step in "48")
SAVED_0, SAVED_1 = (named(ACCELERATE, number, f"checkpoints/checkpoint_{number}/") for number in "01")
RANKS = named("rank0.pt rank1.pt meta.pt", "4")
# The snapshot, the files of each reachable machine, and what is delivered.
CASES = {
    "overwritten": (named("a.pt best.pt"), [{"a.pt": "2", "best.pt": "1"}], {"a.pt": "2", "best.pt": "1"}),
    "cut": (named("a.pt"), [{"a.pt": "cut", "train.log": "2"}], named("a.pt") | {"train.log": "2"}),
    "pair": (named("model.pt adam.pt"), [{"model.pt": "2", "adam.pt": "cut"}], named("model.pt adam.pt")),
    "series": ({}, [named("m-4.pt o-4.pt m-8.pt") | {"o-8.pt": "cut"}], named("m-4.pt o-4.pt")),
    "last": ({}, [{"epoch=3.ckpt": "1", "last.ckpt": "cut"}], named("epoch=3.ckpt")),
    "rotated": (STEP_4, [STEP_8], STEP_8),
    "rotated early": (
        STEP_4,
        [STEP_8 | {"checkpoint-8/optimizer.pt": "cut"} | named("best.pt")],
        STEP_4 | named("best.pt"),
    ),
    "deleted first": (SAVED_0, [{}], SAVED_0),
    "barrier in a save": (STEP_4 | {"checkpoint-8/model.safetensors": "8"}, [], STEP_4),
    "leftover": (named("checkpoints/checkpoint_0/random_states_1.pkl"), [SAVED_1], SAVED_1),
    "ranks": (RANKS, [RANKS | named("rank0.pt meta.pt", "8")], RANKS),
    "new ranks": ({}, [named("step-8/rank0.pt step-8/meta.pt x_rank0.json")], named("x_rank0.json")),
    "adapter": ({}, [named("lora-rank8/model.pt")], named("lora-rank8/model.pt")),
    "numbers": (named("0.pt 1.pt"), [{"0.pt": "2", "1.pt": "1"}], named("0.pt 1.pt")),
    "two writers": ({}, [named("d/left.pt"), named("d/right.pt")], {}),
}


def run(stage, snapshot, machines, *, is_missing):
    versions = [Version(str(n), False, files, synchronized=snapshot) for n, files in enumerate(machines)]
    staged = {item: stage(*item) for files in (snapshot, *machines) for item in files.items()}
    return salvage(snapshot, versions, {}, staged, is_missing=is_missing)


@pytest.mark.parametrize("case", CASES)
def test_the_newest_whole_checkpoint_is_chosen(stage, case):
    snapshot, machines, expected = CASES[case]
    assert run(stage, snapshot, machines, is_missing=True) == expected


def test_shards_that_name_their_step_are_used_if_every_machine_has_written_them(stage):
    machines = [named("4/rank0.pt 8/rank0.pt rank0.pt"), named("4/rank1.pt rank1.pt")]
    assert run(stage, {}, machines, is_missing=False) == named("4/rank0.pt 4/rank1.pt")
