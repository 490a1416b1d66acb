"""Writes a merged model one block at a time, into a directory that appears only when it is complete."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor
from transformers import GenerationConfig
from transformers.utils import CONFIG_NAME, GENERATION_CONFIG_NAME, SAFE_WEIGHTS_INDEX_NAME
from transformers.utils import logging as progress

from frogzmq.base.files import check_parent_dir, disk_of, explain_os_errors
from frogzmq.base.platform import files
from frogzmq.base.platform.processes import trim_heap
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError, StoreFull
from frogzmq.integrations.transformers.merging.adapter import Steps
from frogzmq.integrations.transformers.merging.base import Base
from frogzmq.integrations.transformers.sizes import streamable_weights, tied_names
from frogzmq.streaming.parameters import make_resident


@contextmanager
def new_directory(output: Path) -> Iterator[Path]:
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
            files.sync_many((path for path in directory.rglob("*") if path.is_file()), [directory])
            with suppress(FileNotFoundError):
                target.rmdir()
            files.replace(directory, target)
    finally:
        files.remove_tree(directory)


def write_model(base: Base, steps: Steps, companions: dict[str, Path], directory: Path, output: Path) -> None:
    """Fill ``directory``, which will become ``output``, with the model and with copies of ``companions``."""
    with _explaining_write_errors(output):
        _check_space(base, companions, output)
        for name, path in companions.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, directory / name)
        written = _write_shards(base, steps, directory)
        _restore_outer_config(base, written, directory)


@contextmanager
def _explaining_write_errors(output: Path) -> Iterator[None]:
    remedy = "Free up space or check the permissions, or name a directory on another disk."
    with explain_os_errors(f"Cannot write the merged model to {output}", output, remedy, if_full=StoreFull):
        try:
            yield
        except SafetensorError as error:  # only its text has the system's error code
            if match := re.search(r"os error (\d+)", str(error)):
                raise OSError(int(match[1]), os.strerror(int(match[1])), None, int(match[1])) from error
            raise


def _check_space(base: Base, companions: dict[str, Path], output: Path) -> None:
    tied = base.model.all_tied_weights_keys
    needed = sum(tensor.nbytes for name, tensor in base.model.state_dict().items() if name not in tied)
    needed += sum(tensor.nbytes for path in base.keys for tensor in base.read_ignored(path).values())
    needed += sum(path.stat().st_size for path in companions.values())
    disk = disk_of(output)
    if needed > disk.free:
        raise StoreFull(
            f"The merged model needs {format_bytes(needed)} in {output}, but the disk {disk.mount} has only "
            f"{format_bytes(disk.free)} free. Free up space, or name a directory on another disk."
        )


def _merged_parts(model: Any, blocks: list[str], steps: Steps) -> Iterator[dict[str, Tensor]]:
    """Yield the state of each block, and then the rest. This leaves the blocks without parameters."""
    rest = model.state_dict()
    # save_pretrained() omits the duplicate of a tied weight only if it gets both together.
    tied = tied_names(model)
    for name in blocks:
        block = model.get_submodule(name)
        make_resident(block)
        for layer in block.modules():
            while steps.get(layer):
                trim_heap()  # glibc would keep the previous step's temporary tensors
                steps[layer].pop(0)()
        part = {key: value for key, value in block.state_dict(prefix=f"{name}.").items() if key not in tied}
        rest = {key: value for key, value in rest.items() if key not in part}
        yield part
        part.clear()
        for layer in block.modules():
            layer._parameters.clear()
            vars(layer).pop("quant_state", None)  # the scales of a 4-bit weight
        trim_heap()
    yield rest


def _write_parts(model: Any, steps: Steps, directory: Path) -> list[Path]:
    """Write each part of the model to a separate file, and return those files."""
    vars(model).pop("hf_quantizer", None)  # save_pretrained() would ask it for the whole state
    generation_config = getattr(model, "generation_config", None)
    if generation_config is not None:  # save_pretrained() refuses some settings that load and work
        model.generation_config = GenerationConfig()
    blocks = list(streamable_weights(model))
    parts = []
    with torch.no_grad(), ExitStack() as stack:
        bar = stack.enter_context(progress.tqdm(range(len(blocks) + 1), desc="Merging blocks"))
        if progress.is_progress_bar_enabled():  # each call below would show its own bar
            progress.disable_progress_bar()
            stack.callback(progress.enable_progress_bar)
        for number, part in zip(bar, _merged_parts(model, blocks, steps), strict=True):
            model.save_pretrained(directory, state_dict=part, max_shard_size=sys.maxsize, variant=str(number))
            parts.append(directory / f"model.{number}.safetensors")
    if generation_config is not None:
        generation_config.to_json_file(directory / GENERATION_CONFIG_NAME)
    return parts


def _write_shards(base: Base, steps: Steps, directory: Path) -> set[str]:
    """Write the weights and their index, and return the names of the tensors."""
    parts = _write_parts(base.model, steps, directory)
    for path in base.keys:
        if tensors := base.read_ignored(path):
            parts.append(directory / f"model.{len(parts)}.safetensors")
            save_file(tensors, parts[-1], {"format": "pt"})
    weight_map: dict[str, str] = {}
    total_size = 0
    for number, part in enumerate(parts, 1):
        shard = f"model-{number:05}-of-{len(parts):05}.safetensors"
        with safe_open(part, "pt") as file:
            weight_map |= dict.fromkeys(file.keys(), shard)
        total_size += part.stat().st_size
        shutil.copymode(directory / CONFIG_NAME, part)  # safetensors would let only this user read it
        files.replace(part, directory / shard)
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    (directory / SAFE_WEIGHTS_INDEX_NAME).write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")
    return set(weight_map)


def _restore_outer_config(base: Base, written: set[str], directory: Path) -> None:
    """Let a whole multimodal model load again if only its language model was trained."""
    config = base.model.config
    stored = {key for keys in base.keys.values() for key in keys}
    has_stored_layout = base.ignored and written - stored <= {"lm_head.weight"}
    if has_stored_layout and base.config.sub_configs.get("text_config") is type(config):
        outer = deepcopy(base.config)
        outer.text_config = config
        outer.tie_word_embeddings, outer.dtype = config.tie_word_embeddings, config.dtype
        config.architectures = None
        vars(outer).pop("quantization_config", None)
        outer.save_pretrained(directory)
