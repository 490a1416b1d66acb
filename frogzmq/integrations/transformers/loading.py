"""Runs the stock ``from_pretrained``, and streams the weights that exceed this machine's budgets.

The placement needs the model's structure, but must be known before its first weight is read. Transformers has
no public hook between the two, so ``PreTrainedModel._load_pretrained_model`` is replaced during the call.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import constants
from transformers import PreTrainedModel

from frogzmq.algorithms.quantized_layers import stop_repacking
from frogzmq.config import MAX_MEMORY_VARIABLE, mutable_environment
from frogzmq.errors import ConfigError
from frogzmq.integrations.launchers import local_process_count, selected_device
from frogzmq.integrations.transformers.sizes import measure, streamable_weights
from frogzmq.integrations.versions import require_attributes
from frogzmq.streaming.budgets import choose_budgets
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint
from frogzmq.streaming.collector import Collector, mark_streamable
from frogzmq.streaming.files import OffloadFile
from frogzmq.streaming.placement import Budgets, Placement, place
from frogzmq.tensors.accelerator import available_accelerator
from frogzmq.text import format_bytes

logger = logging.getLogger("frogzmq")

CALLER = "load_model()"
_AUTOMATIC_DEVICE_MAPS = ("auto", "balanced", "balanced_low_0", "sequential")
_SERIAL_LOADING_VARIABLE = "HF_DEACTIVATE_ASYNC_LOAD"  # the loader's threads would read all weights at once

_lock = threading.RLock()  # held while the method is replaced


def training_device(device_map: Any = None) -> torch.device:
    """Return the one device that ``device_map`` names. The default is this process's accelerator, if any.

    Raises:
        ConfigError: If it names several devices, or one that cannot compute.
    """
    if device_map is None or device_map in _AUTOMATIC_DEVICE_MAPS:
        device = selected_device() or available_accelerator() or torch.device("cpu")
    else:
        names = list(device_map.values()) if isinstance(device_map, Mapping) else [device_map]
        try:
            (device,) = set(map(torch.device, names))
        except (RuntimeError, TypeError, ValueError):
            device = torch.device("meta")
    if device.type == "meta":
        raise ConfigError(
            f"{CALLER}: device_map={device_map!r} must name one device of this machine, such as 'cuda:0' or "
            "'cpu'. You can also remove it. To keep weights in RAM or on disk, pass max_memory= instead."
        )
    return torch.empty(0, device=device).device  # with its index


def default_offload_folder() -> Path:
    """Return the directory for converted weights. Users keep ``HF_HOME`` on a disk with room for models."""
    return Path(constants.HF_HOME)


def find_problem(placement: Placement, device: torch.device, quantizer: Any) -> str:
    """Return why a model cannot be loaded with this placement and what to do, or "" if it can."""
    if not placement.is_possible:
        return (
            f"Its weights need at least {format_bytes(placement.size.minimum)} on {device} even if they are "
            f"streamed, but only {format_bytes(placement.budgets.free)} is free. Stop other programs, or "
            "load it in 4 bits or in bfloat16."
        )
    options = getattr(quantizer, "quantization_config", None)
    is_plain = quantizer is None or getattr(options, "dequantize", False)
    if placement.is_streamed and not (is_plain or getattr(options, "load_in_4bit", False)):
        return (
            f"Its weights ({format_bytes(placement.size.total)}) exceed the budget of "
            f"{format_bytes(placement.budgets.whole)} on {device}, and only unquantized weights and "
            "bitsandbytes' 4-bit weights can be streamed. Use BitsAndBytesConfig(load_in_4bit=True) with an "
            f"unquantized checkpoint, or raise max_memory or {MAX_MEMORY_VARIABLE}."
        )
    return ""


class _Loader:
    """Takes the place of ``_load_pretrained_model`` for the first model that this thread loads."""

    def __init__(self, name: object, device: torch.device, budgets: Budgets, offload_folder: Path) -> None:
        self._name = name
        self._device = device
        self._budgets = budgets
        self._offload = OffloadFile(offload_folder)
        self._stock = PreTrainedModel._load_pretrained_model
        self._thread = threading.current_thread()
        self.has_run = False

    def __call__(self, model: Any, *args: Any, **kwargs: Any) -> Any:
        if self.has_run or threading.current_thread() is not self._thread:  # an adapter, or another model
            return self._stock(model, *args, **kwargs)
        self.has_run = True
        result = self._load(model, *args, **kwargs)
        mark_streamable(model)
        stop_repacking(
            model
        )  # a streamed weight cannot be repacked, and results must not depend on the budget
        return result

    def _load(self, model: Any, state_dict: Any, checkpoint_files: list[str] | None, load_config: Any) -> Any:
        placement = place(measure(model, load_config.hf_quantizer), self._budgets)
        if problem := find_problem(placement, self._device, load_config.hf_quantizer):
            raise ConfigError(f"{CALLER}: Cannot load {self._name}. {problem}")
        logger.warning("%s: %s", self._name, placement.describe(str(self._device)))
        if not placement.is_streamed:
            return self._stock(model, state_dict, checkpoint_files, load_config)
        paths = (checkpoint_files or []) if state_dict is None else []
        checkpoint = SafetensorsCheckpoint(paths if paths and paths[0].endswith(".safetensors") else [])
        collector = Collector(
            model, streamable_weights(model), placement, self._device, checkpoint, self._offload
        )
        # The loader reserves device memory for these keys.
        resident = sorted(model.state_dict().keys() - collector.names)
        load_config = self._keep_on_host(model, collector.names, load_config)
        with _loading_serially(), collector.collecting():
            result = self._stock(
                model, checkpoint.tensors or state_dict, checkpoint_files, load_config, resident
            )
        if self._offload.size:
            logger.warning(
                "%s: The converted weights use %s in %s until this process ends.",
                self._name,
                format_bytes(self._offload.size),
                self._offload.directory,
            )
        return result

    def _keep_on_host(self, model: Any, names: list[str], load_config: Any) -> Any:
        """Load streamed weights into host memory, unless the device has to quantize them."""
        if self._device.type == "cpu":
            return load_config
        quantizer = load_config.hf_quantizer
        if quantizer is not None and not quantizer.pre_quantized:
            names = [name for name in names if not quantizer.param_needs_quantization(model, name)]
        return replace(load_config, device_map={"": self._device} | dict.fromkeys(names, "cpu"))


@contextmanager
def _loading_serially() -> Iterator[None]:
    env = mutable_environment()
    previous, env[_SERIAL_LOADING_VARIABLE] = env.get(_SERIAL_LOADING_VARIABLE), "1"
    try:
        yield
    finally:
        if previous is None:
            del env[_SERIAL_LOADING_VARIABLE]
        else:
            env[_SERIAL_LOADING_VARIABLE] = previous


def load_within(
    budgets: Budgets, device: torch.device, model_class: Any, name: Any, *args: Any, **kwargs: Any
) -> Any:
    """Call ``model_class.from_pretrained`` for ``device``, and stream what exceeds ``budgets``."""
    require_attributes(CALLER, "transformers", PreTrainedModel, ["_load_pretrained_model"])
    offload_folder = Path(kwargs.pop("offload_folder", None) or default_offload_folder()).expanduser()
    with _lock, torch.inference_mode(False):
        stock = vars(PreTrainedModel)["_load_pretrained_model"]
        loader = PreTrainedModel._load_pretrained_model = _Loader(name, device, budgets, offload_folder)
        try:
            model = model_class.from_pretrained(name, *args, device_map={"": device}, **kwargs)
        finally:
            PreTrainedModel._load_pretrained_model = stock
    if not loader.has_run:
        logger.warning(
            "%s: %s has its own loading code, so no weights are streamed.", name, model_class.__name__
        )
    return model


def load_model(model_class: Any, name: Any, *args: Any, **kwargs: Any) -> Any:
    """Implement ``frogzmq.integrations.transformers.load_model``."""
    if not isinstance(model_class, type) or not hasattr(model_class, "from_pretrained"):
        raise ConfigError(
            f"{CALLER}: The first argument must be a model class, as in load_model(AutoModelForCausalLM, "
            f"name), but it is a {type(model_class).__name__}."
        )
    device = training_device(kwargs.pop("device_map", None))
    budgets = choose_budgets(device, kwargs.pop("max_memory", None), local_process_count())
    return load_within(budgets, device, model_class, name, *args, **kwargs)
