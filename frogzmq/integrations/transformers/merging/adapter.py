"""Reads a PEFT adapter, and applies it to a streamed model."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import torch
from huggingface_hub import snapshot_download
from huggingface_hub.errors import LocalEntryNotFoundError
from peft import MODEL_TYPE_TO_PEFT_MODEL_MAPPING, PeftConfig, PeftModel, load_peft_weights
from peft.tuners.tuners_utils import BaseTunerLayer
from torch import nn

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.integrations.adapter_record import RECORD_FILE, AdapterRecord, read_record
from frogzmq.integrations.transformers.merging.patterns import ADAPTER_COMPANIONS
from frogzmq.integrations.transformers.repositories import find_file
from frogzmq.integrations.transformers.sizes import tied_names
from frogzmq.streaming.tensor import streams_of

Steps: TypeAlias = dict[nn.Module, list[Callable[[], None]]]
"""The calls that wait until a block is in memory, by the layer that they change."""

# PEFT repeats these changes of the base model when it loads an adapter.
_OPTIONS_THAT_WRITE = {"init_lora_weights": "pissa|olora|corda|loftq", "layer_replication": ".+"}
_CLASSIFIER = re.compile(r"(score|classifier(\.\d+)?|class\w+\.out_proj)\.weight")
_COPY = re.compile(r"\.(original_module|modules_to_save|token_adapter)\.")


@dataclass(frozen=True)
class Adapter:
    """A saved adapter.

    Attributes:
        directory: Its files, which are in the cache if it is on the Hub.
        config: Its ``PeftConfig``.
        shapes: The shapes of its tensors, by names that begin with those of the base model's layers.
    """

    name: str
    directory: Path
    config: Any
    shapes: dict[str, torch.Size]
    record: AdapterRecord | None

    @property
    def labels(self) -> int | None:
        """The number of outputs of its classifier, if it has one."""
        return next((shape[0] for key, shape in self.shapes.items() if _CLASSIFIER.fullmatch(key)), None)


def read_adapter(name: str, access: dict[str, Any]) -> Adapter:
    """Return the adapter in a directory or on the Hub.

    Raises:
        ConfigError: If this kind of adapter cannot be merged.
    """
    directory = find_file(name, "adapter_config.json", **access).parent
    config = PeftConfig.from_pretrained(name, **access)
    if config.is_prompt_learning or config.is_adaption_prompt:
        raise ConfigError(
            f"{name} cannot be merged, because it adds a prompt and changes no weights. Load it with "
            "peft.PeftModel.from_pretrained() instead."
        )
    for option, pattern in _OPTIONS_THAT_WRITE.items():
        value = getattr(config, option, None)
        if value and re.match(pattern, str(value).lower()):
            raise ConfigError(
                f"{name} cannot be merged block by block, because {option}={value!r} modifies the whole base "
                "model first. Use PEFT's merge_and_unload() on a machine that can hold the model."
            )
    if not os.path.isdir(name):
        with suppress(LocalEntryNotFoundError):  # without a connection, the cached files have to do
            snapshot_download(name, allow_patterns=[RECORD_FILE, *ADAPTER_COMPANIONS], **access)
    tensors = load_peft_weights(name, "cpu", **access)
    shapes = {key.removeprefix("base_model.model."): tensor.shape for key, tensor in tensors.items()}
    return Adapter(name, directory, config, shapes, read_record(directory))


def apply_adapter(model: Any, adapter: Adapter, steps: Steps) -> None:
    """Merge the adapter into the layers that are in memory, and add the other merges to ``steps``."""

    def postpone(layer: Any, *args: Any, **kwargs: Any) -> None:
        del layer.merge  # which would keep the layer in a reference cycle
        steps.setdefault(layer.get_base_layer(), []).append(partial(layer.merge, *args, **kwargs))

    ties = {name: model.get_parameter(name) for name in tied_names(model)}
    adapted = _load_adapter(model, adapter)
    for layer in adapted.modules():
        if not isinstance(layer, BaseTunerLayer):
            continue
        base_layer = layer.get_base_layer()
        if base_layer in steps or streams_of(base_layer):
            layer.merge = partial(postpone, layer)
        elif any(getattr(base_layer, "weight", None) is weight for weight in ties.values()):
            # In training, the adapter has changed only this use of the weight.
            base_layer.weight = nn.Parameter(base_layer.weight.clone(), requires_grad=False)
    is_tied = getattr(model.config, "tie_word_embeddings", False)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Input and output embeddings are no longer tied")
        adapted.merge_and_unload()
    _restore_ties(model, is_tied)


def _restore_ties(model: Any, is_tied: bool) -> None:
    """Tie the weights again if they are still equal. Otherwise store each of them separately."""
    pairs = model.all_tied_weights_keys.items()
    if all(torch.equal(model.get_parameter(first), model.get_parameter(second)) for first, second in pairs):
        if is_tied:
            model.config.tie_word_embeddings = True
        model.tie_weights(recompute_mapping=False)
        return
    for name in model.all_tied_weights_keys:
        layer = name.rpartition(".")[0]  # it may be the same module as another, as in a resized BART
        model.set_submodule(layer, deepcopy(model.get_submodule(layer)))
    model.all_tied_weights_keys = {}
    model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False


def _load_adapter(model: Any, adapter: Adapter) -> Any:
    """Do what ``PeftModel.from_pretrained`` does, but require that the adapter matches the model."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Model (has|with) `tie_word_embeddings=True`")
        peft_class = MODEL_TYPE_TO_PEFT_MODEL_MAPPING.get(adapter.config.task_type, PeftModel)
        adapted = peft_class(model, adapter.config)
    # PEFT's own check also rejects the copies of resized embeddings that it saves.
    keys = adapted.load_adapter(
        str(adapter.directory),
        adapted.active_adapter,
        torch_device="cpu",
        strict_adapter_check="ignore",
        key_mapping=getattr(model, "_checkpoint_conversion_mapping", None),
    )
    if unmatched := [key for key in (*keys.missing_keys, *keys.unexpected_keys) if not _COPY.search(key)]:
        raise ConfigError(
            f"{adapter.name} does not match {model.name_or_path} as a {type(model).__name__}. Only one of "
            f"them has a place for {list_some(unmatched, 2)}. Pass the model that was trained with --base, "
            "or pass base= and model_class= to merge_adapter()."
        )
    return adapted
