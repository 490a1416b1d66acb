"""A 4-bit base is recognized although its scales depend on the machine, and a different one is refused."""

from __future__ import annotations

import runpy
import shutil
import sys
from copy import deepcopy
from functools import partial
from pathlib import Path

import pytest
import torch
from support.team.members import note
from support.team.scripted import ScriptedTeam
from support.team.teams import make_exchange
from torch import nn

from frogzmq import Checkpoint, ConfigError, Team
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.protocol.setups import MeanScale, differences, frozen_fields, make_setup
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState

pytestmark = [pytest.mark.integration, pytest.mark.ecosystem]  # the first tier runs without bitsandbytes

with pytest.MonkeyPatch.context() as patch:
    patch.setitem(sys.modules, "kernels", None)  # bitsandbytes would look for a kernel on the Hub
    bnb = pytest.importorskip("bitsandbytes")

ROWS = torch.randn(32, 64, generator=torch.Generator().manual_seed(0))
STORED = Path(__file__).parents[1] / "stored" / "a890056"
WEIGHT = torch.randn(64, 128, generator=torch.Generator().manual_seed(1)) / 10
FINE_TUNED = WEIGHT + 1e-4 * torch.outer(ROWS[0], ROWS[1:3].flatten())
needs_repacking = pytest.mark.skipif(not bnb.functional.has_avx512bf16(), reason="needs AVX512-BF16")


def make_model(weight=WEIGHT, other_cpu=False, nested=True) -> nn.Sequential:
    """Return a 4-bit layer between two trained ones. ``other_cpu`` changes the last bits of its scales."""
    torch.manual_seed(0)
    layer = bnb.nn.Linear4bit(128, 64, bias=False, compress_statistics=nested, quant_type="nf4")
    layer.weight.data = weight.clone()
    scales = layer.to("cpu").weight.quant_state
    if other_cpu:
        scales.state2 = deepcopy(scales.state2)
        for each in (scales.offset, scales.state2.absmax, scales.state2.code):
            each.copy_(each.nextafter(torch.ones(())))
    return nn.Sequential(nn.Linear(64, 128), layer, nn.Linear(64, 1))


def trained(model: nn.Module) -> list[nn.Parameter]:
    return [each for each in model.parameters() if each.requires_grad]


def weights(model: nn.Module) -> list[float]:
    return nn.utils.parameters_to_vector(trained(model)).tolist()


@torch.no_grad()
def evaluate(model: nn.Module) -> None:
    model.eval()(ROWS)
    model.train()


def train(directory, steps, mode="verify", exchange="exact", evaluates=False, **model_options):
    model = make_model(**model_options)
    optimizer = torch.optim.SGD(trained(model), lr=0.05)
    options = {"checkpoint": directory, "resume": "always", "frozen": mode}
    team = Team(model, optimizer, exchange=make_exchange(exchange, model), **options)
    for x in team.batches(ROWS, 8, steps=steps, shuffle=False):
        note(team.step)
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if evaluates:
            evaluate(model)
    return weights(model)


def single_process(steps: int) -> object:
    model = make_model()
    optimizer = torch.optim.SGD(trained(model), lr=0.05)
    for x in ROWS.repeat(steps, 1).split(8)[:steps]:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return pytest.approx(weights(model), abs=1e-5)


@pytest.mark.parametrize(
    ("mode", "exchange"), [("verify", "exact"), ("verify", "diloco"), ("share", "exact")]
)
def test_a_member_on_another_cpu_joins_and_resumes(
    scripted: ScriptedTeam, tmp_path: Path, caplog, mode: str, exchange: str
) -> None:
    member = partial(train, mode=mode, exchange=exchange, evaluates=True)
    (first,) = scripted.start(partial(member, tmp_path / "a", 16))
    scripted.run_to(4)
    second = scripted.join(partial(member, tmp_path / "b", 16, other_cpu=True))
    scripted.finish()
    (resumed,) = scripted.start(partial(member, tmp_path / "a", 20, other_cpu=True))
    scripted.finish()
    assert second.notes
    assert first.value == second.value
    assert min(resumed.notes) == 16
    assert exchange == "diloco" or resumed.value == single_process(20)
    assert "different values" not in caplog.text
    assert ("1.weight" in Checkpoint(tmp_path / "a").load().value["model"]) == (mode == "share")


def started(model: nn.Module, verify: bool = True) -> tuple[SharedState, Setup, dict]:
    state = SharedState(model, {}, verify)
    setup = make_setup(state.settings | state.base.start(), {}, 0)
    return state, setup, Content.copy_of(Position(), state.read()).value


@pytest.mark.parametrize("nested", [True, False])
@pytest.mark.parametrize("weight", [WEIGHT * 2, WEIGHT * 1.001, FINE_TUNED], ids=["2", "1.001", "fine-tuned"])
def test_a_slightly_different_base_is_refused(weight: torch.Tensor, nested: bool) -> None:
    _, setup, saved = started(make_model(nested=nested))
    other, other_setup, _ = started(make_model(weight, nested=nested))
    (text,) = differences(setup, other_setup)
    assert text.startswith("the base models differ in the frozen parameter 1.weight (")
    with pytest.raises(ConfigError, match=r"different base model. The frozen parameter 1\.weight"):
        other.load(saved, "a checkpoint")


def test_a_checkpoint_with_the_base_of_another_cpu_does_not_replace_a_verified_one() -> None:
    state, _, _ = started(make_model())
    state.load(started(make_model(other_cpu=True), verify=False)[2], "a checkpoint")
    assert "1.weight" not in state.read()["model"]


def test_diloco_without_a_team_accepts_another_cpu() -> None:
    models = [make_model(), make_model()]
    models[1][1].weight.quant_state.offset.fill_(0.25)  # its text is shorter in the state dict
    first, second = (OuterState(each, DiLoCo(each, every=2)._settings).describe() for each in models)
    assert first == second


@needs_repacking
@pytest.mark.parametrize("nested", [True, False])
def test_a_base_that_was_repacked_before_the_team_is_restored_and_recognized(nested: bool) -> None:
    plain, repacked = make_model(nested=nested), make_model(nested=nested)
    evaluate(repacked)
    assert repacked[1].weight.quant_state.packing_format_for_cpu
    (first, setup, saved), (second, other_setup, other_saved) = started(plain), started(repacked)
    assert not differences(setup, other_setup)
    assert differences(started(make_model(WEIGHT * 1.05, nested=nested))[1], other_setup)
    first.load(other_saved, "a state")
    second.load(saved, "a state")
    expected, actual = (torch.autograd.grad(each(ROWS).sum(), each[0].weight) for each in (plain, repacked))
    torch.testing.assert_close(actual, expected, rtol=0.02, atol=0.02)


def test_scales_stay_comparable_in_a_setup_that_is_too_large() -> None:
    names = [f"layers.{index}.weight" for index in range(2000)]

    def setup(factor: float, last: float = 1.0) -> Setup:
        scales = dict.fromkeys(names, MeanScale(0.1234565 * factor)) | {names[-1]: MeanScale(0.1 * last)}
        fields = {f"config.{index}": "x" * 200 for index in range(200)}
        return make_setup(fields | frozen_fields(dict.fromkeys(names, "digest"), scales), {}, 0)

    assert setup(1 - 1e-7) != setup(1 + 1e-7)
    assert not differences(setup(1 - 1e-7), setup(1 + 1e-7))
    assert "layers.0.weight" in differences(setup(1), setup(1.001))[0]
    assert differences(setup(1), setup(1, last=2))[0].startswith("the frozen base is 2000 parameters")


@pytest.mark.usefixtures("in_process")
def test_a_checkpoint_of_release_a890056_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That release wrote it with ``qlora.py checkpoint-qlora 4``."""
    monkeypatch.setattr("frogzmq.Team", partial(Team, resume="always"))
    run = runpy.run_path(str(STORED / "qlora.py"))["train"]
    old = shutil.copytree(STORED / "checkpoint-qlora", tmp_path / "old")
    old_setup = Checkpoint(old).load().position.setup
    with pytest.raises(ConfigError, match="different base model"):
        run(old, 8, lambda base: base["weight.nested_absmax"].mul_(2))
    expected = pytest.approx(run(tmp_path / "new", 8)["head"], abs=1e-6)
    resumed = run(old, 8, lambda base: base["weight.nested_quant_map"].mul_(1 + 1e-7))  # another vector width
    assert resumed == {"steps": [4, 5, 6, 7], "head": expected}
    assert not differences(old_setup, Checkpoint(tmp_path / "new").load().position.setup, ["steps"])
