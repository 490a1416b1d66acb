"""GRPO on a team: failures, resuming, logs and refusals. ``test_stock_results.py`` compares all losses."""

from __future__ import annotations

import os
import runpy
import signal
import sys
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from unittest.mock import Mock, patch

import pytest
import torch
from support.frameworks import trainers
from support.frameworks.tiny_llama import make_byte_tokenizer
from support.peers.processes import ROOT
from support.running.waiting import wait_until
from support.team.members import SHORT_DISCOVERY, crash, note, wait_for_members

from frogzmq import ConfigError
from frogzmq.team.context import use_context
from frogzmq.team.gradients import speedup
from frogzmq.team.state.shared import SharedState

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

STEPS = 10
ARGUMENTS = {  # 4 prompts per step
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "max_steps": STEPS,
    "optim": "sgd",
    "learning_rate": 0.1,
    "max_grad_norm": 0,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": [],
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}
# These are means over per-device batches, or depend on the clock.
INEXACT = ("kl", "entropy", "time", "per_second")
EQUAL_SPEEDS = replace(SHORT_DISCOVERY, speed=lambda *_: 20.0)


def create(directory, rewards=0, is_stream=False, **arguments):
    """Return a stock trainer with LoRA, a KL term and this many further reward functions."""
    torch.manual_seed(0)
    functions = [trainers.token_sum, trainers.partial_reward]
    for index in range(rewards):
        functions.append(lambda completion_ids, **_: [len(tokens) / 50 for tokens in completion_ids])
        functions[-1].__name__ = f"max_{'long_' * 15}{index}"
    arguments = (
        ARGUMENTS
        | {"output_dir": str(directory), "accelerator_config": {"dispatch_batches": False}}
        | arguments
    )
    evaluation = {name: arguments.pop(name) for name in ("eval_strategy", "eval_steps") if name in arguments}
    trainer = trainers.reinforcement_with_kl("GRPO", arguments, reward_funcs=functions)
    trainer.eval_dataset = trainer.train_dataset.select(range(12))
    vars(trainer.args).update(evaluation)
    if is_stream:
        trainer.train_dataset = trainer.train_dataset.to_iterable_dataset()
    return trainer


def train(trainer, resume=None):
    def weights():
        return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach().double()

    start = weights()
    trainer.train(resume_from_checkpoint=resume)
    tokens = {"tokens_seen": trainer.state.num_input_tokens_seen}
    return {"update": weights() - start, "history": [*trainer.state.log_history, tokens]}


def train_alone(directory, **arguments):
    return train(create(directory, **arguments))


def train_on_prompts(directory, steps):
    """Run the stock trainer on these dataset indices, with one per-device batch in each step."""
    trainer = create(directory, per_device_train_batch_size=8, gradient_accumulation_steps=1)
    rows = [[index for index in step for _ in range(trainer.num_generations)] for step in steps]
    loader = torch.utils.data.DataLoader(trainer.train_dataset, batch_sampler=rows, collate_fn=list)
    trainer.get_train_dataloader = lambda: loader
    return train(trainer)


def train_member(directory, on_reward=None, resume=None, **arguments):
    """Note each step. ``on_reward`` gets the team whenever completions are scored."""
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_end(self, *_, **__):
            team = trainer.team
            assert any(weight.requires_grad for weight in team.model.parameters())
            rows = sum(len(call.kwargs["input_ids"]) for call in generate.call_args_list)
            note({"step": team.step, "own": team.indices, "all": team.global_indices, "generated": rows})
            generate.reset_mock()

    def reward(**completions):
        on_reward(trainer.team)
        completions["log_metric"]("loss", 5.0)  # a reserved name, which is ignored
        return trainers.token_sum(**completions)

    speedup.MIN_SECONDS = 0
    trainer = prepare_trainer(create(directory, **arguments))
    generate = trainer.model.generate = Mock(wraps=trainer.model.generate)
    if on_reward:
        trainer.reward_funcs[0] = reward
    trainer.add_callback(Observer)
    with use_context(EQUAL_SPEEDS):
        return train(trainer, resume)


def assert_same(member, reference, inexact=()):
    def logs(result):
        return {
            (row, name): value
            for row, entry in enumerate(result["history"])
            for name, value in entry.items()
            if value is not None and not name.endswith(INEXACT + inexact)
        }

    assert (member.error, reference.error) == (None, None)
    expected = reference.value["update"]
    assert (member.value["update"] - expected).norm() < 1e-3 * expected.norm()
    assert logs(member.value) == pytest.approx(logs(reference.value), rel=1e-3, abs=1e-4)


def run_with_reference(members, tmp_path, member=train_member, **arguments):
    team = members.start(*[partial(member, tmp_path / "team", **arguments)] * 2)
    (reference,) = members.start(partial(train_alone, tmp_path / "stock", **arguments))
    members.finish()
    return team, reference


def admit_and_crash(directory, team):
    """Let another member copy the state in the middle of step 3, and replay at least two steps."""
    if team.step == 3:
        with team.model.disable_adapter():  # as while TRL computes the reference model's probabilities
            wait_until((directory / "copied").exists, "the other member to copy the state")
    elif team.step == 5:
        (directory / "ahead").touch()
        wait_for_members(team, 2)
    elif team.step == 7:
        crash()


def join_late(directory):
    load = SharedState.load

    def load_later(*args, **kwargs):
        (directory / "copied").touch()
        wait_until((directory / "ahead").exists, "the team to take further steps")
        return load(*args, **kwargs)

    SharedState.load = load_later
    return train_member(directory / "late")


def test_a_join_and_a_kill_give_the_stock_result_and_replays_generate_nothing(members, tmp_path):
    (first,) = members.start(partial(train_member, tmp_path / "first", partial(admit_and_crash, tmp_path)))
    members.collect_until(lambda: len(first.notes) == 3 or first.has_exited)
    (late,) = members.start(partial(join_late, tmp_path))
    members.finish()
    assert (first.process.returncode, late.error) == (-signal.SIGKILL, None)
    assert [(step["step"], step["generated"]) for step in late.notes[:2]] == [(3, 0), (4, 0)]
    assert all(step["generated"] == 2 * len(step["own"]) for step in first.notes + late.notes)
    assert 0 < len(first.notes[6]["own"]) < 4

    steps = [step["all"] for step in first.notes[:3] + late.notes]
    assert sorted(index for step in steps[4:9] for index in step) == list(range(16))  # the epoch of the kill
    (reference,) = members.start(partial(train_on_prompts, tmp_path / "stock", steps))
    members.finish()
    assert_same(late, reference, ("epoch",))


@pytest.mark.table("trainers")
def test_many_rewards_with_long_names_are_logged_and_evaluated_as_in_one_process(members, tmp_path):
    team, reference = run_with_reference(members, tmp_path, rewards=20, eval_strategy="steps", eval_steps=5)
    assert len(reference.value["history"][0]) > 60
    assert "eval_reward_std" in reference.value["history"][5]
    for member in team:
        assert_same(member, reference, ("eval_loss",))
        assert "times as fast" not in member.log
        assert "can work at a time" not in member.log


def note_evaluation_seed(directory):
    from trl import GRPOTrainer

    stock_step = GRPOTrainer.prediction_step

    def prediction_step(*args, **kwargs):
        note(torch.initial_seed())
        return stock_step(*args, **kwargs)

    GRPOTrainer.prediction_step = prediction_step
    train_member(directory, max_steps=1, eval_strategy="steps", eval_steps=1)


@pytest.mark.table("trainers")
def test_members_evaluate_with_different_random_numbers(members, tmp_path):
    team = members.start(*[partial(note_evaluation_seed, tmp_path)] * 2)
    members.finish()
    assert len({member.notes[1] for member in team}) == 2


@pytest.mark.table("trainers")
def test_the_summary_has_the_rewards_since_the_last_log_entry(members, tmp_path):
    team, reference = run_with_reference(members, tmp_path, logging_steps=4)
    assert {"train_loss", "reward"} <= reference.value["history"][2].keys()
    for member in team:
        assert_same(member, reference)


@pytest.mark.table("trainers")
def test_a_stream_with_two_generation_batches_per_step(members, tmp_path):
    team, reference = run_with_reference(members, tmp_path, is_stream=True, steps_per_generation=1)
    for member in team:
        assert_same(member, reference)
        assert [len(step["own"]) for step in member.notes[:4]] == [2] * 4


def train_without_trackio_run(directory, **arguments):
    """Report to a tracker that TRL calls by itself, and that raises unless it was started."""
    from trl import GRPOTrainer

    def train_with_trackio(trainer, **options):
        trainer.args.report_to = ["trackio", "wandb"]
        return super(GRPOTrainer, trainer).train(**options)

    trackio = Mock(log=Mock(side_effect=RuntimeError("Call trackio.init() first.")))
    with (
        patch.multiple(
            "trl.extras.profiling", trackio=trackio, is_trackio_available=lambda: True, create=True
        ),
        patch("trl.trainer.grpo_trainer.trackio", trackio, create=True),
        patch.object(GRPOTrainer, "train", train_with_trackio),
    ):
        return train_member(directory, **arguments)


@pytest.mark.table("trainers")
def test_with_one_prompt_per_step_the_team_says_so_once_and_logs_the_completions(members, tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    arguments = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 1, "log_completions": True}
    team, reference = run_with_reference(members, tmp_path, train_without_trackio_run, **arguments)
    for member in team:
        assert_same(member, reference)
        assert member.log.count("because a step has 1 prompt. The others add only fault tolerance.") == 1
        assert "raise gradient_accumulation_steps" in member.log
    assert sum(member.log.count("W&B gets no completions") for member in team) == 1
    tables = [parquet.read_table(tmp_path / name / "completions") for name in ("team", "stock")]
    assert tables[0]["completion"].to_pylist() == tables[1]["completion"].to_pylist()
    assert len(tables[0]) == 2 * STEPS


def train_with_unnamed_rewards(function, directory):
    """Use two rewards with one name, of which one adds a column only to the evaluation's completions."""

    def reward(completion_ids, log_extra, trainer_state, **_):
        if trainer_state.global_step == 2:
            log_extra("length", [len(tokens) for tokens in completion_ids])
        return [float(len(tokens)) for tokens in completion_ids]

    reward.__name__ = "token_sum"
    trainers.partial_reward = reward
    return function(directory, max_steps=2, log_completions=True, eval_strategy="steps", eval_steps=2)


@pytest.mark.table("trainers")
def test_rewards_may_share_a_name_and_log_columns_only_at_times(members, tmp_path):
    team = members.start(*[partial(train_with_unnamed_rewards, train_member, tmp_path / "team")] * 2)
    (reference,) = members.start(partial(train_with_unnamed_rewards, train_alone, tmp_path / "stock"))
    members.finish()
    for member in team:
        assert_same(member, reference, ("/std", "eval_loss"))


def crash_after_checkpoint(directory, team):
    if team.step == 6:
        wait_until(lambda: any(directory.glob("_team/**/*6.json")), "the checkpoint")
        crash()


@pytest.mark.table("trainers")
def test_a_run_resumes_from_its_own_checkpoint_and_from_a_stock_one(members, tmp_path):
    saving = {"save_strategy": "steps", "save_steps": 6}
    own = tmp_path / "own"
    reference, _ = members.start(
        partial(train_alone, tmp_path / "stock", **saving),
        partial(train_member, own, partial(crash_after_checkpoint, own), **saving),
        others=0,
    )
    members.finish()
    for directory, resume in ((own, True), (tmp_path / "imported", str(tmp_path / "stock/checkpoint-6"))):
        (member,) = members.start(partial(train_member, directory, resume=resume, **saving))
        members.finish()
        assert_same(member, reference, ("train_loss",))
        assert member.notes[0]["step"] == 6


@pytest.mark.table("trainers")
@pytest.mark.parametrize(
    "changes", [{"temperature": 0.5}, {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}]
)
def test_a_member_that_would_compute_other_gradients_is_refused(members, tmp_path, changes):
    member = partial(train_member, max_steps=10**6, loss_type="bnpo")
    (first,) = members.start(partial(member, tmp_path / "a"))
    members.collect_until(lambda: first.notes or first.has_exited)
    (other,) = members.start(partial(member, tmp_path / "b", **changes))
    members.finish(other)
    assert next(iter(changes)) in other.error
    assert not other.notes


def check_refusals(directory):
    from frogzmq.diloco import DiLoCo
    from frogzmq.integrations.transformers import prepare_trainer

    remedies = {
        "Set num_iterations=1": {"num_iterations": 2},
        "Set gradient_accumulation_steps to 4": {"steps_per_generation": 4},
        "Use a fixed entropy_coef": {"use_adaptive_entropy": True},
        'Set vllm_mode="colocate"': {"use_vllm": True, "vllm_mode": "server"},
        "has no _last_loaded_step": {"use_vllm": True, "vllm_mode": "colocate"},  # as if TRL had renamed it
    }
    for remedy, arguments in remedies.items():
        trainer = create(directory)
        vars(trainer.args).update(arguments)
        with pytest.raises(ConfigError, match=remedy):
            prepare_trainer(trainer)
    trainer = create(directory)
    with pytest.raises(ConfigError, match="does not support DiLoCo"):
        prepare_trainer(trainer, exchange=DiLoCo(trainer.model, every=2))

    trainer = create(directory)
    trainer._get_train_sampler = lambda _: [0, 0, 1, 1, 2, 2, 3, 3] * 2
    with pytest.raises(ConfigError, match="has its own sampler"):
        prepare_trainer(trainer).train()

    with pytest.raises(ConfigError, match="fewer prompts than the 20 of"):
        prepare_trainer(create(directory, gradient_accumulation_steps=10)).train()

    # Release 0.10.0 allows this.
    trainer = trainers.distillation(
        ARGUMENTS | {"output_dir": str(directory), "gradient_accumulation_steps": 1}
    )
    assert train(prepare_trainer(trainer, exchange=DiLoCo(trainer.model, every=2)))["update"].any()


@pytest.mark.table("trainers")
def test_unsupported_settings_are_refused_with_the_remedy(members, tmp_path):
    (member,) = members.start(partial(check_refusals, tmp_path))
    members.finish()
    assert member.error is None


def run_example(directory):
    from transformers import LlamaConfig, LlamaForCausalLM

    os.chdir(directory)
    torch.manual_seed(0)
    tokenizer = make_byte_tokenizer()
    LlamaForCausalLM(LlamaConfig(**trainers.TEXT | {"vocab_size": len(tokenizer)})).save_pretrained("model")
    tokenizer.save_pretrained("model")
    sys.argv = ["grpo.py", "--model", "model", "--steps", "3"]
    runpy.run_path(str(ROOT / "examples" / "grpo.py"), run_name="__main__")


@pytest.mark.table("trainers")
def test_the_example_saves_an_adapter_and_prints_its_rewards(members, tmp_path):
    (member,) = members.start(partial(run_example, tmp_path))
    members.finish()
    assert member.error is None
    assert len(member.log.partition("Rewards:")[2].splitlines()[0].split()) == 3
    assert (tmp_path / "grpo-run/adapter_model.safetensors").is_file()
