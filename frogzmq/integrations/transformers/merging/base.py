"""Loads the base of a merge, with the class and the configuration that were trained."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Collection
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors import safe_open
from torch import Tensor
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key
from transformers.modeling_utils import load_state_dict

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.integrations.transformers.loading import Loader, replacing_weight_loader
from frogzmq.integrations.transformers.merging.adapter import Adapter
from frogzmq.integrations.transformers.repositories import saved_class, stored_quantization
from frogzmq.streaming.placement import Budgets

logger = logging.getLogger(__name__)

HUB_OPTIONS = ("cache_dir", "local_files_only", "token", "revision", "subfolder")
_AUTO_CLASSES = {
    "CAUSAL_LM": "AutoModelForCausalLM",
    "FEATURE_EXTRACTION": "AutoModel",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
}
# The base's tensors need these values. Resizing the embeddings later changes the sizes and the padding token.
_LOADING_FIELD = re.compile(r"dtype|quantization_config|pad_token_id|.*vocab_size.*")
_TRAINING_FIELDS = ("output_router_logits", "use_cache")  # trainers change these only while they train


@dataclass(frozen=True)
class Base:
    """A checkpoint, and the model that was loaded from it.

    Attributes:
        directory: Its files, which are in the cache if it is on the Hub.
        config: The stored configuration.
        keys: The names of the tensors in each of its files of weights.
        ignored: The tensors for which the model has no place.
    """

    model: Any
    directory: Path
    config: Any
    keys: dict[Path, list[str]]
    ignored: set[str]

    def read_ignored(self, path: Path) -> dict[str, Tensor]:
        keys = [key for key in self.keys[path] if key in self.ignored]
        if not keys:
            return {}
        if path.suffix == ".safetensors":
            with safe_open(path, "pt") as file:
                return {key: file.get_tensor(key) for key in keys}
        tensors = load_state_dict(str(path))
        return {key: tensors[key].clone(memory_format=torch.contiguous_format) for key in keys}


def choose_class(adapter: Adapter, config: Any) -> Any:
    """Return the class that the adapter names, or else the one that has most of the adapter's layers."""
    name = (adapter.config.auto_mapping or {}).get("base_model_class", "")
    if adapter.record is not None:
        name = adapter.record.model_class
    for auto_class, reference in getattr(config, "auto_map", {}).items():
        if auto_class.startswith("AutoModel") and reference.endswith(f".{name}"):
            return getattr(transformers, auto_class)
    if hasattr(transformers, name):
        return getattr(transformers, name)
    candidates = [saved_class(config), transformers.AutoModel]
    if task_class := _AUTO_CLASSES.get(adapter.config.task_type):
        candidates.insert(0, getattr(transformers, task_class))
    return max(candidates, key=lambda candidate: _count_matches(candidate, config, adapter.shapes))


def _count_matches(model_class: Any, config: Any, keys: Collection[str]) -> int:
    """Count the prefixes of ``keys`` that name a module, or return -1 if the class cannot load the base."""
    with suppress(ValueError, AttributeError), torch.device("meta"):
        if hasattr(model_class, "from_config"):
            model = model_class.from_config(deepcopy(config), trust_remote_code=hasattr(config, "auto_map"))
        else:
            model = model_class._from_config(deepcopy(config))
        modules = dict(model.named_modules(remove_duplicate=False))
        return sum(prefix in modules for key in keys for prefix in accumulate(key.split("."), "{}.{}".format))
    return -1


def trained_config(fields: dict[str, Any], stored: Any, options: dict[str, Any]) -> dict[str, Any]:
    """Return options for ``from_pretrained`` with the recorded configuration and the caller's changes."""
    parts = (stored, stored.get_text_config())
    config_class = next((type(part) for part in parts if part.model_type == fields["model_type"]), None)
    if config_class is None:
        raise ConfigError(
            f"The adapter was trained on a model of the type {fields['model_type']}, but "
            f"{stored.name_or_path} has the type {stored.model_type}. Pass the model that was trained with "
            "--base, or as base=."
        )
    loading = {name: options[name] for name in ("dtype", "quantization_config") if name in options}
    changes = {name: value for name, value in options.items() if name not in loading}
    config, unused = config_class.from_dict(deepcopy(fields), return_unused_kwargs=True, **changes)
    for target, source in zip((config, config.get_text_config()), parts, strict=True):
        for name, value in vars(source).items():
            if name not in changes and (name in _TRAINING_FIELDS or _LOADING_FIELD.fullmatch(name)):
                setattr(target, name, value)
    if not stored_quantization(stored):
        vars(config).pop("quantization_config", None)
    return {"config": config, "ignore_mismatched_sizes": True, **unused, **loading}


def load_base(
    model_class: Any,
    name: str,
    directory: Path,
    config: Any,
    options: dict[str, Any],
    replaced: Collection[str] = (),
) -> Base:
    """Load a checkpoint with streamed blocks.

    Raises:
        ConfigError: If the model needs a tensor that is neither in the checkpoint nor in ``replaced``.
    """
    keys: dict[Path, list[str]] = {}
    ignored: set[str] = set()

    def observe(stock: Any, model: Any, state_dict: Any, paths: Any, load_config: Any, *args: Any) -> Any:
        keys.update((Path(path), _list_tensors(path)) for path in paths)
        ignored.update(_find_ignored(model, load_config, [key for names in keys.values() for key in names]))
        return stock(model, state_dict, paths, load_config, *args)

    budgets = Budgets(0, 0)
    if stored_quantization(config).get("load_in_8bit"):  # these weights cannot be streamed
        budgets = Budgets(sys.maxsize, sys.maxsize)
    options = {key: value for key, value in options.items() if key not in ("device_map", "max_memory")}
    loader = Loader(torch.device("cpu"), budgets, log=lambda _: None, warn=lambda _: None)
    with replacing_weight_loader(observe):
        model, report = loader.load(model_class, name, **options | {"output_loading_info": True})
    new = {*report["missing_keys"], *(key for key, *_ in report["mismatched_keys"])}
    lost = sorted(new.difference(replaced))
    if lost and model.base_model is model and all(key.startswith("pooler.") for key in lost):
        logger.warning(
            "%s has no pooler, so the result's pooler_output is random, as it was in training.", name
        )
    elif lost:
        raise ConfigError(
            f"Cannot merge into {name} as a {type(model).__name__}, because neither that model nor the "
            f"adapter has {list_some(lost, 2)} in the right shape, so they would get random values. Train "
            "with these layers in the adapter's modules_to_save, or pass a base that has them with --base, "
            "or as base=."
        )
    base = Base(model, directory, config, keys, ignored)
    ignored_tensors = (tensor for path in keys for tensor in base.read_ignored(path).values())
    if stored_quantization(config) and any(tensor.itemsize == 1 for tensor in ignored_tensors):
        logger.warning(
            "The result lacks %s, because a %s does not load them, and they are quantized. To keep them, "
            "pass the unquantized model with --base.",
            list_some(sorted(ignored), 2),
            type(model).__name__,
        )
        ignored.clear()
    return base


def _list_tensors(path: str) -> list[str]:
    if not path.endswith(".safetensors"):
        return list(load_state_dict(path, map_location="meta"))
    with safe_open(path, "pt") as file:
        return list(file.keys())


def _find_ignored(model: Any, load_config: Any, keys: list[str]) -> list[str]:
    """Return the keys that the loader will skip. Its own report renames some, and omits expected ones."""
    mapping = deepcopy(load_config.weight_mapping or [])  # renaming has side effects
    renamings = [entry for entry in mapping if isinstance(entry, WeightRenaming)]
    converters = [entry for entry in mapping if isinstance(entry, WeightConverter)]
    state = model.state_dict()
    return [
        key
        for key in keys
        if key not in state
        and rename_source_key(key, renamings, converters, model.base_model_prefix, state)[0] not in state
    ]
