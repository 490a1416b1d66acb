"""The integrations save what the merge needs to know beside an adapter."""

from __future__ import annotations

import json
import pickle
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.model_commands import edit_json, isolated_hub_cache, run  # noqa: F401
from support.frameworks.saved_models import add_adapter, auto_class, make_batch, nf4, save_adapter, save_model
from support.frameworks.tiny_llama import VOCABULARY, make_tokenizer

from frogzmq.integrations.adapter_record import RECORD_FILE, read_record, record_with_adapters

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(find_spec, ["trl", "lightning", "bitsandbytes"])),
        reason="needs TRL, Lightning and bitsandbytes",
    ),
    pytest.mark.filterwarnings("ignore::UserWarning:peft.*"),
]

END_OF_TURN = 30


def load(directory, **options):
    return auto_class("llama").from_pretrained(directory / "base", device_map="cpu", **options)


def train_with_trl(directory):
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    from frogzmq.integrations.transformers import prepare_trainer

    tokenizer = make_tokenizer()
    tokenizer.add_special_tokens({"extra_special_tokens": [f"w{END_OF_TURN}"]})
    tokenizer.chat_template = "{% for message in messages %}{{ message.content }} w30 {% endfor %}"
    chat = [{"role": "user", "content": "w03"}, {"role": "assistant", "content": "w04"}]
    config = SFTConfig(str(directory / "adapter"), max_steps=1, use_cpu=True, bf16=False, report_to=[])
    data = Dataset.from_dict({"messages": [chat] * 8})
    trainer = SFTTrainer(add_adapter(load(directory)), config, train_dataset=data, processing_class=tokenizer)
    prepare_trainer(trainer).train()
    trainer.save_model()
    assert read_record(directory / "adapter" / "checkpoint-1") is not None


def load_with_stop_token(directory):
    model = load(directory)
    model.generation_config.eos_token_id = [1, END_OF_TURN]
    return add_adapter(model)


def save_with_accelerate(directory):
    from frogzmq.integrations.accelerate import TeamAccelerator

    accelerator = TeamAccelerator(cpu=True)
    model = accelerator.prepare(load_with_stop_token(directory))
    accelerator.unwrap_model(model).save_pretrained(directory / "adapter")


def train_with_lightning(directory):
    import lightning

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = load_with_stop_token(directory)

        def training_step(self, tokens):
            return self.model(tokens, labels=tokens).loss

        def configure_optimizers(self):
            return torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=0.1)

    module = Module()
    options = {"max_steps": 1, "accelerator": "cpu", "logger": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(strategy=TeamStrategy(), **options)
    trainer.fit(module, torch.utils.data.DataLoader(list(make_batch()["input_ids"]), batch_size=2))
    module.model.save_pretrained(directory / "adapter")


@pytest.mark.table("merges", in_ci=["train_with_trl"])
@pytest.mark.parametrize("script", [train_with_trl, save_with_accelerate, train_with_lightning])
def test_a_merged_model_stops_where_the_trained_one_did(members, tmp_path, caplog, script):
    save_model(tmp_path / "base")
    (member,) = members.start(partial(script, tmp_path))
    members.finish()
    assert member.error is None
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    merged = auto_class("llama").from_pretrained(tmp_path / "merged")
    assert merged.generation_config.eos_token_id == [1, END_OF_TURN]
    assert merged.config.use_cache
    assert "does not record" not in caplog.text


def save_recorded(directory, model, name="adapter"):
    adapted = add_adapter(model)
    record_with_adapters(adapted)
    adapted.save_pretrained(directory / name)
    return adapted


def test_the_record_affects_neither_loading_nor_pickling(tmp_path):
    from frogzmq.integrations.transformers import load_model

    save_model(tmp_path / "base")
    adapted = save_recorded(tmp_path, load_model(auto_class("llama"), tmp_path / "base", device_map="cpu"))
    pickled = pickle.dumps(adapted)
    loaded = auto_class("llama").from_pretrained(tmp_path / "adapter")
    torch.testing.assert_close(loaded(**make_batch()).logits, adapted.eval()(**make_batch()).logits)
    assert b"frogzmq." not in pickled
    copy = pickle.loads(pickled)
    torch.testing.assert_close(copy.eval()(**make_batch()).logits, loaded(**make_batch()).logits)
    copy.save_pretrained(tmp_path / "copy")
    assert (tmp_path / "copy" / "adapter_model.safetensors").is_file()


def test_members_with_other_dtypes_and_paths_record_the_same_configuration(tmp_path):
    records = []
    for name, dtype in (("first", torch.float32), ("second", torch.bfloat16)):
        save_model(tmp_path / name / "base")
        quantization = nf4(bnb_4bit_compute_dtype=dtype)
        save_recorded(tmp_path / name, load(tmp_path / name, dtype=dtype, quantization_config=quantization))
        records.append(read_record(tmp_path / name / "adapter"))
    assert records[0].config == records[1].config


def test_added_embeddings_are_saved_without_a_connection(tmp_path, monkeypatch, hub):
    from huggingface_hub import constants

    save_model(tmp_path / "hub" / "model")
    model = auto_class("llama").from_pretrained("org/model")
    model.resize_token_embeddings(VOCABULARY + 2, mean_resizing=False)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    adapted = save_recorded(tmp_path, model)
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    merged = auto_class("llama").from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged.state_dict(), adapted.merge_and_unload().state_dict())


def test_options_replace_recorded_fields_and_a_named_base_keeps_its_values(tmp_path):
    from frogzmq.integrations.transformers import merge_adapter

    save_model(tmp_path / "base")
    save_recorded(tmp_path, load(tmp_path, quantization_config=nf4(), max_position_embeddings=77))
    merge_adapter(tmp_path / "adapter", tmp_path / "merged", base=tmp_path / "base", attention_dropout=0.25)
    merged = auto_class("llama").from_pretrained(tmp_path / "merged")
    assert (merged.config.max_position_embeddings, merged.config.attention_dropout) == (77, 0.25)
    expected = auto_class("llama").from_pretrained(tmp_path / "adapter")
    torch.testing.assert_close(merged(**make_batch()).logits, expected(**make_batch()).logits)


def test_a_record_of_other_weights_is_ignored_and_a_damaged_one_is_refused(tmp_path):
    save_model(tmp_path / "base")
    save_recorded(tmp_path, load(tmp_path, max_position_embeddings=77))
    other = save_model(tmp_path / "other", "qwen3")
    assert "type llama" in run("merge", tmp_path / "adapter", tmp_path / "merged", "--base", other, code=2)

    save_adapter(tmp_path / "adapter", load(tmp_path))
    run("merge", tmp_path / "adapter", tmp_path / "merged")
    assert json.loads((tmp_path / "merged" / "config.json").read_text())["max_position_embeddings"] != 77

    edit_json(tmp_path / "adapter" / RECORD_FILE, format=2)
    assert "a newer release of frogzmq" in run("merge", tmp_path / "adapter", tmp_path / "again", code=2)
