"""Merges a PEFT adapter into its base model, with only a few blocks in memory at a time.

The base is streamed, and PEFT's own ``merge_and_unload`` runs on it. The merges of streamed layers are
postponed until their block is read. Each block then becomes one shard of the checkpoint.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import torch
import transformers
from huggingface_hub import snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError
from peft import MODEL_TYPE_TO_PEFT_MODEL_MAPPING, PeftConfig, PeftModel, load_peft_weights
from peft.tuners.tuners_utils import BaseTunerLayer
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn
from transformers.utils import CONFIG_NAME, SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME
from transformers.utils import logging as progress

from frogzmq.errors import ConfigError, StoreFull
from frogzmq.files import DISK_FULL_ERRNOS, check_parent_dir, describe_os_error, disk_of
from frogzmq.integrations.transformers.loading import Loader
from frogzmq.integrations.transformers.repositories import (
    explaining_errors,
    find_file,
    read_config,
    saved_class,
)
from frogzmq.integrations.transformers.sizes import streamable_weights
from frogzmq.platform import files
from frogzmq.platform.processes import trim_heap
from frogzmq.streaming.parameters import make_resident
from frogzmq.streaming.placement import Budgets
from frogzmq.streaming.tensor import streams_of
from frogzmq.text import format_bytes, list_some

Merges: TypeAlias = dict[nn.Module, list[Callable[[], None]]]  # postponed calls, by the layer they change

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
# Each group is copied from the adapter if that has any of its files, and otherwise from the base.
_COMPANION_FILES = (
    ("tokenizer*", "*_tokens*.json", "vocab*", "merges.txt", "*.model", "*.spm", "*.tiktoken"),
    ("chat_template.*", "additional_chat_templates/*"),
    ("*processor_config.json", "normalizer.json"),
)


def merge_adapter(adapter: str, output: Path, base: str | None, model_class: Any, **options: Any) -> None:
    """Implement ``frogzmq.integrations.transformers.merge_adapter``."""
    access = _select(options, _ACCESS_OPTIONS)
    with _new_directory(output) as directory:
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
            with _explaining_write_errors(output):
                _check_space(model, output)
                _copy_companions([adapter_directory, base_directory], directory)
                _write_shards(model, merges, directory)


def _select(options: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


# --------------------------------------------------------------------------------------------- loading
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


# --------------------------------------------------------------------------------------------- writing
@contextmanager
def _new_directory(output: Path) -> Iterator[Path]:
    """Yield a temporary directory, which becomes ``output`` unless the block raises an error."""
    check_parent_dir(output, f"Cannot create {output}")
    target = output.resolve()
    with _explaining_write_errors(output):
        if target.exists() and (not target.is_dir() or os.path.ismount(target) or any(target.iterdir())):
            raise ConfigError(
                f"{output} already exists, and is not an empty directory that can be replaced. Name a new "
                "directory for the merged model."
            )
        directory = target.with_name(f"{target.name}.incomplete-{os.urandom(4).hex()}")
        directory.mkdir()
    try:
        yield directory
        with _explaining_write_errors(output):
            files.sync_many((each for each in directory.rglob("*") if each.is_file()), [directory])
            with suppress(FileNotFoundError):
                target.rmdir()
            files.replace(directory, target)
    finally:
        files.remove_tree(directory)


@contextmanager
def _explaining_write_errors(output: Path) -> Iterator[None]:
    try:
        try:
            yield
        except SafetensorError as error:  # only its text has the system's error code
            if match := re.search(r"os error (\d+)", str(error)):
                raise OSError(int(match[1]), os.strerror(int(match[1])), None, int(match[1])) from error
            raise
    except OSError as error:
        kind = StoreFull if error.errno in DISK_FULL_ERRNOS else ConfigError
        raise kind(
            f"Cannot write the merged model to {output}: {describe_os_error(error, output)}. Free up space "
            "or check the permissions, or name a directory on another disk."
        ) from None


def _check_space(model: Any, output: Path) -> None:
    tied = model.all_tied_weights_keys
    needed = sum(each.nbytes for name, each in model.state_dict().items() if name not in tied)
    disk = disk_of(output)
    if needed > disk.free:
        raise StoreFull(
            f"The merged model needs {format_bytes(needed)} in {output}, but the disk {disk.mount} has only "
            f"{format_bytes(disk.free)} free. Free up space, or name a directory on another disk."
        )


def _fetch_companions(name: str, config_file: str, hub_options: dict[str, Any]) -> Path:
    """Return the directory that has a model's or an adapter's tokenizer and similar files, if any."""
    directory = find_file(name, config_file, **hub_options).parent
    if not os.path.isdir(name):
        prefix = f"{subfolder}/" if (subfolder := hub_options.get("subfolder")) else ""
        patterns = [prefix + each for group in _COMPANION_FILES for each in group]
        with suppress(LocalEntryNotFoundError):  # without a connection, the cached ones have to do
            snapshot_download(
                name, allow_patterns=patterns, **_select(hub_options, (*_ACCESS_OPTIONS, "revision"))
            )
    return directory


def _copy_companions(sources: list[Path], directory: Path) -> None:
    for group in _COMPANION_FILES:
        for source in sources:
            paths = [path for pattern in group for path in source.glob(pattern) if path.is_file()]
            for path in paths:
                target = directory / path.relative_to(source)
                target.parent.mkdir(exist_ok=True)
                shutil.copyfile(path, target)
            if paths:
                break


def _merged_parts(model: Any, blocks: list[str], merges: Merges) -> Iterator[dict[str, Tensor]]:
    """Yield the state of each block, and then the rest. This leaves the blocks without parameters."""
    rest = model.state_dict()
    # save_pretrained() omits the duplicate of a tied weight only if it gets both together.
    tied = {*model.all_tied_weights_keys, *model.all_tied_weights_keys.values()}
    for name in blocks:
        block = model.get_submodule(name)
        make_resident(block)
        for layer in block.modules():
            for merge in merges.pop(layer, ()):
                trim_heap()  # glibc would keep the previous layer's temporary tensors
                merge()
        part = {key: each for key, each in block.state_dict(prefix=f"{name}.").items() if key not in tied}
        rest = {key: each for key, each in rest.items() if key not in part}
        yield part
        part.clear()
        for layer in block.modules():
            layer._parameters.clear()
            vars(layer).pop("quant_state", None)  # the scales of a 4-bit weight
        trim_heap()
    yield rest


def _write_shards(model: Any, merges: Merges, directory: Path) -> None:
    # save_pretrained() would ask a quantizer for the whole state, and cannot revert how it loads weights.
    is_plain = vars(model).pop("hf_quantizer", None) is None
    blocks = list(streamable_weights(model))
    count = len(blocks) + 1
    shards = [f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)]
    weight_map: dict[str, str] = {}
    total_size = 0
    with torch.no_grad(), ExitStack() as stack:
        bar = stack.enter_context(progress.tqdm(shards, desc="Merging blocks"))
        if progress.is_progress_bar_enabled():  # each call below would show its own bar
            progress.disable_progress_bar()
            stack.callback(progress.enable_progress_bar)
        for shard, part in zip(bar, _merged_parts(model, blocks, merges), strict=True):
            model.save_pretrained(
                directory, state_dict=part, max_shard_size=sys.maxsize, save_original_format=is_plain
            )
            with safe_open(directory / SAFE_WEIGHTS_NAME, "pt") as file:
                weight_map |= dict.fromkeys(file.keys(), shard)
            total_size += (directory / SAFE_WEIGHTS_NAME).stat().st_size
            # The next call would delete a file that is named like a shard.
            files.replace(directory / SAFE_WEIGHTS_NAME, directory / f"new-{shard}")
    for shard in shards:
        files.replace(directory / f"new-{shard}", directory / shard)
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    (directory / SAFE_WEIGHTS_INDEX_NAME).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
