"""Teams whose members stream different parts of one model, compared with the ordinary model alone."""

from __future__ import annotations

import gc
import sys
import threading
from dataclasses import replace
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec

import pytest
import torch
from packaging.version import Version
from support.frameworks.saved_models import BLOCKS, save_model
from support.frameworks.streaming_scripts import (
    BATCH,
    SAMPLES,
    TOKENS,
    Script,
    accelerate_loop,
    adapter_of,
    bytes_read,
    clear_adapter,
    lightning_fit,
    lightning_trainer,
    make_optimizer,
    make_trainer,
    module_class,
    plain_loop,
    sft_trainer,
    single_process,
)
from support.team.scripted import scripted_team
from support.team.stalls import stall_members
from torch.utils.data import DataLoader

from frogzmq import Checkpoint, ConfigError, Team
from frogzmq.streaming.omitted import omit_streamed, omitting_streamed, restore_streamed

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(find_spec, ["trl", "peft", "bitsandbytes", "lightning"])),
        reason="needs TRL, PEFT, bitsandbytes and Lightning",
    ),
    # Lightning's advice about loader workers, and its use of a deprecated class of torch
    pytest.mark.filterwarnings("ignore:.*does not have many workers", "ignore:.*LeafSpec"),
]

WHOLE, NOTHING = 1 << 30, 0
HALF = {False: 780_000, True: 130_000}  # by whether the model has 4 bits
soak = partial(pytest.param, marks=pytest.mark.soak)
needs_team_accelerator = pytest.mark.skipif(
    find_spec("accelerate") is None or Version(version("accelerate")) < Version("1.16"),
    reason="TeamAccelerator needs Accelerate 1.16",
)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    """Save the base, the same in bfloat16, and one that differs only in a weight that can be streamed."""
    from safetensors.torch import load_file, save_file

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "kernels", None)  # bitsandbytes would look for a kernel on the Hub
        pytest.importorskip("bitsandbytes")
    root = tmp_path_factory.mktemp("bases")
    save_model(root / "float32", tie_word_embeddings=True)
    save_model(root / "bfloat16", dtype=torch.bfloat16)
    path = save_model(root / "other", tie_word_embeddings=True) / "model.safetensors"
    weights = {name: each.clone() for name, each in load_file(path).items()}
    weights["model.layers.2.mlp.up_proj.weight"].neg_()
    save_file(weights, path, {"format": "pt"})
    return root


@pytest.fixture
def script(bases, tmp_path, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path / "runtime"))  # not the user's store
    return Script(bases / "float32", tmp_path / "ordinary")


@pytest.fixture(autouse=True)
def separate_accelerate_states(monkeypatch):
    """Give each member's thread its own singletons, as its own process would."""
    from accelerate import state

    for singleton in (state.PartialState, state.AcceleratorState, state.GradientState):
        monkeypatch.setattr(singleton, "_shared_state", _PerThread())
    monkeypatch.setattr(threading, "_register_atexit", lambda function: None)


class _PerThread(threading.local):
    def __get__(self, *_):
        return vars(self).setdefault("state", {})


@pytest.fixture
def scripted(pytestconfig, monkeypatch):
    gc.freeze()  # teams search the heap for objects that they were not given
    if machines := pytestconfig.getoption("--stall"):
        stall_members(machines, monkeypatch)
    with scripted_team() as team:
        yield team


def with_budget(script, budget, **changes):
    return replace(script, budget=budget, output=script.output.with_name(f"budget-{budget}"), **changes)


def start_three(scripted, train, script):
    budgets = WHOLE, HALF[script.four_bits], NOTHING
    return scripted.start(*(partial(train, with_budget(script, each)) for each in budgets))


def assert_close(adapter, expected):
    torch.testing.assert_close(adapter, expected, rtol=0, atol=1e-5)


def check_training(train, script, steps, *finished):
    """Check that each sample has counted once per epoch, and compare the adapters with a single process's."""
    for epoch in range(script.epochs):
        assert sorted(i for step in steps if step.epoch == epoch for i in step.indices) == [*range(SAMPLES)]
    trainer = make_trainer(script) if train is sft_trainer else None
    model = trainer.model if trainer else script.load_with_adapter()
    initial = adapter_of(model)
    loss_scale = 1.0
    if trainer and not hasattr(trainer, "_loss_shifts_labels"):  # Transformers 5.6 counts the first label too
        loss_scale -= 1 / TOKENS.shape[1]
    expected = single_process(model, [step.indices for step in steps], loss_scale)
    assert (expected - initial).abs().max() > 1e-3
    assert all(each.value.adapter.equal(finished[0].value.adapter) for each in finished)
    assert_close(finished[0].value.adapter, expected)


# -------------------------------------------------------------------------------------------- unequal members
@pytest.mark.table("models", in_ci=["float"])
@pytest.mark.parametrize("four_bits", [False, True], ids=["float", "nf4"])
def test_members_with_different_budgets_equal_the_stock_trainer(scripted, script, four_bits):
    script = replace(script, four_bits=four_bits)
    team = start_three(scripted, sft_trainer, script)
    scripted.finish()
    assert [each.error for each in team] == [None] * 3
    assert [each.value.streamed_blocks for each in team] == [0, BLOCKS // 2, BLOCKS]
    assert all(each.value.adapter.equal(team[0].value.adapter) for each in team)
    stock = make_trainer(script)
    stock.train()
    assert_close(team[0].value.adapter, adapter_of(stock.model))


@pytest.mark.table("models", in_ci=["plain_loop-False-2"])
@pytest.mark.parametrize(
    ("train", "four_bits", "survivor"),
    [
        *((sft_trainer, False, survivor) for survivor in range(3)),
        *(soak(sft_trainer, True, survivor) for survivor in range(3)),
        (plain_loop, False, 2),
        pytest.param(accelerate_loop, False, 1, marks=needs_team_accelerator),
        (lightning_fit, False, 2),
        soak(plain_loop, True, 1),
        soak(accelerate_loop, True, 2),
        soak(lightning_fit, True, 1),
    ],
)
def test_any_member_finishes_alone(scripted, script, train, four_bits, survivor):
    script = replace(script, four_bits=four_bits, max_steps=SAMPLES // BATCH + 1)
    team = start_three(scripted, train, script)
    last = team.pop(survivor)
    for step, member in zip((1, 3), team, strict=True):
        scripted.run_to(step)
        member.kill()
    scripted.finish()
    assert last.error is None
    check_training(train, script, last.notes, last)
    if train is accelerate_loop and not four_bits:  # it has saved and loaded Accelerate's checkpoints
        assert_only_passes_read(last, "float")


def test_diloco_equals_a_single_process_if_its_only_merge_changes_nothing(scripted, script):
    train = partial(plain_loop, diloco={"every": 100, "outer_lr": 1.0, "outer_momentum": 0.0})
    (member,) = scripted.run(partial(train, with_budget(script, NOTHING)))
    check_training(train, script, member.notes, member)


@pytest.mark.table("models")
def test_diloco_members_with_different_budgets_agree_after_a_kill(scripted, script):
    train = partial(plain_loop, diloco={"every": 2})
    script = replace(script, epochs=2)
    killed, *others = start_three(scripted, train, script)
    scripted.run_to(1)
    killed.kill()
    scripted.finish()
    assert [each.error for each in others] == [None] * 2
    assert others[0].value.adapter.equal(others[1].value.adapter)
    assert not others[0].value.adapter.equal(adapter_of(script.load_with_adapter()))


# ------------------------------------------------------------------------------------ joining and resuming
VARIANTS = {"float": {}, "nf4": {"four_bits": True, "prepares": True}, "cast": {"prepares": True}}


def variant(script, name):
    base = script.base.with_name("bfloat16") if name == "cast" else script.base
    return replace(script, base=base, **VARIANTS[name])


def with_checkpoints(train, script, **options):
    """Run a script that saves every second step. The Trainer's already does."""
    if train is not sft_trainer:
        script = replace(script, team={"checkpoint": Checkpoint(script.output / "team", steps=2)})
    return train(script, **options)


def assert_only_passes_read(member, name):
    """A cast weight is hashed once at the start, and the means of 4-bit scales are computed then."""
    steps = member.notes
    assert steps[0].bytes_before <= {"float": 0, "nf4": 125_000, "cast": 445_000}[name]
    assert [step.bytes_after for step in steps[:-1]] == [step.bytes_before for step in steps[1:]]
    assert member.value is None or member.value.bytes_read == steps[-1].bytes_after


CASES = [
    (plain_loop, "cast"),
    (sft_trainer, "float"),
    soak(plain_loop, "float"),
    soak(plain_loop, "nf4"),
    soak(sft_trainer, "nf4"),
    soak(sft_trainer, "cast"),
]


@pytest.mark.table("models", in_ci=["plain_loop-cast"])
@pytest.mark.parametrize(("train", "name"), CASES)
def test_a_member_joins_and_replays_without_reading_weights(scripted, script, train, name):
    script = replace(variant(script, name), evaluates_at=2)
    (first,) = scripted.start(partial(with_checkpoints, train, with_budget(script, NOTHING)))
    scripted.run_to(1)
    joiner = scripted.join(partial(train, with_budget(script, 1, joins=True)))
    scripted.run_to(4, first)
    joiner.release()
    scripted.catch_up(joiner)
    scripted.finish()
    assert (first.error, joiner.error) == (None, None)
    check_training(train, script, first.notes, first, joiner)
    replayed = {step.number: step for step in joiner.notes if step.number < 4}
    has_read = {number: step.bytes_after > step.bytes_before for number, step in replayed.items()}
    assert has_read == {1: False, 2: True, 3: False}
    assert replayed[2].evaluation == first.notes[2].evaluation is not None
    assert joiner.notes[-1].bytes_after > joiner.notes[-1].bytes_before
    assert_only_passes_read(first, name)
    assert_only_passes_read(joiner, name)


@pytest.mark.table("models", in_ci=["plain_loop-cast"])
@pytest.mark.parametrize(("train", "name"), CASES)
def test_a_run_resumes_with_any_budget_without_reading_weights(scripted, script, train, name):
    script = variant(script, name)
    steps = []
    for end, budget in ((2, WHOLE), (4, NOTHING), (99, HALF[script.four_bits])):
        options = {"resume": True} if steps and train is sft_trainer else {}
        (member,) = scripted.start(
            partial(with_checkpoints, train, replace(script, budget=budget), **options)
        )
        scripted.run_to(end)
        if not member.has_exited:
            member.kill()
        scripted.finish()
        assert member.error is None
        assert_only_passes_read(member, name)
        steps += member.notes
    assert [step.number for step in steps] == [*range(SAMPLES // BATCH)]
    check_training(train, script, steps, member)


# --------------------------------------------------------------------------------------------------- refusals
def test_a_team_refuses_to_train_or_share_streamed_weights(script):
    model = with_budget(script, NOTHING).load()
    with pytest.raises(ConfigError, match=r"Cannot train model\.layers\.0.*get_peft_model"):
        Team(model, make_optimizer(model))
    model = with_budget(script, NOTHING).load_with_adapter()
    with pytest.raises(ConfigError, match=r'frozen="share" would copy.*Remove the argument'):
        Team(model, make_optimizer(model), frozen="share")
    with pytest.raises(ConfigError, match=r"teacher\.model\.layers\.0.* is streamed.* do not pass it"):
        Team(model, make_optimizer(model), teacher=with_budget(script, NOTHING).load())


@pytest.mark.parametrize("budgets", [(WHOLE, NOTHING), soak((NOTHING, WHOLE))])
def test_a_member_with_another_base_is_refused(scripted, script, budgets):
    (first,) = scripted.start(partial(plain_loop, with_budget(script, budgets[0])))
    scripted.run_to(1)
    other = with_budget(script, budgets[1], base=script.base.with_name("other"))
    refused = scripted.join(partial(plain_loop, other))
    scripted.finish()
    assert first.error is None
    assert refused.error.startswith("Mismatch")
    assert "layers.2.mlp.up_proj.weight" in refused.error
    assert "load the same weights on all members" in refused.error


# ---------------------------------------------------------------------------- the frameworks' own checkpoints
def loaders_of(script):
    """Return the scripts that can load the file of a member that streams everything, and one that cannot."""
    same = [script, *(with_budget(script, each) for each in (HALF[script.four_bits], NOTHING))]
    return same, with_budget(script, NOTHING, base=script.base.with_name("other"))


@pytest.mark.parametrize(
    ("name", "safe_serialization"), [("float", True), soak("nf4", True), soak("cast", False)]
)
def test_accelerate_without_a_team_saves_and_loads_its_state(script, tmp_path, name, safe_serialization):
    from accelerate import Accelerator

    def prepare(script):
        accelerator, model = Accelerator(cpu=True), script.load_with_adapter()
        return accelerator, accelerator.prepare(model, make_optimizer(model))[0]

    def load(script):
        accelerator, model = prepare(script)
        clear_adapter(model)
        with omitting_streamed(model):
            accelerator.load_state(tmp_path / "state", strict=script.is_strict)
        return model

    script = variant(script, name)
    accelerator, saved = prepare(with_budget(script, NOTHING))
    with omitting_streamed(saved):
        accelerator.save_state(tmp_path / "state", safe_serialization)
    same, other = loaders_of(script)
    for model in map(load, same):
        assert adapter_of(model).equal(adapter_of(saved))
        assert name == "cast" or bytes_read(model) == bytes_read(saved) == 0
    with pytest.raises(ConfigError, match=r"different base model.*Load the same base"):
        load(other)
    with pytest.raises(RuntimeError, match="size mismatch"):  # the file does not pass for a whole model
        prepare(script)[0].load_state(tmp_path / "state", strict=False)


def test_the_whole_state_of_a_member_that_fits_loads_into_one_that_streams(script):
    state = with_budget(script, WHOLE).load_with_adapter().state_dict()
    model = with_budget(script, NOTHING).load_with_adapter()
    clear_adapter(model)
    with omitting_streamed(model):
        model.load_state_dict(state)
    assert adapter_of(model).any()
    assert bytes_read(model) == 0


@needs_team_accelerator
def test_accelerate_refuses_to_export_a_streamed_model(script, tmp_path):
    from frogzmq.integrations.accelerate import TeamAccelerator

    model = with_budget(script, NOTHING).load_with_adapter()
    with pytest.raises(ConfigError, match="Save only the adapter"):
        TeamAccelerator(cpu=True).save_model(model, tmp_path)


def with_hooks(script):
    class Module(module_class(script)):
        def on_save_checkpoint(self, checkpoint):
            omit_streamed(checkpoint["state_dict"])

        def on_load_checkpoint(self, checkpoint):
            restore_streamed(checkpoint["state_dict"], self.state_dict())

    return Module


@pytest.mark.table("models")
@pytest.mark.filterwarnings("ignore:The dirpath has changed")
def test_lightning_without_a_team_saves_and_loads_its_checkpoints(script):
    batches = [[*range(BATCH)], [*range(BATCH, 2 * BATCH)]]
    loader = DataLoader(TOKENS, batch_sampler=batches)
    streaming = with_budget(script, NOTHING)
    saved, trainer = with_hooks(streaming)(), lightning_trainer(streaming)
    trainer.fit(saved, loader)
    path = trainer.checkpoint_callback.best_model_path
    same, other = loaders_of(script)
    for each in same:
        module = with_hooks(each).load_from_checkpoint(path)
        assert adapter_of(module).equal(adapter_of(saved))
        assert bytes_read(module) == 0
    with pytest.raises(ConfigError, match=r"different base model.*layers\.2\.mlp\.up_proj"):
        with_hooks(other).load_from_checkpoint(path)
    with pytest.raises(RuntimeError, match="size mismatch"):
        module_class(script).load_from_checkpoint(path, strict=False)
    resumed = with_hooks(same[1])()
    lightning_trainer(replace(same[1], epochs=2)).fit(resumed, loader, ckpt_path=path)
    assert_close(adapter_of(resumed), single_process(script.load_with_adapter(), batches * 2))
