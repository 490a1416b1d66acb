"""Two members train what the stock trainer does.

The same three processes run all entries of the table: two members, and one for the stock trainer.
"""

from __future__ import annotations

import inspect
import logging
import re
import sys
import traceback
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from logging.handlers import BufferingHandler

import pytest
import support.team.members
import torch
from support.frameworks import trainers
from support.team.members import SHORT_DISCOVERY, Members, note

from frogzmq.team.context import use_context
from frogzmq.team.data.batching import has_batch_norm
from frogzmq.team.gradients import replica
from frogzmq.team.schedule import count

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

TOLERANCE = 1e-3  # of the distance that training moves the weights
BATCH_SIZE = 4
ACCUMULATION = 3  # an epoch's last step then has fewer batches, of which the last is short
ARGUMENTS = {
    "num_train_epochs": 2,
    "optim": "sgd",
    "learning_rate": 0.02,
    "max_grad_norm": 0,  # clipping would hide a wrong scale
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": [],
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}


SPLIT, WHOLE = True, False


@dataclass(frozen=True)
class Entry:
    """A row of the table.

    Attributes:
        create: Returns the stock trainer, given its training arguments.
        is_split: Whether the team splits its batches.
        has_batch_means: Whether each accumulated batch has its own mean, so that those stay whole.
        arguments: More training arguments.
        options: The options of ``prepare_trainer``.
        inexact_logs: The logged values that may differ from the stock ones.
        has_one_batch: Whether a step is one generation batch, even with accumulation.
    """

    create: Callable
    is_split: bool
    has_batch_means: bool = False
    arguments: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    inexact_logs: tuple[str, ...] = ()
    has_one_batch: bool = False


def online(is_split, create=None, **arguments):
    """Return the entry of a trainer that generates, by default GRPO."""
    means_over_batches = ("kl", "entropy", "vespo/phi_seq_mean")
    return Entry(
        create or partial(trainers.reinforcement, "GRPO"),
        is_split,
        arguments={"max_steps": 5} | arguments,
        inexact_logs=means_over_batches if is_split else (),
        has_one_batch="steps_per_generation" not in arguments,
    )


SMOOTHING = {"label_smoothing_factor": 0.2}
TABLE = {
    "SFTTrainer": Entry(trainers.sft, SPLIT),
    "SFTTrainer-dft": Entry(trainers.sft, SPLIT, arguments={"loss_type": "dft", "learning_rate": 0.2}),
    "DPOTrainer": Entry(trainers.dpo, SPLIT, has_batch_means=True),
    "DPOTrainer-whole": Entry(trainers.dpo, WHOLE, options={"whole_batches": True}),
    "DPOTrainer-ipo": Entry(trainers.dpo, WHOLE, arguments={"loss_type": ["ipo"], "learning_rate": 0.002}),
    "KTOTrainer": Entry(trainers.kto, WHOLE),
    "RewardTrainer": Entry(trainers.reward, SPLIT, has_batch_means=True),
    "DistillationTrainer": online(SPLIT, trainers.distillation),
    "GRPOTrainer": online(SPLIT),
    **{
        f"GRPOTrainer-{loss}": online(SPLIT, loss_type=loss)
        for loss in ("grpo", "dr_grpo", "cispo", "sapo", "luspo", "vespo")
    },
    "GRPOTrainer-bnpo": online(WHOLE, loss_type="bnpo"),
    "GRPOTrainer-kl": online(SPLIT, partial(trainers.reinforcement_with_kl, "GRPO")),
    "GRPOTrainer-masked": online(
        SPLIT,
        mask_truncated_completions=True,
        max_completion_length=1,
        optim="adamw_torch",
        adam_epsilon=0.01,
    ),
    "GRPOTrainer-several-generations": online(SPLIT, loss_type="grpo", steps_per_generation=1),
    "GRPOTrainer-batch-scaling": online(WHOLE, scale_rewards="batch", steps_per_generation=1),
    "GRPOTrainer-normalized-rewards": online(WHOLE, multi_objective_aggregation="normalize_then_sum"),
    "GRPOTrainer-entropy-bonus": online(WHOLE, entropy_coef=0.1),
    "GRPOTrainer-entropy-mask": online(WHOLE, top_entropy_quantile=0.5),
    "GRPOTrainer-absolute-positions": online(WHOLE, trainers.grpo_with_absolute_positions),
    "RLOOTrainer": online(SPLIT, partial(trainers.reinforcement_with_kl, "RLOO")),
    "RLOOTrainer-normalized": online(
        WHOLE, partial(trainers.reinforcement, "RLOO"), normalize_advantages=True
    ),
    "causal-lm": Entry(trainers.causal_lm, SPLIT),
    "causal-lm-gpt2": Entry(trainers.gpt2, SPLIT),
    "causal-lm-left-padding": Entry(trainers.left_padding, WHOLE),
    "causal-lm-bart": Entry(trainers.bart_decoder, WHOLE),
    "masked-lm": Entry(trainers.masked_lm, SPLIT, has_batch_means=True),
    "seq2seq-bart": Entry(trainers.bart, SPLIT, has_batch_means=True),
    "seq2seq-t5": Entry(trainers.t5, SPLIT, has_batch_means=True),
    "single-label": Entry(trainers.single_label, SPLIT, has_batch_means=True),
    "single-label-llama": Entry(trainers.decoder_classifier, SPLIT, has_batch_means=True),
    "single-label-convbert": Entry(trainers.convbert, WHOLE),
    "multi-label": Entry(trainers.multi_label, SPLIT, has_batch_means=True),
    "regression": Entry(trainers.regression, SPLIT, has_batch_means=True),
    "token-classification": Entry(trainers.token_classification, SPLIT, has_batch_means=True),
    "question-answering": Entry(partial(trainers.question_answering, length=8), SPLIT, has_batch_means=True),
    "question-answering-padded": Entry(trainers.question_answering, WHOLE),
    "multiple-choice": Entry(trainers.multiple_choice, SPLIT, has_batch_means=True),
    "mixture-of-experts": Entry(trainers.mixture_of_experts, WHOLE),
    "image-vit": Entry(trainers.vit, SPLIT, has_batch_means=True),
    "image-resnet": Entry(trainers.resnet, WHOLE),
    "segmentation": Entry(trainers.segmentation, WHOLE),
    "clip": Entry(trainers.clip, WHOLE),
    "vision-language": Entry(trainers.vision_language, SPLIT),
    "object-detection": Entry(trainers.object_detection, WHOLE),
    "ctc-mean": Entry(partial(trainers.ctc, "mean"), WHOLE),
    "ctc-sum": Entry(partial(trainers.ctc, "sum"), WHOLE),
    "whisper": Entry(trainers.whisper, WHOLE),
    "audio-classification": Entry(trainers.audio_classification, WHOLE),
    "lora": Entry(trainers.lora, SPLIT),
    "label-smoothing": Entry(trainers.causal_lm, SPLIT, arguments=SMOOTHING),
    "label-smoothing-classifier": Entry(
        trainers.single_label, SPLIT, has_batch_means=True, arguments=SMOOTHING
    ),
    "class-weights": Entry(trainers.class_weights, WHOLE),
    "compute_loss_func": Entry(trainers.loss_function, WHOLE),
    "two-backward-passes": Entry(trainers.two_backward_passes, WHOLE),
    **{
        f"surgery-in-{method}": Entry(partial(trainers.gradient_surgery, method=method), WHOLE)
        for method in ("compute_loss", "training_step")
    },
}
NOT_RUN = {"AsyncGRPOTrainer": "It needs a vLLM server."}


# ---------------------------------------------------------------------------------------- in the processes
def serve():
    """Run the functions that the test sends, and note each result or traceback."""
    while True:
        name, *arguments = support.team.members._pipe.recv()
        try:
            note(globals()[name](*arguments))
        except Exception:
            note(traceback.format_exc())


def exported_trainers():
    import trl

    return {name for name in dir(trl) if name.endswith("Trainer")}


def grpo_losses():
    import trl

    conditions = re.findall(r"self\.loss_type (?:==|in) .*", inspect.getsource(trl.GRPOTrainer._compute_loss))
    return set(re.findall(r'"(\w+)"', "".join(conditions)))


def create(name, directory, accumulation, batch_size=BATCH_SIZE):
    torch.manual_seed(0)
    sizes = {"per_device_train_batch_size": batch_size, "gradient_accumulation_steps": accumulation}
    return TABLE[name].create(ARGUMENTS | sizes | {"output_dir": str(directory)} | TABLE[name].arguments)


def train(trainer):
    def weights():
        return torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach().double()

    start = weights()
    trainer.train()
    return {"update": weights() - start, "history": trainer.state.log_history}


def train_alone(*arguments):
    return train(create(*arguments))


def limit_memory(trainer, phase, capacity):
    """From step 1 on, fail with more than ``capacity`` samples: at once, or after buckets were sent."""

    def allocate(*_):
        loop = trainer.team._loop
        if (
            loop.step
            and count(loop._accumulator.part) > capacity
            and (phase == "forward" or has_sent(trainer))
        ):
            raise torch.OutOfMemoryError("CUDA out of memory.")

    if phase == "forward":
        trainer.model.get_input_embeddings().register_forward_pre_hook(allocate)
    else:
        first_weight(trainer).register_hook(allocate)


def first_weight(trainer):
    return next(weight for weight in trainer.model.parameters() if weight.requires_grad)


def has_sent(trainer):
    exchange = trainer.team._loop._exchange
    return exchange is not None and bool(exchange._buckets)


def train_member(name, directory, accumulation, memory=None):
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_end(self, *_, **__):
            steps.append({"members": trainer.team.size, "samples": len(trainer.team.indices)})

    steps = []
    trainer = create(name, directory, accumulation)
    trainer.add_callback(Observer)
    replica.MIN_BUCKET_BYTES = 1  # so that these small models also send during the backward pass
    overlaps = []
    first_weight(trainer).register_hook(lambda _: overlaps.append(has_sent(trainer)))
    if memory:
        limit_memory(trainer, *memory)
    sys.argv = [f"{name}-{accumulation}-{directory.parent.name}.py"]  # the default name of the job
    support.team.members._wait_for_others(1)
    log = BufferingHandler(sys.maxsize)
    logging.getLogger("frogzmq").addHandler(log)
    try:
        with use_context(replace(SHORT_DISCOVERY, speed=lambda *_: 20.0)):
            result = train(prepare_trainer(trainer, **TABLE[name].options))
    except torch.OutOfMemoryError:
        result = {"update": None}
    finally:
        logging.getLogger("frogzmq").removeHandler(log)
    messages = [record.getMessage() for record in log.buffer]
    result["overlaps"] = any(overlaps)
    return result | {"steps": steps, "messages": messages, "has_batch_norm": has_batch_norm(trainer.model)}


# --------------------------------------------------------------------------------------------- in the test
class Processes:
    """The long-lived processes. They are replaced after an error, which can leave a member waiting."""

    def __init__(self, runtime, logs):
        self._members = Members(runtime, logs, frameworks=True)

    def call(self, *calls):
        """Run each ``(function, *arguments)`` in another process, and return the results."""
        members = self._members
        processes = (members.all or members.start(serve, serve, serve, others=0))[: len(calls)]
        for process, (function, *arguments) in zip(processes, calls, strict=True):
            process.pipe.send((function.__name__, *arguments))

        def is_done():
            for each in processes:
                assert not each.has_exited, each.error
                assert not (each.notes and isinstance(each.notes[0], str)), each.notes[0]
            return all(each.notes for each in processes)

        try:
            members.collect_until(is_done)
        except BaseException:
            self.close()
            raise
        return [each.notes.pop() for each in processes]

    def close(self):
        self._members.close()
        self._members.all.clear()


@pytest.fixture(scope="module")
def processes(peer, tmp_path_factory):
    with closing(Processes(peer.runtime_dir, tmp_path_factory.mktemp("logs"))) as started:
        yield started


def distance(result, reference):
    return float((result["update"] - reference["update"]).norm() / reference["update"].norm())


def assert_shared(members, is_split, batches):
    steps = list(zip(*(member["steps"] for member in members), strict=True))
    assert {each["members"] for step in steps for each in step} == {2}
    working = {sum(each["samples"] > 0 for each in step) for step in steps}
    assert working == {2 if is_split or batches > 1 else 1}


def logs(result, names):
    lines = enumerate(result["history"])
    return {(row, name): line[name] for row, line in lines for name in names if line.get(name) is not None}


def assert_same_logs(member, reference, names):
    assert logs(member, names) == pytest.approx(logs(reference, names), rel=TOLERANCE, abs=1e-4)


def test_the_table_has_every_trainer_of_trl(processes):
    (exported,) = processes.call((exported_trainers,))
    assert "SFTTrainer" in exported
    assert exported <= TABLE.keys() | NOT_RUN.keys()


def test_the_table_has_every_loss_of_grpo(processes):
    (losses,) = processes.call((grpo_losses,))
    assert {"dapo", "bnpo"} <= losses
    assert {f"GRPOTrainer-{loss}" for loss in losses - {"dapo"}} <= TABLE.keys()


@pytest.mark.table(
    "trainers",
    in_ci=[
        "SFTTrainer-1",
        "SFTTrainer-3",
        "DPOTrainer-3",
        "GRPOTrainer-3",
        "causal-lm-3",
        "masked-lm-3",
        "image-resnet-3",
        "lora-1",
        "surgery-in-compute_loss-3",
        "surgery-in-training_step-3",
    ],
)
@pytest.mark.parametrize("accumulation", [1, ACCUMULATION])
@pytest.mark.parametrize("name", TABLE)
def test_two_members_train_like_the_stock_trainer(processes, tmp_path, name, accumulation):
    entry = TABLE[name]
    is_split = entry.is_split and not (entry.has_batch_means and accumulation > 1)
    calls = [(train_member, name, tmp_path / each, accumulation) for each in "ab"]
    *members, stock = processes.call(*calls, (train_alone, name, tmp_path / "stock", accumulation))
    assert_shared(members, is_split, 1 if entry.has_one_batch else accumulation)
    as_one_batch = stock
    if accumulation > 1 and is_split:
        (as_one_batch,) = processes.call((train_alone, name, tmp_path / "one", 1, BATCH_SIZE * accumulation))
    print(f"{name}: off by {distance(members[0], stock):.1e} of the update")
    assert distance(members[0], stock) < TOLERANCE
    assert torch.equal(members[0]["update"], members[1]["update"])

    names = {name for line in stock["history"] + members[0]["history"] for name in line}
    names = {name for name in names - {*entry.inexact_logs} if not name.endswith(("time", "per_second"))}
    if is_split:
        names.remove("total_flos")  # it includes the padding, which depends on the batches
    for member in members:
        mentions_statistics = any("running statistics of BatchNorm" in text for text in member["messages"])
        assert mentions_statistics == (member["has_batch_norm"] and accumulation > 1)
        assert_same_logs(member, stock, ["loss", "train_loss", "grad_norm", "epoch"])
        assert_same_logs(member, as_one_batch, names - {"epoch"})  # with TRL's metrics


def train_all(processes, directory, name, memory=None):
    return processes.call(
        (train_member, name, directory / "a", ACCUMULATION, memory),
        (train_member, name, directory / "b", ACCUMULATION),
        (train_alone, name, directory / "stock", ACCUMULATION),
    )


@pytest.mark.parametrize("name", ["class-weights", "compute_loss_func", "GRPOTrainer"])
def test_other_losses_also_send_during_the_backward_pass(processes, tmp_path, name):
    first, second, stock = train_all(processes, tmp_path, name)
    assert (first["overlaps"], second["overlaps"]) == (True, True)
    assert distance(first, stock) < TOLERANCE


@pytest.mark.parametrize("phase", ["forward", "backward"])
@pytest.mark.parametrize("name", ["SFTTrainer", "GRPOTrainer"])
def test_a_member_with_little_memory_computes_smaller_micro_batches(processes, tmp_path, name, phase):
    small, large, stock = train_all(processes, tmp_path, name, (phase, 1))
    assert any("micro-batches of at most 1." in text for text in small["messages"])
    assert_shared([small, large], SPLIT, ACCUMULATION)
    assert distance(small, stock) < TOLERANCE
    assert torch.equal(small["update"], large["update"])
    assert_same_logs(large, stock, ["loss", "grad_norm", "epoch", "num_tokens", "reward"])


@pytest.mark.parametrize(
    ("name", "capacity", "remedy"),
    [
        ("class-weights", 1, "gradient_accumulation_steps by the same factor. Do that on all members"),
        ("causal-lm", 0, "It was computing one sample."),
    ],
)
def test_a_batch_that_cannot_shrink_keeps_its_error_and_names_the_remedy(
    processes, tmp_path, name, capacity, remedy
):
    small, large, _ = train_all(processes, tmp_path, name, ("forward", capacity))
    assert small["update"] is None
    assert sum(remedy in text for text in small["messages"]) == 1
    assert large["steps"][-1]["members"] == 1
