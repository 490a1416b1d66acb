"""Runs the stock ``from_pretrained``, and streams the weights that exceed this machine's budgets.

The placement needs the model's structure, but must be known before its first weight is read. Transformers has
no public hook between the two, so ``PreTrainedModel._load_pretrained_model`` is replaced during the call.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import constants
from packaging.version import Version
from transformers import PreTrainedModel

from frogzmq.algorithms.quantized_layers import stop_repacking
from frogzmq.base.logs import log_routine
from frogzmq.base.text import format_bytes
from frogzmq.devices.accelerator import accelerator_of, available_accelerator, is_accelerator
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import MAX_MEMORY_VARIABLE, mutable_environment
from frogzmq.integrations.attributes import replaced_items
from frogzmq.integrations.launchers import local_process_count, selected_device
from frogzmq.integrations.transformers.sizes import measure, streamable_weights
from frogzmq.integrations.versions import require_attributes
from frogzmq.streaming.budgets import choose_budgets
from frogzmq.streaming.casts import CastWatcher
from frogzmq.streaming.checkpoint import SafetensorsCheckpoint
from frogzmq.streaming.collector import Collector, mark_streamable
from frogzmq.streaming.files import OffloadFile
from frogzmq.streaming.placement import Budgets, Placement, place
from frogzmq.streaming.tensor import StreamedTensor

logger = logging.getLogger(__name__)

CALLER = "load_model()"
_AUTOMATIC_DEVICE_MAPS = ("auto", "balanced", "balanced_low_0", "sequential")
_SERIAL_LOADING_VARIABLE = "HF_DEACTIVATE_ASYNC_LOAD"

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
            (device,) = {torch.empty(0, device=name).device for name in names}
        except (AssertionError, RuntimeError, TypeError, ValueError):  # torch asserts that it has CUDA
            device = torch.device("meta")
    if device.type == "meta":
        raise ConfigError(
            f"{CALLER}: device_map={device_map!r} must name one device of this machine, such as 'cuda:0' or "
            "'cpu'. You can also remove it. To keep weights in RAM or on disk, pass max_memory= instead."
        )
    return torch.empty(0, device=device).device  # with its index


def default_offload_folder() -> Path:
    """Return the directory for converted weights. Users keep ``HF_HOME`` on a disk with space for models."""
    return Path(constants.HF_HOME)


def find_problem(placement: Placement, device: torch.device, quantizer: Any) -> str:
    """Return why a model cannot be loaded with this placement and what to do, or "" if it can."""
    if not placement.is_possible:
        return (
            f"Its weights need at least {format_bytes(placement.size.minimum)} on {device} even if they are "
            f"streamed, but only {format_bytes(placement.budgets.free)} is available to this process. Free "
            "up memory, load it in 4 bits or in bfloat16, or set max_memory to skip this check."
        )
    options = getattr(quantizer, "quantization_config", None)
    is_plain = quantizer is None or getattr(options, "dequantize", False)
    if placement.is_streamed and not (is_plain or getattr(options, "load_in_4bit", False)):
        remedy = "BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type='nf4') and an unquantized model"
        if hasattr(options, "dequantize"):
            remedy = f"quantization_config={type(options).__name__}(dequantize=True)"
        return (
            f"Its weights ({format_bytes(placement.size.total)}) exceed the budget of "
            f"{format_bytes(placement.budgets.whole)} on {device}, and only unquantized weights and "
            f"bitsandbytes' 4-bit weights can be streamed. Give {CALLER} {remedy}, or raise max_memory or "
            f"{MAX_MEMORY_VARIABLE}."
        )
    return ""


@contextmanager
def replacing_weight_loader(replacement: Callable[..., Any]) -> Iterator[None]:
    """Call ``replacement`` to load the weights of the first model that this thread loads during the block.

    It gets the stock function, and that function's arguments.
    """
    require_attributes(CALLER, "transformers", PreTrainedModel, ["_load_pretrained_model"])
    pending = {threading.current_thread(): replacement}

    def load_weights(*args: Any, **kwargs: Any) -> Any:
        function = pending.pop(threading.current_thread(), None)
        return stock(*args, **kwargs) if function is None else function(stock, *args, **kwargs)

    with _lock:
        stock = PreTrainedModel._load_pretrained_model
        PreTrainedModel._load_pretrained_model = staticmethod(load_weights)
        try:
            yield
        finally:
            PreTrainedModel._load_pretrained_model = staticmethod(stock)


@dataclass
class Loader:
    """Loads one model for ``device``, and streams what exceeds ``budgets``."""

    device: torch.device
    budgets: Budgets
    log: Callable[[str], None]
    warn: Callable[[str], None]

    def load(self, model_class: Any, name: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the result of ``model_class.from_pretrained``."""
        self._name = name
        self._has_run = False
        folder = kwargs.pop("offload_folder", None) or default_offload_folder()
        self._offload = OffloadFile(Path(folder).expanduser())
        with replacing_weight_loader(self._load_weights), torch.inference_mode(False):
            result = model_class.from_pretrained(name, *args, device_map={"": self.device}, **kwargs)
        if not self._has_run:
            self.warn(f"{model_class.__name__} has its own loading code, so no weights are streamed.")
        if size := self._offload.size:
            self.log(f"The converted weights use {format_bytes(size)} in {folder} until this process ends.")
        return result

    def _load_weights(self, stock: Any, model: Any, state_dict: Any, paths: Any, load_config: Any) -> Any:
        self._has_run = True
        placement = place(measure(model, load_config), self.budgets)
        if problem := find_problem(placement, self.device, load_config.hf_quantizer):
            raise ConfigError(f"{CALLER}: Cannot load {self._name}. {problem}")
        if placement.size.minimum > placement.device_budget:
            self.warn(placement.describe(str(self.device)))
        elif placement.is_streamed:
            self.log(placement.describe(str(self.device)))
        if placement.is_streamed:
            stock = partial(self._stream_weights, stock, placement)
        with replaced_items(mutable_environment(), self._loader_variables(placement)):
            result = stock(model, state_dict, paths, load_config)
        mark_streamable(model)
        CastWatcher(model, placement, self.warn)
        # A streamed weight cannot be repacked, and the results must not depend on the budget.
        stop_repacking(model)
        return result

    def _loader_variables(self, placement: Placement) -> dict[str, str]:
        """Turn off the loader's threads if they would read all streamed weights at once, or crash the device.

        MPS crashes or hangs if they convert weights on it (huggingface/transformers#48029).
        """
        needs_one_thread = is_accelerator(self.device) and not accelerator_of(self.device).allows_threads
        return {_SERIAL_LOADING_VARIABLE: "1"} if placement.is_streamed or needs_one_thread else {}

    def _stream_weights(
        self, stock: Any, placement: Placement, model: Any, state_dict: Any, paths: Any, load_config: Any
    ) -> Any:
        _avoid_alignment_check()
        is_safetensors = state_dict is None and paths and paths[0].endswith(".safetensors")
        checkpoint = SafetensorsCheckpoint(paths if is_safetensors else [])
        collector = Collector(
            model, streamable_weights(model), placement, self.device, checkpoint, self._offload
        )
        # The stock loader reserves device memory for these keys.
        resident = sorted(model.state_dict().keys() - collector.names)
        load_config = self._keep_on_host(model, collector.names, load_config)
        with collector.collecting():
            return stock(model, checkpoint.tensors or state_dict, paths, load_config, resident)

    def _keep_on_host(self, model: Any, names: list[str], load_config: Any) -> Any:
        """Load streamed weights into host memory, unless the device has to quantize them."""
        if self.device.type == "cpu":
            return load_config
        quantizer = load_config.hf_quantizer
        if quantizer is not None and not quantizer.pre_quantized:
            names = [name for name in names if not quantizer.param_needs_quantization(model, name)]
        return replace(load_config, device_map={"": self.device} | dict.fromkeys(names, "cpu"))


@cache
def _avoid_alignment_check() -> None:
    """Make streamed experts use the fallback that Transformers has for unaligned ones.

    On a CPU with torch 2.10 or earlier, it would check the alignment of a weight that has no address.
    """
    if Version(torch.__version__).release >= (2, 11):
        return
    from transformers.integrations import moe

    require_attributes(CALLER, "transformers", moe, ["_can_use_grouped_mm"])
    stock = moe._can_use_grouped_mm

    def can_use_grouped_mm(tokens: torch.Tensor, weight: torch.Tensor, *args: Any) -> bool:
        return not (isinstance(weight, StreamedTensor) and weight.is_cpu) and stock(tokens, weight, *args)

    moe._can_use_grouped_mm = can_use_grouped_mm


def load_model(model_class: Any, name: Any, *args: Any, **kwargs: Any) -> Any:
    """Implement ``frogzmq.integrations.transformers.load_model``."""
    if not isinstance(model_class, type) or not hasattr(model_class, "from_pretrained"):
        raise ConfigError(
            f"{CALLER}: The first argument must be a model class, as in load_model(AutoModelForCausalLM, "
            f"name), but it is a {type(model_class).__name__}."
        )
    device = training_device(kwargs.pop("device_map", None))
    budgets = choose_budgets(device, kwargs.pop("max_memory", None), local_process_count())
    log = partial(log_routine, logger, "%s: %s", name)
    warn = partial(logger.warning, "%s: %s", name)
    return Loader(device, budgets, log, warn).load(model_class, name, *args, **kwargs)
