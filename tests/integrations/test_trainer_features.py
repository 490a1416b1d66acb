"""What ``prepare_trainer`` keeps of a script besides its gradients: checkpoints, other state and logs."""

from __future__ import annotations

import inspect
import json
import shutil
import sys
from copy import deepcopy
from functools import partial, wraps
from importlib.metadata import version
from importlib.util import find_spec
from textwrap import dedent

import pytest
import torch
from packaging.version import Version
from support.frameworks.tiny_llama import (
    SGD,
    assert_same_history,
    make_samples,
    make_tokenizer,
    make_trainer,
    outcome,
)
from support.frameworks.trainers import causal_lm, modernbert_decoder
from support.team.members import crash, note, wait_for_members

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]


def run(build, directory, is_member=True, resume=None, waits=None, dies_at=None, **options):
    """Train what ``build`` returns. ``waits`` maps a step to the number of members to wait for before it."""
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step in (waits or {}):
                note("waiting")
                wait_for_members(trainer.team, waits[state.global_step])
            if dies_at is not None and state.global_step >= dies_at:
                crash()

        def on_step_end(self, args, state, control, **_):
            if is_member:
                team = trainer.team
                note({"step": team.step, "size": team.size, "own": team.indices, "all": team.global_indices})

    trainer = build(directory)
    if is_member:
        prepare_trainer(trainer, **options)
    trainer.add_callback(Observer)
    trainer.train(resume_from_checkpoint=resume)
    return outcome(trainer)


def finished(members, *started):
    members.finish()
    assert [each.error for each in started] == [None] * len(started)
    return [each.value for each in started]


def stock(members, build, directory, **options):
    return finished(members, *members.start(partial(run, build, directory / "stock", False, **options)))[0]


def start(members, build, directory, names="ab", **options):
    return members.start(*[partial(run, build, directory / name, **options) for name in names])


def steps_of(member):
    return [each for each in member.notes if each != "waiting"]


def assert_same_run(results, expected, ignored=()):
    for result in results:
        assert (result["weights"] - expected["weights"]).abs().max() < 1e-5
        assert_same_history(result["history"], expected["history"], ignored)


def compare(members, build, directory, ignored=()):
    """Check that two members train and log what the stock trainer does."""
    team = start(members, build, directory)
    assert_same_run(finished(members, *team), stock(members, build, directory), ignored)
    assert all(any(step["own"] for step in steps_of(each)) for each in team)
    return team


# ------------------------------------------------------------------------------------------ whole batches
def with_dropout(directory):
    trainer = make_trainer(directory, max_steps=8, **SGD)
    trainer.model.model.layers[0].self_attn.attention_dropout = 0.1
    return trainer


def test_dropout_gives_the_same_weights_on_one_member_and_on_three(members, tmp_path):
    (alone,) = finished(members, *start(members, with_dropout, tmp_path, "a", whole_batches=True))
    team = start(members, with_dropout, tmp_path, "bcd", whole_batches=True)
    assert_same_run(finished(members, *team), alone)
    assert all(steps_of(each)[0]["own"] for each in team)
    without = stock(members, partial(make_trainer, max_steps=8, **SGD), tmp_path)
    assert (without["weights"] - alone["weights"]).abs().max() > 1e-3


def with_token_budget(directory):
    trainer = make_trainer(directory, max_steps=-1, num_train_epochs=2, logging_steps=1, **SGD)
    batches, tokens = [[]], 0
    for index, sample in enumerate(trainer.train_dataset):
        tokens += len(sample["input_ids"])
        if tokens > 40:
            batches.append([])
            tokens = len(sample["input_ids"])
        batches[-1].append(index)
    loader = torch.utils.data.DataLoader(
        trainer.train_dataset, batch_sampler=batches, collate_fn=trainer.data_collator
    )
    trainer.get_train_dataloader = lambda: loader
    return trainer


def test_a_batch_sampler_with_a_token_budget_works(members, tmp_path):
    compare(members, with_token_budget, tmp_path)


def with_assigned_method(name, style, directory):
    """A library has replaced a method of ``Trainer`` itself, which still names Transformers as its module."""
    from transformers import Trainer

    original = getattr(Trainer, name)

    @wraps(original)
    def wrapper(*args, **kwargs):
        result = original(*args, **kwargs)
        return result.square() if isinstance(result, torch.Tensor) else result  # a loss that is not a mean

    if style == "wraps":
        setattr(Trainer, name, wrapper)
    elif style == "decorated":
        setattr(Trainer, name, torch.enable_grad()(wrapper))
    else:
        compiled = {}
        exec(dedent(inspect.getsource(original)), vars(sys.modules[Trainer.__module__]), compiled)
        setattr(Trainer, name, compiled[name])
    torch.manual_seed(0)
    sizes = {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 3, "max_steps": 2}
    trainer = causal_lm({"output_dir": str(directory), "use_cpu": True, "logging_steps": 1} | sizes | SGD)
    trainer.eval_dataset = trainer.train_dataset
    return trainer


@pytest.mark.table("trainers", in_ci=["compute_loss-wraps"])
@pytest.mark.parametrize(
    ("name", "style"),
    [
        ("compute_loss", "wraps"),
        ("training_step", "exec"),
        ("get_batch_samples", "decorated"),
        ("_inner_training_loop", "exec"),
    ],
)
def test_a_method_assigned_to_the_trainer_class_selects_whole_batches(members, tmp_path, name, style):
    build = partial(with_assigned_method, name, style)
    team = start(members, build, tmp_path)
    assert_same_run(finished(members, *team), stock(members, build, tmp_path))
    assert sorted(len(steps_of(member)[0]["own"]) for member in team) == [3, 6]


@pytest.mark.table("trainers")
def test_idle_members_are_explained_and_another_batch_size_is_refused(members, tmp_path):
    large = partial(
        make_trainer, max_steps=8, per_device_train_batch_size=12, gradient_accumulation_steps=1, **SGD
    )
    a, b = start(members, large, tmp_path, waits={4: 3})
    members.collect_until(lambda: "waiting" in a.notes or a.has_exited)
    assert a.log.count("Batches are not split because the script has its own data collator") == 1
    assert "raise gradient_accumulation_steps" in a.log
    assert "pass whole_batches=False to prepare_trainer()" in a.log
    (small,) = start(members, partial(make_trainer, max_steps=8, **SGD), tmp_path, "c")
    members.collect_until(lambda: small.has_exited)
    (third,) = start(members, large, tmp_path, "d")
    assert_same_run(finished(members, a, b, third), stock(members, large, tmp_path), ["total_flos"])
    assert "whole_batches is True, with 4 samples per micro-batch here" in small.error


# ------------------------------------------------------------------------------------------------ state
def with_moving_reference(directory):
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    texts = [" ".join(f"w{token:02}" for token in row["input_ids"]) for row in make_samples(72, 0)]
    columns = {"prompt": [text + " " for text in texts[:24]], "chosen": texts[24:48], "rejected": texts[48:]}
    data = Dataset.from_dict(columns)
    model = make_trainer(directory).model
    arguments = {"use_cpu": True, "bf16": False, "max_steps": 10, "logging_steps": 1, "save_strategy": "no"}
    config = DPOConfig(str(directory), sync_ref_model=True, ref_model_sync_steps=2, **arguments, **SGD)
    return DPOTrainer(
        model,
        deepcopy(model),
        config,
        train_dataset=data,
        eval_dataset=data,
        processing_class=make_tokenizer(),
    )


def with_moving_teacher(directory):
    """A subclass has a module that a callback changes, and one that stays as it is."""
    from transformers import Trainer, TrainerCallback

    class Distilling(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            output = model(**inputs)
            loss = output.loss + (output.logits - self.teacher(**inputs).logits.detach()).square().mean()
            return (loss, output) if return_outputs else loss

    class Average(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            for average, parameter in zip(trainer.teacher.parameters(), model.parameters(), strict=True):
                average.data.lerp_(parameter.data, 0.3)
            if hasattr(trainer, "team"):
                assert "trainer.judge" not in trainer._team_progress.state_dict()["modules"]

    trainer = make_trainer(directory, kind=Distilling, extras={"callbacks": [Average]}, max_steps=10, **SGD)
    trainer.teacher, trainer.judge = deepcopy(trainer.model), deepcopy(trainer.model)
    return trainer


@pytest.mark.table("trainers")
@pytest.mark.parametrize("build", [with_moving_reference, with_moving_teacher])
def test_a_joining_member_gets_a_module_that_follows_the_model(members, tmp_path, build):
    (first,) = start(members, build, tmp_path, "a", waits={5: 2})
    members.collect_until(lambda: "waiting" in first.notes or first.has_exited)
    (late,) = start(members, build, tmp_path, "b")
    assert_same_run(finished(members, first, late), stock(members, build, tmp_path), ["total_flos"])
    assert steps_of(late)[0]["step"] >= 5
    assert any(step["own"] for step in steps_of(late))
    assert "changes while batches are computed" not in first.log


def with_teacher_update_per_batch(directory):
    trainer = make_trainer(directory, max_steps=3, **SGD)
    trainer.teacher = torch.nn.Linear(1, 1)

    def update(*_):
        trainer.teacher.weight.data.add_(1)

    trainer.model.register_forward_pre_hook(update)
    return trainer


def test_a_module_that_changes_with_each_batch_is_refused_on_a_lone_member(members, tmp_path):
    (member,) = start(members, with_teacher_update_per_batch, tmp_path, "a")
    members.finish()
    assert "trainer.teacher changes while batches are computed" in member.error


def with_normalizing_teacher(directory):
    trainer = make_trainer(directory, max_steps=3, **SGD)
    trainer.teacher = torch.nn.BatchNorm1d(1)
    trainer.teacher.register_buffer("cache", torch.zeros(1), persistent=False)

    def run_teacher(*_):
        trainer.teacher.cache += trainer.teacher(torch.randn(4, 1)).detach().max()

    trainer.model.register_forward_pre_hook(run_teacher)
    return trainer


def test_the_statistics_and_caches_of_a_teacher_may_change(members, tmp_path):
    finished(members, *start(members, with_normalizing_teacher, tmp_path))


def with_unfreezing(directory):
    from transformers import TrainerCallback

    class Unfreezing(TrainerCallback):
        def on_step_begin(self, args, state, control, model, **_):
            note({"began": state.global_step})
            model.lm_head.requires_grad_(state.global_step % 2 == 0)

    arguments = {"gradient_accumulation_steps": 1, "max_steps": 6}
    return make_trainer(directory, extras={"callbacks": [Unfreezing]}, **arguments, **SGD)


def test_an_idle_member_runs_each_callback_once_and_in_time(members, tmp_path):
    team = start(members, with_unfreezing, tmp_path)
    assert_same_run(finished(members, *team), stock(members, with_unfreezing, tmp_path))
    for member in team:
        assert [each["began"] for each in member.notes if "began" in each] == list(range(6))
    assert sum(not each.get("own", True) for member in team for each in member.notes) == 6


def with_freezing_step(directory):
    from transformers import Trainer

    class Freezing(Trainer):
        def training_step(self, model, *args):
            model.lm_head.requires_grad_(self.state.global_step < 4)
            return super().training_step(model, *args)

    return make_trainer(directory, kind=Freezing, gradient_accumulation_steps=1, max_steps=7, **SGD)


@pytest.mark.table("trainers")
def test_an_idle_member_follows_a_training_step_that_freezes_a_layer(members, tmp_path):
    team = start(members, with_freezing_step, tmp_path)
    assert_same_run(finished(members, *team), stock(members, with_freezing_step, tmp_path))
    assert [step["size"] for step in steps_of(team[0])] == [2] * 7


def test_a_stock_checkpoint_continues_on_a_team(members, tmp_path):
    arguments = {"optim": "adamw_torch", "learning_rate": 3e-3, "save_strategy": "steps", "save_steps": 4}
    build = partial(make_trainer, max_steps=14, logging_steps=2, **arguments)
    expected = stock(members, build, tmp_path)
    shutil.copytree(tmp_path / "stock/checkpoint-8", tmp_path / "a/checkpoint-8")
    team = members.start(
        partial(run, build, tmp_path / "a", resume=True, waits={10: 3}),
        partial(run, build, tmp_path / "b", resume=str(tmp_path / "stock/checkpoint-8")),
        partial(run, build, tmp_path / "without", resume=True),
    )
    assert_same_run(finished(members, *team), expected, ["train_loss"])
    assert [(steps_of(each)[0]["step"], steps_of(each)[-1]["size"]) for each in team[:2]] == [(8, 3)] * 2

    assert "initial weights" not in team[2].log

    # An older checkpoint, which a team has written, replaces the team's own.
    (again,) = start(members, build, tmp_path, "a", resume=str(tmp_path / "a/checkpoint-12"))
    assert_same_run(finished(members, again), expected, ["train_loss"])
    assert [step["step"] for step in steps_of(again)] == [12, 13]

    # A stock Trainer has left a later checkpoint, which must not replace the team's run.
    shutil.copytree(tmp_path / "stock/checkpoint-8", tmp_path / "a/checkpoint-99")
    (last,) = start(members, partial(build, ignore_data_skip=True), tmp_path, "a", resume=True)
    finished(members, last)
    assert "Loaded the checkpoint for step 14" in last.log
    assert "Resuming the team's run from step 14, and not from" in last.log
    assert "ignore_data_skip has no effect" in last.log


@pytest.mark.table("trainers")
def test_a_late_member_with_the_same_stock_checkpoint_only_catches_up(members, tmp_path):
    build = partial(make_trainer, max_steps=10, save_strategy="steps", save_steps=4, **SGD)
    expected = stock(members, build, tmp_path)
    resume = str(tmp_path / "stock/checkpoint-4")
    (first,) = start(members, build, tmp_path, "a", resume=resume, waits={7: 2})
    members.collect_until(lambda: "waiting" in first.notes or first.has_exited)
    (late,) = start(members, build, tmp_path, "b", resume=resume)
    assert_same_run(finished(members, first, late), expected, ["train_loss", "loss", "total_flos"])
    assert "rolled back" not in first.log + late.log


# ------------------------------------------------------------------------------------------------- logs
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_samples(30, 0))


def with_stream(directory):
    trainer = make_trainer(directory, max_steps=7, logging_steps=1, dataloader_drop_last=True, **SGD)
    trainer.train_dataset = Stream()
    return trainer


@pytest.mark.table("trainers")
def test_a_stream_has_the_stock_epochs_and_drops_its_last_batch(members, tmp_path):
    if Version(version("transformers")) < Version("5.27"):
        pytest.skip("Older releases take no step after the last batches of a stream.")
    compare(members, with_stream, tmp_path)


def with_unlabeled_samples(directory):
    """Only one sample in each batch has labels."""
    from datasets import Dataset

    arguments = {
        "gradient_accumulation_steps": 1,
        "train_sampling_strategy": "sequential",
        "logging_steps": 1,
    }
    trainer = make_trainer(directory, sft=True, max_steps=6, **arguments, **SGD)
    rows = [row["input_ids"] for row in make_samples(24, 0)]
    labels = [[-100] * len(ids) if index % 4 else ids for index, ids in enumerate(rows)]
    trainer.train_dataset = Dataset.from_dict({"input_ids": rows, "labels": labels})
    return trainer


@pytest.mark.table("trainers")
def test_token_metrics_ignore_a_share_without_labels(members, tmp_path):
    team = compare(members, with_unlabeled_samples, tmp_path, ["total_flos"])
    assert 0 < len(steps_of(team[0])[0]["own"]) < 4


def with_post_processing(directory):
    from transformers import Trainer

    class PostProcessing(Trainer):
        def evaluate(self, eval_dataset=None, ignore_keys=None, metric_key_prefix="eval"):
            output = self.evaluation_loop(self.get_eval_dataloader(), description="Evaluation")
            metrics = output.metrics | {"eval_largest": float(output.predictions.max())}
            self.log(metrics)
            self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
            return metrics

    return make_trainer(
        directory, kind=PostProcessing, max_steps=4, eval_strategy="steps", eval_steps=2, **SGD
    )


def test_a_subclass_can_read_the_predictions_of_an_evaluation(members, tmp_path):
    first, _ = compare(members, with_post_processing, tmp_path)
    assert sum("eval_largest" in entry for entry in first.value["history"]) == 2


# --------------------------------------------------------------------------------------------- releases
def with_unshared_loss(directory):
    """Transformers 5.6 counts more labels than this head's loss is the mean of."""
    torch.manual_seed(0)
    trainer = modernbert_decoder({"output_dir": str(directory), "use_cpu": True, "max_steps": 4} | SGD)
    trainer.eval_dataset = trainer.train_dataset
    return trainer


@pytest.mark.table("trainers")
def test_a_head_that_ignores_the_label_count_has_the_stock_result(members, tmp_path):
    compare(members, with_unshared_loss, tmp_path, ["total_flos"])


def without_private_method(directory):
    from transformers import Trainer

    del Trainer._load_scaler
    return make_trainer(directory)


def test_a_release_without_a_method_that_the_team_replaces_is_refused(members, tmp_path):
    (member,) = start(members, without_private_method, tmp_path, "a")
    members.finish()
    assert "its Trainer has no _load_scaler. Upgrade frogzmq" in member.error


# ------------------------------------------------------------------------------------------------ costs
def costs_of_datasets():
    from datasets import Dataset

    from frogzmq.integrations.transformers.costs import SAMPLE_OVERHEAD_TOKENS, sample_costs

    rows = [{"input_ids": [1] * length} for length in (3, 50, 7, 1)]
    data = Dataset.from_list(rows)
    equal = [{"input_ids": [1, 2]}] * 4
    datasets = [
        rows,
        data.with_format("torch"),
        data.select([2, 0]),
        data.with_transform(dict),
        equal,
        [1, 2],
        Stream(),
    ]
    costs = [sample_costs(each, max_length=20) for each in datasets]
    return [None if each is None else (each - SAMPLE_OVERHEAD_TOKENS).tolist() for each in costs]


def test_token_counts_are_read_only_where_that_is_cheap(members):
    (costs,) = finished(members, *members.start(costs_of_datasets))
    assert costs == [[3, 20, 7, 1], [3, 20, 7, 1], [7, 3], None, None, None, None]


def save_state_and_metrics(directory):
    from frogzmq.integrations.transformers import prepare_trainer

    trainer = make_trainer(directory, max_steps=2, **SGD)
    prepare_trainer(trainer)
    trainer.save_metrics("train", trainer.train().metrics)
    trainer.save_state()


def test_a_member_saves_its_state_and_metrics(members, tmp_path):
    finished(members, *members.start(partial(save_state_and_metrics, tmp_path / "out")))
    assert json.loads((tmp_path / "out" / "trainer_state.json").read_text())["global_step"] == 2
    assert "train_loss" in json.loads((tmp_path / "out" / "all_results.json").read_text())


def apply_flags_to_a_prepared_trainer(directory):
    from frogzmq.integrations.programs.hooks import Hooks
    from frogzmq.integrations.programs.training_runs import prepare_training
    from frogzmq.integrations.transformers import prepare_trainer

    trainer = make_trainer(directory)
    prepare_trainer(trainer)
    options = trainer.team_options
    prepare_training(Hooks("team", exchange="int8"), trainer)
    assert trainer.team_options is options


def train_with_flags(directory):
    from frogzmq.integrations.programs.hooks import Hooks
    from frogzmq.integrations.programs.training_runs import prepare_training

    trainer = make_trainer(directory, max_steps=1)
    prepare_training(Hooks("team", exchange="bf16", checkpoint_interval=600), trainer)
    trainer.train()
    return trainer.team._exchange, trainer.team._options.checkpoint.seconds


def test_the_exchange_and_the_checkpoint_interval_reach_the_team(members, tmp_path):
    (member,) = members.start(partial(train_with_flags, tmp_path))
    finished(members, member)
    assert member.value == ("bf16", 600)


def test_the_flags_of_team_leave_a_prepared_trainer_alone(members, tmp_path):
    (member,) = members.start(partial(apply_flags_to_a_prepared_trainer, tmp_path))
    finished(members, member)
    assert "the flags of --team do not apply" in member.log
