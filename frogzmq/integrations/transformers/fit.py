"""Predicts what ``load_model`` would do on this machine, before the weights are downloaded."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
from huggingface_hub import constants
from transformers import BitsAndBytesConfig
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key
from transformers.dynamic_module_utils import get_class_from_dynamic_module

from frogzmq.base.files import disk_of
from frogzmq.base.platform.shared_memory import is_memory_backed
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.integrations.launchers import local_process_count
from frogzmq.integrations.transformers.loading import (
    default_offload_folder,
    find_problem,
    replacing_weight_loader,
    training_device,
)
from frogzmq.integrations.transformers.repositories import (
    explaining_errors,
    failing_on_rate_limits,
    find_base,
    list_shards,
    read_config,
    saved_class,
    stored_quantization,
)
from frogzmq.integrations.transformers.sizes import loaded_bytes, loaded_dtype, measure, streamable_weights
from frogzmq.streaming.budgets import MaxMemory, choose_budgets
from frogzmq.streaming.checkpoint import STREAMABLE_DTYPES
from frogzmq.streaming.parameters import is_four_bit
from frogzmq.streaming.placement import Placement, Tier, place

_OTHER_DISK = "set HF_HOME to a directory on another disk"


class Space(NamedTuple):
    """The bytes that loading writes into a directory, and the free bytes of its disk."""

    directory: Path
    needed: int
    disk: Path
    free: int


@dataclass(frozen=True)
class Fit:
    """Where a model's weights would go.

    Attributes:
        download: The weights that are not in the Hub cache yet.
        converted: The weights on disk that cannot be read from the checkpoint as they are.
        problems: Why loading would fail, each with its remedy.
    """

    model_class: str
    dtype: str
    device: str
    placement: Placement
    download: Space
    converted: Space
    problems: list[str]


def predict_fit(
    name: str,
    *,
    dtype: str = "auto",
    four_bit: bool = False,
    max_memory: MaxMemory = None,
    revision: str | None = None,
    trust_remote_code: bool = False,
) -> Fit:
    """Return the outcome of ``load_model`` with the class that has saved the checkpoint.

    For a PEFT adapter, it is the outcome for its base model.

    Raises:
        ConfigError: If the model cannot be found or built, or if ``max_memory`` is invalid.
    """
    device = training_device()
    with explaining_errors(f"Cannot examine {name}"), failing_on_rate_limits():
        base = find_base(name, revision)
    with explaining_errors(f"Cannot examine {base}"), failing_on_rate_limits():
        config = read_config(base, revision=revision, trust_remote_code=trust_remote_code)
        shards = list_shards(base, config, revision)
        dtypes = {key: code for shard in shards for key, code in shard.dtypes.items()}
        stored = {key: STREAMABLE_DTYPES[code] for key, code in dtypes.items() if code in STREAMABLE_DTYPES}
        options: dict[str, Any] = {"dtype": dtype, "device_map": {"": device}}
        if four_bit:
            quantization = stored_quantization(config)
            if quantization and not quantization.get("load_in_4bit"):
                raise ConfigError(f"{base} is already quantized in another format. Remove --4bit.")
            options["quantization_config"] = nf4_config()
        model, load_config = _build_empty(_model_class(config, revision), config, stored, options)
    placement = place(measure(model, load_config), choose_budgets(device, max_memory, local_process_count()))
    download = _space(Path(constants.HF_HUB_CACHE), sum(shard.missing_bytes for shard in shards))
    converted = _space(default_offload_folder(), _converted_bytes(model, load_config, placement, stored))
    problems = _disk_problems(download, converted)
    if problem := find_problem(placement, device, load_config.hf_quantizer):
        problems.insert(0, problem)
    dtype = str(load_config.dtype).removeprefix("torch.")
    return Fit(type(model).__name__, dtype, str(device), placement, download, converted, problems)


def nf4_config() -> BitsAndBytesConfig:
    """Return the quantization that ``--4bit`` selects."""
    return BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")


def _model_class(config: Any, revision: str | None) -> Any:
    """Import custom code here, because an auto class finds it only if it also loads the weights."""
    model_class = saved_class(config)
    if reference := getattr(config, "auto_map", {}).get(model_class.__name__):
        custom_class: Any = get_class_from_dynamic_module(reference, config.name_or_path, revision=revision)
        custom_class.register_for_auto_class(model_class)
        return custom_class
    return model_class


class _Built(Exception):
    """Ends ``from_pretrained`` before it reads a weight. Its arguments are the model and the load options."""


def _build_empty(
    model_class: Any, config: Any, stored: Mapping[str, torch.dtype], options: dict[str, Any]
) -> tuple[Any, ...]:
    """Run ``from_pretrained`` up to the point at which ``load_model`` chooses the placement."""

    def stop(_stock: Any, model: Any, _state_dict: Any, _files: Any, load_config: Any) -> NoReturn:
        raise _Built(model, load_config)

    empty = {key: torch.empty(0, dtype=dtype, device="meta") for key, dtype in stored.items()}
    try:
        with replacing_weight_loader(stop):
            model_class.from_pretrained(None, config=config, state_dict=empty, **options)
    except _Built as built:
        return built.args
    raise ConfigError("This model has its own loading code, so load_model() cannot stream its weights.")


def _converted_bytes(
    model: Any, load_config: Any, placement: Placement, stored: Mapping[str, torch.dtype]
) -> int:
    """Return the size of the weights on disk that the loader would cast, quantize or fuse."""
    renamings = [entry for entry in load_config.weight_mapping if isinstance(entry, WeightRenaming)]
    converters = [entry for entry in load_config.weight_mapping if isinstance(entry, WeightConverter)]
    parameters = dict(model.named_parameters())
    unconverted = {}
    for key, dtype in stored.items():
        name, converter = rename_source_key(key, renamings, converters, model.base_model_prefix, parameters)
        if converter is None:
            unconverted[name] = dtype
    quantizer = load_config.hf_quantizer

    def size(name: str) -> int:
        parameter = parameters[name]
        if is_four_bit(parameter):
            is_in_place = quantizer.pre_quantized and bool(stored)
        else:
            is_in_place = unconverted.get(name) == loaded_dtype(name, parameter, load_config)
        return 0 if is_in_place else loaded_bytes(model, name, load_config)

    weights = streamable_weights(model)
    return sum(size(name) for block in placement.blocks_in(Tier.DISK) for name in weights[block])


def _space(directory: Path, needed: int) -> Space:
    disk = disk_of(directory)
    return Space(directory, needed, disk.mount, disk.free)


def _disk_problems(download: Space, converted: Space) -> list[str]:
    problems = []
    for disk, free in {space.disk: space.free for space in (download, converted)}.items():
        needed = sum(space.needed for space in (download, converted) if space.disk == disk)
        if needed > free:
            problems.append(
                f"It needs {format_bytes(needed)} on the disk {disk}, but only {format_bytes(free)} is free. "
                f"Free up space, {_OTHER_DISK}, or use a checkpoint that is stored in NF4."
            )
    if converted.needed and is_memory_backed(converted.disk):
        problems.append(
            f"Its converted weights cannot be kept in {converted.directory}, because that directory is "
            f"itself in RAM. Pass offload_folder= to load_model(), or {_OTHER_DISK}."
        )
    return problems
