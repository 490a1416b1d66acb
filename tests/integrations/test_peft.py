"""LoRA and QLoRA models from PEFT in a Team: which parameters are the base, joining, and resuming."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import torch
from support.team.members import Members, note
from support.team.teams import ENDLESS, make_exchange, stop_once_joined

from frogzmq import Checkpoint, ConfigError, Team
from frogzmq.fabric.wire.team import Position
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState

pytestmark = [pytest.mark.torch, pytest.mark.ecosystem, pytest.mark.soak, pytest.mark.timeout(400)]
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytest.importorskip("bitsandbytes")

ROWS = torch.randint(0, 32, (24, 8), generator=torch.Generator().manual_seed(0))
SIZES = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
FOUR_BITS = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """Save two models with tied embeddings that differ only in one weight."""
    config = transformers.LlamaConfig(vocab_size=32, tie_word_embeddings=True, attention_bias=True, **SIZES)
    model = transformers.LlamaForCausalLM(config)
    directories = [tmp_path_factory.mktemp("base") for _ in range(2)]
    for directory in directories:
        model.save_pretrained(directory)
        model.model.layers[0].mlp.up_proj.weight.data *= 3  # the same 4-bit values, with other scales
    return directories


def load_qlora(base: Path, seed: int, quantization: dict = FOUR_BITS) -> torch.nn.Module:
    torch.manual_seed(seed)
    config = transformers.BitsAndBytesConfig(**quantization)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        base, quantization_config=config, device_map="cpu"
    )
    return peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM")).train()


def logits(model: torch.nn.Module) -> list[float]:
    return model(ROWS[:1]).logits[0, -1].tolist()


def train(base: Path, seed: int, directory: Path, mode: str, exchange: str) -> list[float]:
    model = load_qlora(base, seed)
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01)
    options = {"checkpoint": directory, "resume": "always", "frozen": mode}
    team = Team(model, optimizer, exchange=make_exchange(exchange, model), **options)
    shared_steps = []
    for x in team.batches(ROWS, 4, steps=ENDLESS):
        team.backward(model(x, labels=x).loss)
        optimizer.step()
        optimizer.zero_grad()
        note(team.step)
        stop_once_joined(team, 2, shared_steps)
    return logits(model)


@pytest.mark.parametrize(("mode", "exchange"), [("share", "exact"), ("verify", "exact"), ("share", "diloco")])
def test_qlora_joins_and_resumes(members: Members, bases, tmp_path: Path, mode: str, exchange: str) -> None:
    member = partial(train, mode=mode, exchange=exchange)
    joining_base = bases[mode == "share"]
    (first,) = members.start(partial(member, bases[0], 0, tmp_path / "a"))
    members.collect_until(lambda: len(first.notes) > 3 or first.has_exited)
    (second,) = members.start(partial(member, joining_base, 1, tmp_path / "b"))
    members.finish()
    (resumed,) = members.start(partial(member, joining_base, 2, tmp_path / "b"))
    members.finish()
    assert [each.error for each in members.all] == [None] * 3
    assert first.value == second.value == resumed.value != logits(load_qlora(bases[0], 0))
    for each in (second, resumed):
        assert ("up_proj.weight had different values" in each.log) == (mode == "share")
    saved = Checkpoint(tmp_path / "a").load().value["model"]
    assert all("lora_" in name for name in saved) == (mode == "verify")


def started(model: torch.nn.Module, verify: bool = True) -> SharedState:
    state = SharedState(model, {"optimizer": torch.optim.SGD(model.parameters())}, verify)
    state.base.start()
    return state


def snapshot(state: SharedState) -> dict:
    return Content.copy_of(Position(), state.read()).value


@pytest.mark.parametrize("quantization", [FOUR_BITS, {"load_in_8bit": True}], ids=["4 bits", "8 bits"])
def test_scales_are_part_of_a_quantized_base(bases, quantization: dict) -> None:
    for verify in (False, True):
        state = started(load_qlora(bases[0], 0, quantization), verify)
        before = snapshot(state)
        expected = logits(state.model)
        state.load(before, "an earlier state")  # a forward pass has moved the scales of an 8-bit layer
        other = started(load_qlora(bases[1], 1, quantization), verify)
        if verify:
            with pytest.raises(ConfigError, match=r"different base model.*up_proj"):
                other.load(before, "a checkpoint")
        else:
            other.load(before, "a checkpoint")
            assert logits(other.model) == expected


def test_newly_initialized_frozen_layers_are_shared(tmp_path: Path) -> None:
    config = transformers.BertConfig(vocab_size=32, **SIZES)
    transformers.BertForMaskedLM(config).save_pretrained(tmp_path)  # it has no pooler and no classifier

    def load(seed: int) -> SharedState:
        torch.manual_seed(seed)
        model = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path)
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="SEQ_CLS")).eval()
        for name, parameter in model.named_parameters():
            if "lora_A" in name:  # as in LoRA-FA
                parameter.requires_grad_(False)
        return started(model)

    first, second = load(0), load(1)
    assert first.base.start() == second.base.start()
    saved = snapshot(first)
    kinds = ("lora_A", "lora_B", "pooler", "original_module", "modules_to_save")
    assert {next((kind for kind in kinds if kind in name), name) for name in saved["model"]} == set(kinds)
    second.load(saved, "the team's state")
    torch.testing.assert_close(second.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
