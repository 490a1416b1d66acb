"""Team(frozen=...): a frozen base is verified or shared, and an unrestorable state is reported early."""

from __future__ import annotations

import copy
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.team.scripted import ScriptedTeam
from support.team.teams import make_exchange
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

from frogzmq import Checkpoint, ConfigError, Team
from frogzmq.devices import digests
from frogzmq.fabric.wire.team import Position
from frogzmq.team.protocol.setups import differences, frozen_fields, make_setup
from frogzmq.team.state import frozen
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState

ROWS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
BASE = {"0.weight", "0.bias", "1.weight", "1.bias", "2.weight", "2.bias"}


def make_model(other_base: bool = False, seed: int = 0) -> nn.Sequential:
    """Return three frozen layers, two of them with a tied weight, and a head that depends on ``seed``."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4)).requires_grad_(False)
    model[2].weight = model[0].weight
    model[1].weight[2, 1] += other_base
    torch.manual_seed(seed)
    return model.append(nn.Linear(4, 1))


def values(model: nn.Module) -> dict[str, list]:
    return {name: each.tolist() for name, each in model.state_dict().items()}


def saved_keys(directory: Path) -> set[str]:
    return set(Checkpoint(directory).load().value["model"])


def train(directory, mode, steps, exchange="exact", unfreezes=False, **model_options):
    model = make_model(**model_options)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    options = {"checkpoint": directory, "resume": "always", "frozen": mode}
    team = Team(model, optimizer, exchange=make_exchange(exchange, model), **options)
    for x in team.batches(ROWS, 8, steps=steps, seed=0):
        if unfreezes:  # trains 1.bias in one step only
            model[1].bias.requires_grad_(team.step == 1)
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return values(model)


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_only_a_member_with_the_same_base_joins(
    scripted: ScriptedTeam, tmp_path: Path, exchange: str
) -> None:
    member = partial(train, steps=16, exchange=exchange, unfreezes=exchange == "exact")
    (first,) = scripted.start(partial(member, tmp_path / "a", "verify"))
    scripted.run_to(4)
    refused = scripted.join(partial(member, None, "verify", other_base=True))
    assert refused.error.startswith("Mismatch")
    assert "the base models differ in the frozen parameter 1.weight (load" in refused.error
    second = scripted.join(partial(member, tmp_path / "b", "verify", seed=1))
    scripted.finish()
    assert (first.error, second.error) == (None, None)
    assert first.value == second.value
    trained = {"3.weight", "3.bias"} | ({"1.bias"} if exchange == "exact" else set())
    assert {name for name, each in values(make_model()).items() if first.value[name] != each} == trained
    assert saved_keys(tmp_path / "a") == saved_keys(tmp_path / "b") == trained


@pytest.mark.integration
@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_checkpoints_load_in_both_modes(tmp_path: Path, caplog, exchange: str) -> None:
    run = partial(train, exchange=exchange)
    expected = {"verify": run(tmp_path / "verify", "verify", 4)}
    assert not caplog.text.count("frozen")
    expected["share"] = run(tmp_path / "share", "share", 4)
    assert exchange == "diloco" or expected["share"] == expected["verify"]  # DiLoCo depends on timing
    assert caplog.text.count('If all members load the same frozen weights, pass frozen="verify"') == 1
    assert saved_keys(tmp_path / "share") - saved_keys(tmp_path / "verify") == BASE
    for mode in ("verify", "share"):
        with pytest.raises(
            ConfigError, match=r"different base model. The frozen parameter 1\.weight differs"
        ):
            run(tmp_path / "verify", mode, 4, other_base=True)
        for written in ("verify", "share"):
            copy = shutil.copytree(tmp_path / written, tmp_path / f"{written}-{mode}")
            assert run(copy, mode, 4, seed=1) == expected[written]
            run(copy, mode, 8)
            assert saved_keys(copy) & BASE == (BASE if mode == "share" else set())
        assert "replaced" not in caplog.text
        # A checkpoint that has the base replaces a different one, which must then stay in the checkpoints.
        copy = shutil.copytree(tmp_path / "share", tmp_path / f"replacing-{mode}")
        for _ in range(2):
            assert run(copy, mode, 8, other_base=True)["1.weight"] == expected["share"]["1.weight"]
        assert "The frozen parameter 1.weight had different values in the checkpoint" in caplog.text
        assert saved_keys(copy) & BASE == (BASE if mode == "share" else {"1.weight"})
        caplog.clear()


def started(model: nn.Module, verify: bool = True) -> SharedState:
    state = SharedState(model, {"optimizer": torch.optim.Adam(model.parameters())}, verify)
    state.base.start()
    return state


def snapshot(state: SharedState) -> dict:
    return Content.copy_of(Position(), state.read()).value


def test_the_base_is_hashed_once_and_shared_when_it_changes(monkeypatch) -> None:
    model = make_model()
    model.insert(0, nn.Linear(100, 4, bias=False).requires_grad_(False))
    state = started(model)
    sizes = []
    digest = frozen.tensor_digest
    monkeypatch.setattr(frozen, "tensor_digest", lambda each: sizes.append(each.numel()) or digest(each))
    before = snapshot(state)
    state.load(before, "a state")
    model[4].bias.requires_grad_(False)
    assert set(state.read()["model"]) == {"4.weight", "4.bias"}
    assert 400 not in sizes
    model[0].weight[0, 1] += 1  # not one of the watched values
    model[1].weight.data.mul_(0.9)  # as in a moving average; it does not raise the tensor's version
    model[2].bias.requires_grad_()
    assert set(state.read()["model"]) == {"0.weight", "1.weight", "3.weight", "2.bias", "4.weight", "4.bias"}
    with pytest.raises(ConfigError, match=r"0\.weight and 2 more, but this member has changed them"):
        state.load(before, "a state")


def test_compiled_layers_do_not_change_the_base() -> None:
    model = make_model(seed=1)
    wrapper = nn.Module()  # torch.compile names its wrapped module like this, but takes seconds to import
    wrapper._orig_mod = model[1]
    model[1] = wrapper
    plain, compiled = started(make_model()), started(model)
    assert plain.base.start() == compiled.base.start()
    compiled.load(snapshot(plain), "a state")
    assert model[3].weight.equal(plain.model[3].weight)


def test_differences_are_named_in_a_large_model() -> None:
    def setup(count: int, changed: str = "") -> object:
        layers = [f"base_model.model.model.layers.{index}" for index in range(count)]
        names = [
            f"{layer}.self_attn.{kind}_proj.base_layer.weight" for layer in layers for kind in "abcdefghi"
        ]
        return make_setup(
            {"lr": "1"} | frozen_fields({name: name + changed * (name == changed) for name in names}), {}, 0
        )

    name = "base_model.model.model.layers.79.self_attn.i_proj.base_layer.weight"
    assert not differences(setup(80), setup(80))
    (text,) = differences(setup(80), setup(80, name))
    assert name in text
    (text,) = differences(setup(2000), setup(2000, name))  # too many to list
    assert text.startswith("the frozen base is 18000 parameters with the digest")
    modes = [make_setup(started(make_model(), verify).base.start(), {}, 0) for verify in (True, False)]
    (difference,) = differences(*modes)
    assert difference.startswith("the option frozen is verify here, but share there (pass the same value")


def test_digests_ignore_strides_and_copy_only_pieces(monkeypatch) -> None:
    monkeypatch.setattr(digests, "PIECE_BYTES", 64)
    copied = []
    copy = digests.download
    monkeypatch.setattr(digests, "download", lambda each: copied.append(each.nbytes) or copy(each))
    tensor = torch.randn(30, 5, 3).permute(2, 1, 0)
    digest = digests.tensor_digest(tensor.contiguous())
    assert not copied
    assert digests.tensor_digest(tensor) == digest != digests.tensor_digest(tensor.flatten())
    assert max(copied) <= 64
    assert digests.sample_values(tensor, 8).equal(digests.sample_values(tensor.contiguous(), 8))


@pytest.mark.usefixtures("in_process")
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_dcp_reads_and_writes_a_verified_run(tmp_path: Path) -> None:
    expected = train(tmp_path / "run", "verify", 4)
    model = make_model(seed=1)
    model_state, optimizer_state = get_state_dict(model, torch.optim.SGD(model.parameters(), momentum=0.5))
    state = {"model": model_state, "optimizer": optimizer_state}
    dcp.load(state, storage_reader=Checkpoint(tmp_path / "run").reader())
    assert values(model) == expected
    with pytest.raises(dcp.CheckpointException, match=r"frozen parameter 1\.weight"):
        dcp.load({"model": make_model(other_base=True)}, storage_reader=Checkpoint(tmp_path / "run").reader())
    dcp.save(state, storage_writer=Checkpoint(tmp_path / "import").writer())
    continued = train(shutil.copytree(tmp_path / "import", tmp_path / "next"), "verify", 4, seed=2)
    assert continued == train(shutil.copytree(tmp_path / "import", tmp_path / "shared"), "share", 4)
    assert not saved_keys(tmp_path / "next") & BASE


@pytest.mark.parametrize("mode", ["share", "verify"])
def test_weights_on_the_meta_device_are_refused_with_advice(mode: str) -> None:
    model = make_model()
    model[1].to("meta")
    with pytest.raises(ConfigError, match=r'model\.1\.weight and 1 more is on the meta.*device_map="cpu"'):
        Team(model, torch.optim.SGD(model[3].parameters()), frozen=mode)


class OneWay(nn.Linear):
    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}scale"] = torch.ones(1)


class Counter:
    def __init__(self, key: str = "count") -> None:
        self.key = key

    def state_dict(self):
        return {"count": 1}

    def load_state_dict(self, state):
        self.count = state[self.key]


@pytest.mark.parametrize("mode", ["share", "verify"])
def test_an_unrestorable_state_is_reported_before_the_first_step(mode: str, caplog) -> None:
    def create(model: nn.Module, **options) -> Team:
        return Team(model, torch.optim.SGD(model.parameters()), **{"frozen": mode} | options)

    def assert_reported(pattern: str, model: nn.Module, **options) -> None:
        if mode == "verify":
            with pytest.raises(ConfigError, match=pattern):
                create(model, **options)
        else:  # such a script ran in earlier releases
            create(model, **options)
            assert re.search(pattern, caplog.text)
            caplog.clear()

    assert_reported(r"(?s)model cannot load its own state dict.*4\.scale", make_model().append(OneWay(1, 1)))
    assert_reported(
        "counter cannot load its own state dict.*KeyError: 'total'", make_model(), counter=Counter("total")
    )
    with pytest.raises(ConfigError, match="frozen=True is not allowed"):
        create(make_model(), frozen=True)
    counter = Counter()
    assert create(make_model(), counter=counter)._state.read()["counter"] == {"count": 1}
    assert vars(counter) == {"key": "count"}  # the check leaves no trace
    assert not caplog.text
    model = make_model()
    model.register_state_dict_post_hook(lambda _, state, *__: state.__delitem__("3.bias"))
    model.register_load_state_dict_post_hook(lambda _, result: result.missing_keys.clear())
    state = create(model)._state
    saved, bias = copy.deepcopy(state.read()), model[3].bias.detach().clone()
    model[3].bias.data.add_(1)
    state.load(saved, "the state")
    assert torch.equal(model[3].bias, bias)  # although the state dict lacks it
