"""A Trainer's uploads to the Hub, whose client is mocked."""

from __future__ import annotations

from functools import partial
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.frameworks.tiny_llama import SGD, make_trainer
from support.running.waiting import wait_until
from support.team.loops import Flags
from support.team.members import crash, note

from frogzmq.integrations.names import TEAM_MARKER

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

WEIGHTS = "adapter_model.safetensors"
CHECKPOINTS = {"save_strategy": "steps", "save_steps": 2}


def build(directory, during_upload, is_member=True, **arguments):
    """Return a trainer whose uploads call ``during_upload``, and then note the files that they send."""
    from huggingface_hub import HfApi, constants
    from huggingface_hub.utils import filter_repo_objects
    from transformers import trainer as trainer_module

    from frogzmq.integrations.transformers import prepare_trainer

    constants.HF_HUB_OFFLINE = True
    api = HfApi()

    def send(folder, ignored):
        during_upload()
        names = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
        note(
            {
                name: (folder / name).read_bytes()
                for name in filter_repo_objects(names, ignore_patterns=ignored)
            }
        )

    def upload_folder(*_, folder_path, run_as_future, ignore_patterns=None, **options):
        upload = partial(send, Path(folder_path), ignore_patterns)
        return api.run_as_future(upload) if run_as_future else upload()

    for client in (HfApi, trainer_module):  # older releases import the functions
        client.upload_folder = upload_folder
        client.create_repo = lambda *_, **__: SimpleNamespace(repo_id="lab/model")
    trainer = make_trainer(directory, sft=True, push_to_hub=True, **{"max_steps": 2} | SGD | arguments)
    return prepare_trainer(trainer) if is_member else trainer


def upload_slowly(directory, flags=None):
    """Each of the leader's four uploads lasts until the other member is halfway through a save."""
    numbers = count()

    def during_upload():
        if flags:
            number = next(numbers)
            wait_until(lambda: trainer._team_loop is None, "the end of training")
            flags.set(f"uploading {number}")
            flags.wait(f"saving {number}")

    trainer = build(directory, during_upload, bool(flags), hub_strategy="checkpoint", **CHECKPOINTS)
    trainer.train()
    if not flags or trainer.team.is_leader:
        trainer.save_model()  # as in TRL's scripts
        trainer.push_to_hub()
        return
    for number in range(4):
        flags.wait(f"uploading {number}")
        trainer.save_model()
        for path in (directory / WEIGHTS, directory / "checkpoint-2" / WEIGHTS):
            path.write_bytes(b"half")
        flags.set(f"saving {number}")


def test_slow_uploads_block_no_member_and_send_the_stock_files(members, tmp_path):
    from safetensors.torch import load

    (stock,) = members.start(partial(upload_slowly, tmp_path / "stock"))
    a, b = members.start(*[partial(upload_slowly, tmp_path / "out", Flags(tmp_path))] * 2, others=1)
    members.finish()
    assert [stock.error, a.error, b.error] == [None] * 3
    for sent, expected in zip(a.notes + b.notes, stock.notes, strict=True):
        assert set(sent) - {TEAM_MARKER, "trained_model.json"} == set(expected)
        torch.testing.assert_close(load(sent[WEIGHTS]), load(expected[WEIGHTS]))
    assert not list(tmp_path.glob("out/_upload*"))


def push_at_end(directory, during_upload):
    trainer = build(directory, during_upload)
    trainer.train()
    trainer.push_to_hub()
    return directory


@pytest.mark.table("trainers")
def test_a_survivor_saves_the_model_and_says_that_it_has_not_uploaded_it(members, tmp_path):
    team = members.start(*[partial(push_at_end, tmp_path / name, crash) for name in "ab"])
    members.finish()
    (survivor,) = [member for member in team if member.value]
    assert "This member has not uploaded the model" in survivor.log
    (abandoned,) = tmp_path.glob("*/_upload*")
    assert (survivor.value / WEIGHTS).read_bytes() == (abandoned / "files" / WEIGHTS).read_bytes()
    members.finish(*members.start(partial(push_at_end, abandoned.parent, int)))
    assert not list(tmp_path.glob("*/_upload*"))


def train_without_token(directory):
    """The first upload fails in the background, and the second before it begins."""
    from transformers import TrainerCallback

    def refuse():
        raise PermissionError("401 Unauthorized")

    class Refusal(TrainerCallback):
        def on_push_begin(self, args, state, control, **_):
            if state.global_step == 4:
                refuse()

    trainer = build(directory, refuse, max_steps=4, hub_always_push=True, **CHECKPOINTS)
    trainer.add_callback(Refusal)
    note(trainer.train().global_step)
    trainer.push_to_hub()


@pytest.mark.table("trainers")
def test_only_an_upload_that_the_script_requests_raises(members, tmp_path):
    (member,) = members.start(partial(train_without_token, tmp_path / "out"))
    members.finish()
    assert member.notes == [4]
    assert member.log.count("An upload to the Hub has failed") == 2
    assert member.error == "PermissionError: 401 Unauthorized"


def push_every_checkpoint(directory):
    def during_upload():
        wait_until(lambda: trainer._team_loop is None, "the end of training")

    trainer = build(directory, during_upload, max_steps=12, hub_always_push=True, **CHECKPOINTS)
    trainer.train()


def test_the_number_of_pending_uploads_is_bounded(members, tmp_path):
    (member,) = members.start(partial(push_every_checkpoint, tmp_path / "out"))
    members.finish()
    assert (member.error, len(member.notes)) == (None, 4)
    assert member.log.count("This checkpoint is not uploaded") == 2
