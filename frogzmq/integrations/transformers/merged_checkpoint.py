"""Writes a merged model one block at a time, into a directory that appears only when it is complete."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeAlias

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn
from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME
from transformers.utils import logging as progress

from frogzmq.errors import ConfigError, StoreFull
from frogzmq.files import DISK_FULL_ERRNOS, check_parent_dir, describe_os_error, disk_of
from frogzmq.integrations.transformers.sizes import streamable_weights
from frogzmq.platform import files
from frogzmq.platform.processes import trim_heap
from frogzmq.streaming.parameters import make_resident
from frogzmq.text import format_bytes

Merges: TypeAlias = dict[nn.Module, list[Callable[[], None]]]  # postponed calls, by the layer they change

# Each group is copied from the adapter if that has any of its files, and otherwise from the base.
COMPANION_FILES = (
    ("tokenizer*", "*_tokens*.json", "vocab*", "merges.txt", "*.model", "*.spm", "*.tiktoken"),
    ("chat_template.*", "additional_chat_templates/*"),
    ("*processor_config.json", "normalizer.json"),
)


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
            files.sync_many((each for each in directory.rglob("*") if each.is_file()), [directory])
            with suppress(FileNotFoundError):
                target.rmdir()
            files.replace(directory, target)
    finally:
        files.remove_tree(directory)


def write_model(model: Any, merges: Merges, sources: list[Path], directory: Path, output: Path) -> None:
    """Fill ``directory``, which will become ``output``. The tokenizer comes from one of ``sources``."""
    with _explaining_write_errors(output):
        _check_space(model, output)
        _copy_companions(sources, directory)
        _write_shards(model, merges, directory)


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


def _copy_companions(sources: list[Path], directory: Path) -> None:
    for group in COMPANION_FILES:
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
