"""Merges a PEFT adapter into its base model, with only a few blocks in memory at a time.

The base is streamed, and PEFT's own ``merge_and_unload`` runs on it. The merges of streamed layers are
postponed until their block is read. Each block then becomes one shard of the checkpoint.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from huggingface_hub import snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError
from peft import MODEL_TYPE_TO_PEFT_MODEL_MAPPING, PeftConfig, PeftModel, load_peft_weights
from peft.tuners.tuners_utils import BaseTunerLayer
from transformers.utils import CONFIG_NAME

from frogzmq.errors import ConfigError
from frogzmq.integrations.transformers.loading import Loader
from frogzmq.integrations.transformers.merged_checkpoint import (
    COMPANION_FILES,
    Merges,
    new_directory,
    write_model,
)
from frogzmq.integrations.transformers.repositories import (
    explaining_errors,
    find_file,
    read_config,
    saved_class,
)
from frogzmq.streaming.placement import Budgets
from frogzmq.streaming.tensor import streams_of
from frogzmq.text import list_some

_ADAPTER_CONFIG = "adapter_config.json"
_ACCESS_OPTIONS = ("cache_dir", "local_files_only", "token")  # these also apply to the adapter
_BASE_OPTIONS = (*_ACCESS_OPTIONS, "revision", "subfolder")
_AUTO_CLASSES = {
    "CAUSAL_LM": "AutoModelForCausalLM",
    "FEATURE_EXTRACTION": "AutoModel",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
}
_INITIALIZATIONS_THAT_WRITE = ("pissa", "olora", "corda", "loftq")  # PEFT repeats them when it loads
_CLASSIFIER = re.compile(r"base_model\.model\.(score|classifier(\.\d+)?|class\w+\.out_proj)\.weight")
_OTHER_BASE = (
    "If the training script changed the model's shape, pass the same options to merge_adapter(), or a base "
    "with that shape to --base."
)
_COPY = re.compile(r"\.(original_module|modules_to_save)\.")


def merge_adapter(adapter: str, output: Path, base: str | None, model_class: Any, **options: Any) -> None:
    """Implement ``frogzmq.integrations.transformers.merge_adapter``."""
    access = _select(options, _ACCESS_OPTIONS)
    with new_directory(output) as directory:
        with explaining_errors(f"Cannot read the adapter {adapter}"):
            adapter_directory = _fetch_companions(adapter, _ADAPTER_CONFIG, access)
            config = PeftConfig.from_pretrained(adapter, **access)
            _check_adapter(adapter, config)
            shapes = {key: each.shape for key, each in load_peft_weights(adapter, "cpu", **access).items()}
        if not base:
            base, options = config.base_model_name_or_path, {"revision": config.revision or "main"} | options
        if not base:
            raise ConfigError(f"{adapter} does not name its base model. Pass it with --base, or as base=.")
        with explaining_errors(f"Cannot load the base model {base} (pass --base or base= for another)"):
            base_directory = _fetch_companions(base, CONFIG_NAME, _select(options, _BASE_OPTIONS))
            model = _load_base(base, model_class, config, shapes, options)
        with explaining_errors(
            f"Cannot merge {adapter} into {base} as a {type(model).__name__}", _OTHER_BASE
        ):
            _resize_embeddings(model, shapes)
            merges = _unload(_load_adapter(model, adapter, config, access))
            write_model(model, merges, [adapter_directory, base_directory], directory, output)


def _select(options: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


def _check_adapter(adapter: str, config: Any) -> None:
    if config.is_prompt_learning or config.is_adaption_prompt:
        raise ConfigError(
            f"{adapter} cannot be merged, because it adds a prompt and changes no weights. Load it with "
            "peft.PeftModel.from_pretrained() instead."
        )
    if (
        (method := str(getattr(config, "init_lora_weights", "")))
        .lower()
        .startswith(_INITIALIZATIONS_THAT_WRITE)
    ):
        raise ConfigError(
            f"{adapter} cannot be merged block by block, because init_lora_weights={method!r} modifies the "
            "whole base model first. Use PEFT's merge_and_unload() on a machine that can hold the model."
        )


def _choose_class(adapter_config: Any, config: Any) -> Any:
    if (name := (adapter_config.auto_mapping or {}).get("base_model_class")) and hasattr(transformers, name):
        return getattr(transformers, name)
    if name := _AUTO_CLASSES.get(adapter_config.task_type):
        auto_class = getattr(transformers, name)
        if type(config) in auto_class._model_mapping or hasattr(config, "auto_map"):
            return auto_class
    return saved_class(config)  # also for a multimodal model that was trained as CAUSAL_LM


def _load_base(
    base: str,
    model_class: Any,
    adapter_config: Any,
    shapes: Mapping[str, torch.Size],
    options: dict[str, Any],
) -> Any:
    options = {"trust_remote_code": False} | options
    config = read_config(base, **_select(options, (*_BASE_OPTIONS, "trust_remote_code")))
    quantization = getattr(config, "quantization_config", None)
    if quantization and not quantization.get("load_in_4bit") and "quantization_config" not in options:
        raise ConfigError(
            f"Cannot merge into {base}, because it has a quantization other than bitsandbytes' 4 bits. Pass "
            "the unquantized model with --base, or as base=."
        )
    labels = next((shape[0] for key, shape in shapes.items() if _CLASSIFIER.fullmatch(key)), None)
    if labels not in (None, config.num_labels):
        options = {"num_labels": labels, "ignore_mismatched_sizes": True} | options
    options.pop("device_map", None)
    loader = Loader(torch.device("cpu"), Budgets(0, 0), log=lambda _: None)
    model_class = model_class or _choose_class(adapter_config, config)
    model, report = loader.load(model_class, base, **options | {"output_loading_info": True})
    new = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    if lost := sorted(name for name in new if f"base_model.model.{name}" not in shapes):
        raise ConfigError(
            f"Cannot merge into {base} as a {type(model).__name__}, because neither that model nor the "
            f"adapter has {list_some(lost, 2)}, which would get random values. Train with these layers in "
            "the adapter's modules_to_save, or pass a base that has them with --base, or as base=."
        )
    return model


def _resize_embeddings(model: Any, shapes: Mapping[str, torch.Size]) -> None:
    """Adopt the size of the embeddings that PEFT saves with an adapter if tokens were added."""
    if model.main_input_name != "input_ids":
        return
    embeddings = model.get_input_embeddings()
    name = next(name for name, each in model.named_modules() if each is embeddings)
    for key in (f"base_model.model.{name}.weight", f"base_model.model.{name}.base_layer.weight"):
        if key in shapes and shapes[key][0] != len(embeddings.weight):
            model.resize_token_embeddings(shapes[key][0], mean_resizing=False)


def _load_adapter(model: Any, adapter: str, config: Any, access: dict[str, Any]) -> Any:
    """Do what ``PeftModel.from_pretrained`` does, but require that the adapter matches the model."""
    adapted = MODEL_TYPE_TO_PEFT_MODEL_MAPPING.get(config.task_type, PeftModel)(model, config)
    # PEFT's own check also rejects the copies of resized embeddings that it saves with modules_to_save.
    options = {"torch_device": "cpu", "strict_adapter_check": "ignore", **access}
    renamings = getattr(model, "_checkpoint_conversion_mapping", None)
    keys = adapted.load_adapter(adapter, adapted.active_adapter, key_mapping=renamings, **options)
    if unmatched := [key for key in (*keys.missing_keys, *keys.unexpected_keys) if not _COPY.search(key)]:
        raise ConfigError(
            f"{adapter} does not match {model.name_or_path} as a {type(model).__name__}. Only one of them "
            f"has a place for {list_some(unmatched, 2)}. Pass the model that was trained with --base, or "
            "pass base= and model_class= to merge_adapter()."
        )
    return adapted


def _unload(adapted: Any) -> Merges:
    """Remove the adapter's layers from the base model, and return the merges that have yet to be done."""
    merges: Merges = {}

    def postpone(layer: Any, *args: Any, **kwargs: Any) -> None:
        del layer.merge  # which would keep the layer in a reference cycle
        merges.setdefault(layer.get_base_layer(), []).append(partial(layer.merge, *args, **kwargs))

    for layer in adapted.modules():
        if isinstance(layer, BaseTunerLayer) and streams_of(layer.get_base_layer()):
            layer.merge = partial(postpone, layer)
    adapted.merge_and_unload()
    return merges


def _fetch_companions(name: str, config_file: str, hub_options: dict[str, Any]) -> Path:
    """Return the directory that has a model's or an adapter's tokenizer and similar files, if any."""
    directory = find_file(name, config_file, **hub_options).parent
    if not os.path.isdir(name):
        prefix = f"{subfolder}/" if (subfolder := hub_options.get("subfolder")) else ""
        patterns = [prefix + each for group in COMPANION_FILES for each in group]
        with suppress(LocalEntryNotFoundError):  # without a connection, the cached ones have to do
            snapshot_download(
                name, allow_patterns=patterns, **_select(hub_options, (*_ACCESS_OPTIONS, "revision"))
            )
    return directory
