"""SharedState: comparing settings, restoring added parameter groups, and resuming with changed settings."""

import argparse
import dataclasses
import functools
import math

import pydantic
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lrs

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY, Position
from frogzmq.team.protocol import setups
from frogzmq.team.setup.fields import config_settings
from frogzmq.team.state.checkpoint.resume import seal
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState


def linear_decay(step, *, total):
    return max(0.0, 1 - step / total)


def warmup(optimizer, length):
    return lrs.LinearLR(optimizer, total_iters=length // 4)


class CustomDecay(lrs.LRScheduler):
    def __init__(self, optimizer, total, verbose=False, log_file=None):
        self._total = total
        self.verbose = verbose
        self.log_file = log_file
        super().__init__(optimizer)

    def get_lr(self):
        return [lr * linear_decay(self.last_epoch, total=self._total) for lr in self.base_lrs]


class DecayFunction:
    def __init__(self, total):
        self.total = total

    def __call__(self, step):
        return linear_decay(step, total=self.total)


SCHEDULES = {
    "step": lambda o, n: lrs.StepLR(o, n // 4),
    "multistep": lambda o, n: lrs.MultiStepLR(o, [n // 4, n // 2]),
    "constant": lambda o, n: lrs.ConstantLR(o, total_iters=n // 2),
    "linear": lambda o, n: lrs.LinearLR(o, total_iters=n),
    "exponential": lambda o, n: lrs.ExponentialLR(o, 1 - 1 / n),
    "polynomial": lrs.PolynomialLR,
    "cosine": lrs.CosineAnnealingLR,
    "restarts": lambda o, n: lrs.CosineAnnealingWarmRestarts(o, n // 5, 2),
    "onecycle": lambda o, n: lrs.OneCycleLR(o, o.defaults["lr"], total_steps=n),
    "cyclic": lambda o, n: lrs.CyclicLR(o, o.defaults["lr"], 1.0, n // 4),
    "sequential": lambda o, n: lrs.SequentialLR(o, [warmup(o, n), lrs.CosineAnnealingLR(o, n)], [n // 4]),
    "chained": lambda o, n: lrs.ChainedScheduler([warmup(o, n), lrs.ExponentialLR(o, 0.9)]),
    "partial": lambda o, n: lrs.LambdaLR(o, functools.partial(linear_decay, total=n)),
    "closure": lambda o, n: lrs.LambdaLR(o, lambda step: 1 - step / n),
    "multiplicative": lambda o, n: lrs.MultiplicativeLR(o, lambda step: 1 - 1 / n),
    "custom": CustomDecay,
    "callable": lambda o, n: lrs.LambdaLR(o, DecayFunction(n)),
}
FUNCTIONS = ("partial", "closure", "multiplicative")


def plateau(optimizer, patience):
    return lrs.ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)


def make(schedule=None, length=20, lr=0.1, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1))
    parts = {"optimizer": torch.optim.Adam(model[0].parameters(), lr=lr, **options)}
    if schedule:
        parts["scheduler"] = SCHEDULES.get(schedule, schedule)(parts["optimizer"], length)
    return SharedState(model, parts)


def again(state):
    return SharedState(state.model, {name: part for name, part in state.parts.items() if name != "model"})


def train(state, steps):
    """Take some steps, and return the learning rates that they used."""
    used = []
    for _ in range(steps):
        state.extend_schedules()
        used += [float(group["lr"]) for group in state.parts["optimizer"].param_groups]
        state.model(torch.ones(1, 2)).sum().backward()
        state.parts["optimizer"].step()
        state.model.zero_grad()
        if scheduler := state.parts.get("scheduler"):
            scheduler.step(*[1.0] * isinstance(scheduler, lrs.ReduceLROnPlateau))
    return used


def snapshot(state, metadata=True):
    value = Content.copy_of(Position(), state.read()).value
    return {key: each for key, each in value.items() if metadata or key != METADATA_KEY}


def differences(a, b):
    return {key: (a[key], b[key]) for key in a if key in b and a[key] != b[key]}


def of_model(model):
    return SharedState(model, {"optimizer": torch.optim.SGD(model.parameters())})


# ----------------------------------------------------------------------- settings
def test_hyperparameters_are_named_with_both_values():
    assert differences(make().settings, make(lr=0.03, betas=(0.5, 0.9)).settings) == {
        "optimizer.param_groups[0].lr": ("0.1", "0.03"),
        "optimizer.param_groups[0].betas": ("[0.9, 0.999]", "[0.5, 0.9]"),
    }
    assert "parts" in differences(make().settings, make("step").settings)


@pytest.mark.parametrize(
    "options",
    [{"lr": torch.tensor(0.1)}, {"lr": math.nextafter(0.1, 1)}, {"fused": True}, {"weight_decay": 0.0}],
)
def test_equivalent_options_are_equal(options):
    assert make(**options).settings == make().settings


@pytest.mark.parametrize("schedule", [*SCHEDULES, plateau])
def test_schedules_differ_by_settings_and_not_by_progress(schedule):
    state = make(schedule)
    assert differences(state.settings, make(schedule, 40).settings)
    train(state, 12)
    assert again(state).settings == make(schedule).settings
    renamed = SharedState(
        state.model, {"other": state.parts["optimizer"], "scheduler": state.parts["scheduler"]}
    )
    assert {
        key.replace("other.", "optimizer."): text for key, text in renamed.settings.items() if "." in key
    } == {key: text for key, text in state.settings.items() if "." in key}


def test_a_new_team_on_a_changed_optimizer_still_matches():
    state = make(plateau, 0)
    train(state, 4)
    add_group(state)
    assert again(state).settings == make(plateau, 0).settings


def test_attributes_that_a_lambda_reads_are_settings():
    def schedule(optimizer, length):
        args = argparse.Namespace(warmup=length, rank=length)
        return lrs.LambdaLR(optimizer, lambda step: step / args.warmup)

    found = differences(make(schedule, 5).settings, make(schedule, 6).settings)
    assert found == {"scheduler.lr_lambdas[0].args.warmup": ("5", "6")}


def test_only_the_numeric_arguments_of_a_custom_scheduler_are_settings():
    other = make(functools.partial(CustomDecay, verbose=True, log_file="rank1"), 40)
    assert differences(make("custom").settings, other.settings) == {"scheduler.total": ("20", "40")}


def test_a_large_model_names_the_tensor_that_differs():
    def build(odd):
        model = nn.Sequential(*[nn.Linear(2, 3 if index == odd else 2) for index in range(250)])
        optimizer = torch.optim.Adam([{"params": layer.parameters()} for layer in model])
        return SharedState(model, {"optimizer": optimizer}).settings

    assert len(build(None)) <= 200
    assert max(map(len, build(None).values())) <= 256
    assert "float32 [3, 2] (137.weight)" in differences(build(None), build(137))["model.*.weight"][1]
    found = differences(of_model(nn.Linear(1, 1)).settings, of_model(nn.Linear(1, 1).double()).settings)
    assert found["model dtypes"] == ("float32", "float64")


def test_compiled_submodules_match_and_load():
    class Compiled(nn.Module):  # has the same names as torch.compile's wrapper, without its import time
        def __init__(self, module):
            super().__init__()
            self._orig_mod = module

    plain = of_model(nn.Sequential(nn.Linear(2, 2)))
    compiled = of_model(Compiled(nn.Sequential(Compiled(nn.Linear(2, 2)))))
    assert plain.settings == compiled.settings
    compiled.load(snapshot(plain), "the state")
    assert torch.equal(compiled.optimized()[0], plain.optimized()[0])


def test_config_types_are_interchangeable():
    @dataclasses.dataclass
    class Data:
        model: dict
        tags: set

    class Model(pydantic.BaseModel):
        model: dict
        tags: set

    values = {"model": {"width": 8}, "tags": {"a", "b", "c"}}
    expected = config_settings(values)
    assert expected["config.model.width"] == "8"
    for kind in (Data, Model, argparse.Namespace):
        assert config_settings(kind(**values)) == expected


def test_different_configs_differ_in_a_shared_field():
    large = {f"key{index:03}": index for index in range(500)}
    configs = [None, {}, "a", 1, "1", {"a": 1}, {"a": 1, "b": 1}, {"a": {}}, {"a": {"b": 1}}, large]
    fields = [config_settings(each) for each in [*configs, large | {"key499": 0}]]
    assert all(differences(a, b) for index, a in enumerate(fields) for b in fields[:index])


def test_any_change_of_a_config_is_a_change_of_settings():
    def changes(*configs):
        return setups.changed_settings(*(setups.make_setup(config_settings(each), {}, 0) for each in configs))

    assert changes(None, None) == []
    assert changes({"a": 1}, {"a": 2}) == ["config.a was 2, and is now 1"]
    assert changes({"a": 1}, None)
    assert changes({"a": 1}, {"a": 1, "b": 1})
    for value in (1, "x" * 200):  # too many fields to list
        large = {f"key{index:03}": value for index in range(500)}
        assert changes(large, large) == []
        assert changes(large, large | {"key499": 0})
        assert changes(large, large | {"a": 0})


def test_settings_that_exceed_a_heartbeat_raise_no_false_alarm():
    config = {f"file{index:03}": "x" * 200 for index in range(190)}

    def setup(config, **more):
        return setups.make_setup(config_settings(config) | make().settings | more, {}, 0)

    ours = setup(config, whole_batches="False")
    assert "config.file189" not in ours.settings
    assert setups.differences(ours, setup(config, whole_batches="False", nnodes="1:4")) == []
    assert setups.differences(ours, setup(config, whole_batches="False", from_a_later_torch="1")) == []
    (difference,) = setups.differences(ours, setup(config, whole_batches="True"))
    assert difference.startswith("whole_batches is False here, but True there (use one batch size")
    assert setups.differences(ours, setup(config | {"file189": ""}, nnodes="1:4"))


@pytest.mark.parametrize("value", [object(), str(object()), [lambda: 0]], ids=["object", "text", "lambda"])
def test_unstable_config_values_are_refused(value):
    with pytest.raises(ConfigError, match="config.a is or contains .* Pass a name"):
        config_settings({"a": value})


# ----------------------------------------------------------------------- parameter groups
def add_group(state, function=None):
    state.parts["optimizer"].add_param_group({"params": state.model[1].parameters(), "lr": 0.5})
    scheduler = state.parts.get("scheduler")
    if hasattr(scheduler, "base_lrs"):
        scheduler.base_lrs.append(0.5)
    if hasattr(scheduler, "lr_lambdas"):
        scheduler.lr_lambdas.append(function or scheduler.lr_lambdas[0])


@pytest.mark.parametrize("schedule", [None, "cosine", "closure"])
@pytest.mark.parametrize("adds_again", [False, True])
def test_a_joining_member_gets_added_groups(schedule, adds_again):
    donor = make(schedule)
    train(donor, 3)
    add_group(donor)
    train(donor, 2)
    joining = make(schedule, foreach=True)
    joining.load(snapshot(donor), "the state")
    if adds_again:
        add_group(joining)
    assert [group["foreach"] for group in joining.parts["optimizer"].param_groups] == [True, True]
    assert train(joining, 3) == train(donor, 3)
    torch.testing.assert_close(joining.model.state_dict(), donor.model.state_dict())


def test_a_rollback_removes_added_groups():
    state = make("closure")
    before = snapshot(state)
    add_group(state, lambda step: 0.25)
    train(state, 2)
    after = snapshot(state)
    state.load(before, "the state")
    assert train(state, 2) == train(make("closure"), 2)
    state.load(after, "the state")
    assert train(state, 1)[1] == 0.125
    with pytest.raises(ConfigError, match="group 1 was added during training with its own function"):
        make("closure").load(after, "the state")


@pytest.mark.parametrize("damage", ["model", "scheduler"])
def test_a_failed_load_changes_nothing(damage):
    donor = make("closure")
    add_group(donor)
    train(donor, 3)
    saved = snapshot(donor)
    saved[damage].popitem()
    state = make("closure")
    with pytest.raises(ConfigError, match=f"its {damage} does not match"):
        state.load(saved, "the state")
    assert seal(Position(), Content.copy_of(Position(), state.read()).value) == seal(
        Position(), snapshot(make("closure"))
    )


def test_other_initial_groups_are_refused():
    with pytest.raises(ConfigError, match="group 0 has 1.bias only in the script"):
        of_model(make().model).load(snapshot(make()), "the state")


# ----------------------------------------------------------------------- resuming
def resume(state, saved, script=False):
    return state.resume(saved, "the checkpoint", use_script_settings=script)


@pytest.mark.integration
@pytest.mark.parametrize("metadata", [True, False])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_resuming_with_changed_settings(schedule, metadata):
    first = make(schedule)
    train(first, 12)
    assert resume(make(schedule), snapshot(first, metadata)) == []

    changed = make(schedule, 40, lr=0.2)
    assert resume(changed, snapshot(first, metadata), script=True)[0].startswith("Applied")
    assert resume(make(schedule, 40, lr=0.2), snapshot(changed)) == []
    assert all(each["step"] == 12 for each in changed.parts["optimizer"].state.values())
    assert train(changed, 20) == pytest.approx(train(make(schedule, 40, lr=0.2), 32)[12:])

    kept = make(schedule, 40)
    lines = resume(kept, snapshot(first, metadata))
    if schedule in FUNCTIONS:
        assert lines == []
    else:
        assert 'resume="always"' in lines[0]
        assert resume(make(schedule, 40), snapshot(kept)) == lines
        assert train(kept, 5) == train(first, 5)


def test_a_learning_rate_set_by_hand_is_progress():
    first = make()
    first.parts["optimizer"].param_groups[0]["lr"] = 0.01
    assert resume(make(), snapshot(first)) == []
    assert "lr is 0.2 in the script, but 0.1 in the checkpoint" in resume(make(lr=0.2), snapshot(first))[0]
    for options, expected in [({"weight_decay": 0.1}, 0.01), ({"lr": 0.2}, 0.2)]:
        state = make(**options)
        resume(state, snapshot(first), script=True)
        assert train(state, 1) == [expected]


def test_plateau_reductions_are_kept():
    first = make(plateau, 0)
    train(first, 3)
    assert resume(make(plateau, 0), snapshot(first, metadata=False)) == []
    state = make(plateau, 5, lr=0.4)
    resume(state, snapshot(first), script=True)
    assert train(state, 3) == pytest.approx([0.1] * 3)
    assert state.parts["scheduler"].best == 1.0


def test_the_script_can_change_a_custom_scheduler_that_needs_a_metric():
    class Patient(lrs.LRScheduler):
        def __init__(self, optimizer, patience):
            self.optimizer = optimizer
            self.patience = patience
            self.best = math.inf

        def step(self, metric):
            self.best = min(self.best, metric)

    first = make(Patient, 2)
    first.parts["scheduler"].step(0.5)
    state = make(Patient, 7)
    resume(state, snapshot(first), script=True)
    assert (state.parts["scheduler"].patience, state.parts["scheduler"].best) == (7, 0.5)


@pytest.mark.parametrize("schedule", ["step", "cosine", "closure"])
def test_added_groups_keep_their_learning_rate(schedule):
    first = make(schedule)
    train(first, 6)
    add_group(first)
    train(first, 6)
    state = make(schedule, lr=0.2)
    resume(state, snapshot(first), script=True)
    expected = train(first, 1)
    assert train(state, 1) == pytest.approx([2 * expected[0], expected[1]])


@pytest.mark.parametrize("schedule", ["sequential", "onecycle"])
def test_the_script_can_replace_the_scheduler(schedule):
    first = make("step")
    train(first, 12)
    state = make(schedule)
    assert "instead of StepLR" in resume(state, snapshot(first), script=True)[0]
    assert train(state, 3) == pytest.approx(train(make(schedule), 15)[12:])


def test_a_nested_one_cycle_keeps_its_last_rate_for_extra_steps():
    def schedule(optimizer, length):
        cycle = lrs.OneCycleLR(optimizer, 0.1, total_steps=length - 5)
        return lrs.SequentialLR(optimizer, [warmup(optimizer, length), cycle], [5])

    assert train(make(schedule, 20), 24)[19:] == pytest.approx([0.1 / 25 / 1e4] * 5)


def test_a_group_that_the_script_dropped_is_reported():
    first = make()
    add_group(first)
    assert "group count is 1 in the script" in resume(make(), snapshot(again(first)))[0]


def positional(state):
    """Return the state of a script that passes its scheduler to Team without a keyword."""
    return SharedState(
        state.model, {"optimizer": state.parts["optimizer"], "part3": state.parts["scheduler"]}
    )


@pytest.mark.parametrize("metadata", [True, False])
def test_a_part_that_the_checkpoint_lacks_is_reported(metadata):
    saved = snapshot(positional(make("cosine")), metadata)
    (line,) = resume(make("cosine"), saved)
    assert "The state of scheduler was not restored" in line
    assert "model, optimizer, part3." in line
    assert resume(make("cosine"), {"model": saved["model"]}) == []  # weights that were imported through DCP


def test_messages_name_a_positional_argument_by_its_class():
    def compare(*states):
        return setups.differences(*(setups.make_setup(each.settings, {}, 0) for each in states))

    short, long, step = (positional(make(*each)) for each in [("cosine", 20), ("cosine", 40), ("step",)])
    field = "CosineAnnealingLR.T_max (argument 3 of Team)"
    assert compare(short, long) == [f"{field} is 20 here, but 40 there"]
    assert "argument 3 of Team is CosineAnnealingLR here, but StepLR there" in compare(short, step)
    nested = compare(positional(make("sequential", 20)), positional(make("sequential", 21)))
    assert nested == ["SequentialLR.schedulers[1].T_max (argument 3 of Team) is 20 here, but 21 there"]

    saved = snapshot(short)
    assert "part3" in saved
    assert f"{field} is 40 in the script, but 20 in the checkpoint" in resume(long, saved)[0]
    assert f"{field} is now 40 instead of 20" in resume(long, saved, script=True)[0]
    assert "argument 3 of Team is StepLR in the script" in resume(step, saved)[0]
    assert "state of StepLR (argument 3 of Team) was not" in resume(step, snapshot(make("step")))[0]
    with pytest.raises(ConfigError, match=r"its LambdaLR \(argument 3 of Team\) does not match"):
        resume(positional(make("closure")), saved)


def test_scaler_settings():
    def build(**options):
        state = make()
        scaler = torch.amp.GradScaler("cpu", **options)
        return SharedState(state.model, {"optimizer": state.parts["optimizer"], "scaler": scaler})

    assert differences(build().settings, build(enabled=False).settings) == {
        "scaler.enabled": ("True", "False")
    }
    state = build(growth_interval=5)
    resume(state, snapshot(build(init_scale=4.0)), script=True)
    assert (state.parts["scaler"].get_growth_interval(), state.parts["scaler"].get_scale()) == (5, 4.0)


def test_a_scaler_on_only_one_member_is_explained_by_fp16():
    model = nn.Linear(2, 2)
    plain, scaled = (
        setups.make_setup(SharedState(model, parts).settings, {}, 0)
        for parts in ({}, {"scaler": torch.amp.GradScaler("cpu")})
    )
    assert setups.differences(scaled, plain)[0] == (
        "the training precision is float32 with a GradScaler here, but float32 there (give "
        "all members the same bf16= and fp16=, or the same mixed_precision= or precision=)"
    )
