"""Merges a PEFT adapter into its base model, with only a few blocks in memory at a time.

The base is streamed, and PEFT's own ``merge_and_unload`` runs on it. The merges of streamed layers are
postponed until their block is read. Each block then becomes one shard of the checkpoint.
"""

from __future__ import annotations

import logging
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from frogzmq.base.logs import log_routine
from frogzmq.errors import ConfigError
from frogzmq.integrations.transformers.merging.adapter import Adapter, apply_adapter, read_adapter
from frogzmq.integrations.transformers.merging.base import (
    HUB_OPTIONS,
    Base,
    choose_class,
    load_base,
    trained_config,
)
from frogzmq.integrations.transformers.merging.companions import fetch_base, list_companions
from frogzmq.integrations.transformers.merging.output import new_directory, write_model
from frogzmq.integrations.transformers.merging.quantization import (
    loading_quantization,
    remove_quantization,
    training_quantization,
)
from frogzmq.integrations.transformers.merging.tokens import Tokenizers, adopt_tokens
from frogzmq.integrations.transformers.repositories import (
    explaining_errors,
    read_config,
    saved_class,
    stored_quantization,
)

logger = logging.getLogger(__name__)

_ACCESS_OPTIONS = ("cache_dir", "local_files_only", "token")  # these also apply to the adapter
_OTHER_SHAPE = (
    "If the training script changed the model's shape, pass the same options to merge_adapter(), or a base "
    "with that shape to --base."
)


def merge_adapter(name: str, output: Path, base_name: str | None, model_class: Any, **options: Any) -> None:
    """Implement ``frogzmq.integrations.transformers.merge_adapter``."""
    options = {"trust_remote_code": False} | options
    four_bits = None
    if getattr(options.get("quantization_config"), "load_in_4bit", False):
        four_bits = options.pop("quantization_config")
    with new_directory(output) as directory:
        with explaining_errors(f"Cannot read the adapter {name}"):
            adapter = read_adapter(name, _select(options, _ACCESS_OPTIONS))
        if not base_name:
            base_name = adapter.config.base_model_name_or_path
            options = {"revision": adapter.config.revision or "main"} | options
            if four_bits is None:
                options = {"quantization_config": training_quantization(adapter)} | options
        if not base_name:
            raise ConfigError(f"{name} does not name its base model. Pass it with --base, or as base=.")
        with explaining_errors(f"Cannot load the base model {base_name} (pass --base or base= for another)"):
            base = _load_trained_base(adapter, base_name, model_class, options)
        _warn_about_differences(adapter, base, is_quantized_again=four_bits is not None)
        failure = f"Cannot merge {name} into {base_name} as a {type(base.model).__name__}"
        with explaining_errors(failure, _OTHER_SHAPE):
            if four_bits is None:
                _merge(adapter, base, directory, output, options)
                return
            # Quantizing the base first would round the weights twice.
            with TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as unquantized:
                _merge(adapter, base, Path(unquantized), output, options)
                del base
                _quantize(Path(unquantized), four_bits, directory, output, options)


def _select(options: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: options[name] for name in names if name in options}


def _load_trained_base(adapter: Adapter, name: str, model_class: Any, options: dict[str, Any]) -> Base:
    """Load the base as it was when the adapter was trained, except for added tokens."""
    hub_options, is_trusted = _select(options, HUB_OPTIONS), options["trust_remote_code"]
    config = read_config(name, trust_remote_code=is_trusted, **hub_options)
    quantization = loading_quantization(name, config, options.get("quantization_config"))
    options = options | {"quantization_config": quantization}
    if adapter.record is not None and "config" not in options:
        options = trained_config(adapter.record.config, config, options)
    elif adapter.labels not in (None, config.num_labels):
        options = {"num_labels": adapter.labels, "ignore_mismatched_sizes": True} | options
    model_class = model_class or choose_class(adapter, config)
    return load_base(model_class, name, fetch_base(name, hub_options), config, options, adapter.shapes)


def _warn_about_differences(adapter: Adapter, base: Base, *, is_quantized_again: bool) -> None:
    if adapter.record is None:
        logger.warning(
            "%s does not record the model that was trained, so it is merged as a %s with the base's "
            "configuration. If the training script changed fields such as id2label or rope_parameters, pass "
            "them to merge_adapter() in Python.",
            adapter.name,
            type(base.model).__name__,
        )
    if stored_quantization(base.config):
        if is_quantized_again:
            logger.warning(
                "The base is quantized, so quantizing it again rounds small changes away, and can undo the "
                "training. Omit --4bit, or pass the unquantized model with --base."
            )
    elif getattr(base.model, "is_loaded_in_4bit", False):
        log_routine(
            logger,
            "The adapter was trained on a 4-bit copy of the base, so it is merged into those values. To use "
            "the original values instead, pass --base %s.",
            base.model.name_or_path,
        )


def _merge(adapter: Adapter, base: Base, directory: Path, output: Path, options: dict[str, Any]) -> None:
    tokenizers = Tokenizers(adapter.directory, base.directory, base.config, options["trust_remote_code"])
    steps = remove_quantization(base.model, base.config)
    adopt_tokens(base.model, adapter, tokenizers)
    apply_adapter(base.model, adapter, steps)
    companions = list_companions(base, adapter.directory, has_new_tokens=tokenizers.differ)
    write_model(base, steps, companions, directory, output)


def _quantize(source: Path, four_bits: Any, directory: Path, output: Path, options: dict[str, Any]) -> None:
    config = read_config(str(source), trust_remote_code=options["trust_remote_code"])
    options = _select(options, ("offload_folder", "trust_remote_code")) | {"quantization_config": four_bits}
    merged = load_base(saved_class(config), str(source), source, config, options)
    write_model(merged, {}, list_companions(merged), directory, output)
