"""Trainers whose models ``from_pretrained`` has quantized or offloaded."""

from __future__ import annotations

import sys
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.tiny_llama import SGD, VOCABULARY, make_samples, make_tokenizer
from support.team.members import note, wait_for_members

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (find_spec("trl") and find_spec("bitsandbytes")), reason="needs TRL and bitsandbytes"
    ),
]

ARGUMENTS = SGD | {"use_cpu": True, "bf16": False, "max_steps": 6, "save_strategy": "no", "report_to": []}
OTHER_CPU = ["env", "ATEN_CPU_CAPABILITY=default"]


def save_base(directory):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, **sizes)).save_pretrained(directory / "base")


def load(directory, **options):
    from transformers import LlamaForCausalLM

    return LlamaForCausalLM.from_pretrained(directory / "base", **options)


def with_lora(model, directory, **arguments):
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    torch.manual_seed(0)
    return SFTTrainer(
        model,
        SFTConfig(str(directory / "out"), **ARGUMENTS | arguments),
        train_dataset=Dataset.from_list(make_samples(48, 0)),
        processing_class=make_tokenizer(),
        peft_config=LoraConfig(r=2, target_modules="all-linear"),
    )


def qlora(directory, **arguments):
    from transformers import BitsAndBytesConfig

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "kernels", None)  # bitsandbytes would look for a kernel on the Hub
        pytest.importorskip("bitsandbytes")
    print("Vector width:", torch.backends.cpu.get_cpu_capability())
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    return with_lora(load(directory, quantization_config=config, device_map="cpu"), directory, **arguments)


def lora(directory, **arguments):
    return with_lora(load(directory), directory, **arguments)


def load_offloaded(directory, module):
    device_map = dict.fromkeys(["model.embed_tokens", "model.layers", "model.norm", "lm_head"], "cpu")
    device_map |= {"model.rotary_emb": "cpu", module: "disk"}
    return load(directory, device_map=device_map, offload_folder=directory / "offload")


def offloaded(directory, module):
    return with_lora(load_offloaded(directory, module), directory)


def offloaded_reference(directory, **arguments):
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    texts = [" ".join(f"w{token:02}" for token in row["input_ids"]) for row in make_samples(48, 0)]
    columns = {"prompt": [text + " " for text in texts[:16]], "chosen": texts[16:32], "rejected": texts[32:]}
    return DPOTrainer(
        load(directory),
        load_offloaded(directory, "model.layers"),
        DPOConfig(str(directory / "out"), **ARGUMENTS | arguments),
        train_dataset=Dataset.from_dict(columns),
        processing_class=make_tokenizer(),
    )


def train(build, directory, is_member=True, waits=False, shift=0.0, **arguments):
    """Return the trained weights. With ``waits``, a second member must join before step 2.

    ``shift`` changes the initial weights, so that a joining member needs the state and cannot replay steps.
    """
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            note(state.global_step)
            if waits and state.global_step == 2:
                wait_for_members(trainer.team, 2)

    trainer = build(directory, **arguments)
    trained = [each for each in trainer.model.parameters() if each.requires_grad]
    trained[0].data += shift
    if is_member:
        prepare_trainer(trainer)
    trainer.add_callback(Observer)
    trainer.train()
    return torch.cat([each.detach().flatten() for each in trained])


def result(members, function):
    (member,) = members.start(function, others=0)
    members.finish(member)
    assert member.error is None
    return member.value


def start_and_wait(members, function):
    (first,) = members.start(partial(function, waits=True))
    members.collect_until(lambda: 2 in first.notes or first.has_exited)
    return first


@pytest.fixture
def directory(members, tmp_path):
    result(members, partial(save_base, tmp_path))
    return tmp_path


@pytest.mark.table("models")
def test_qlora_accepts_another_vector_width_and_names_a_different_bf16(members, directory):
    member = partial(train, qlora, directory)
    first = start_and_wait(members, member)
    (refused,) = members.start(partial(member, bf16=True))
    members.finish(refused)
    assert refused.error.startswith("Mismatch")
    assert "precision is bfloat16 here, but float32 there (give all" in refused.error
    assert "the same bf16=" in refused.error
    (second,) = members.start(partial(member, shift=1.0), prefix=OTHER_CPU)
    members.finish()
    assert (first.error, second.error) == (None, None)
    assert "Vector width: DEFAULT" in second.log
    assert second.notes[0] >= 2
    assert first.value.equal(second.value)
    torch.testing.assert_close(first.value, result(members, partial(member, is_member=False)))


@pytest.mark.table("models")
def test_members_may_differ_in_bf16_if_it_only_turns_on_autocast(members, directory):
    member = partial(train, lora, directory)
    first, second = members.start(member, partial(member, bf16=True))
    members.finish()
    assert (first.error, second.error) == (None, None)
    assert first.value.equal(second.value)
    stock = result(members, partial(member, is_member=False))
    torch.testing.assert_close(first.value, stock, rtol=0, atol=1e-3)


@pytest.mark.table("models", in_ci=["lm_head"])
@pytest.mark.parametrize("module", ["lm_head", "model.layers"])  # the stock trainer fails with the second
def test_an_offloaded_model_is_refused_with_advice(members, directory, module):
    (member,) = members.start(partial(train, offloaded, directory, module=module))
    members.finish()
    assert member.error.startswith(f"ConfigError: Team: The tensor model.base_model.model.{module}.")
    assert 'device_map={"": 0}' in member.error


@pytest.mark.table("models")
def test_an_offloaded_reference_model_works_unless_it_must_be_shared(members, directory):
    member = partial(train, offloaded_reference, directory)
    first = start_and_wait(members, member)
    (second,) = members.start(member)
    members.finish()
    assert (first.error, second.error) == (None, None)
    torch.testing.assert_close(second.value, result(members, partial(member, is_member=False)))
    (moving,) = members.start(partial(member, sync_ref_model=True))
    members.finish()
    assert "trainer.ref_model.model.layers.0" in moving.error
    assert "is on the meta device" in moving.error
