"""Chooses the files that a merged model gets from its base and from its adapter."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from transformers.utils import CONFIG_NAME

from frogzmq.integrations.transformers.merging import patterns
from frogzmq.integrations.transformers.merging.base import Base
from frogzmq.integrations.transformers.repositories import find_file

logger = logging.getLogger(__name__)

_OMITTED = (*patterns.OLD_WEIGHTS, *patterns.HIDDEN)


def fetch_base(name: str, hub_options: dict[str, Any]) -> Path:
    """Return the directory of a model. For one on the Hub, download all but its weights."""
    directory = find_file(name, CONFIG_NAME, **hub_options).parent
    if os.path.isdir(name):
        return directory
    options = dict(hub_options)
    prefix = f"{subfolder}/" if (subfolder := options.pop("subfolder", "")) else ""
    try:
        omitted = [prefix + pattern for pattern in _OMITTED]
        snapshot_download(name, allow_patterns=f"{prefix}*", ignore_patterns=omitted, **options)
    except (HfHubHTTPError, LocalEntryNotFoundError):
        logger.warning("The Hub did not supply all files of %s, so only the cached ones are copied.", name)
    return directory


def list_companions(base: Base, adapter: Path | None = None, has_new_tokens: bool = False) -> dict[str, Path]:
    """Return the files to copy, by their relative paths. The adapter's replace those of the base."""
    # Files of one group override each other when they are loaded, so they must have one source.
    groups: list[Collection[str]] = [patterns.CHAT_TEMPLATE, patterns.SENTENCE_TRANSFORMER]
    groups.append(patterns.TOKENIZER + patterns.VOCABULARY if has_new_tokens else patterns.TOKENIZER)
    files = _list_base(base)
    if adapter is None:
        return files
    resolved = adapter.resolve()
    if base.directory.resolve() in resolved.parents:
        files = {name: path for name, path in files.items() if resolved not in path.resolve().parents}
    for group in groups:
        if _glob(adapter, group):
            for name in _glob(base.directory, group):
                files.pop(name, None)
    return files | _glob(adapter, patterns.ADAPTER_COMPANIONS)


def _glob(directory: Path, globs: Collection[str]) -> dict[str, Path]:
    paths = (path for pattern in globs for path in directory.glob(pattern) if path.is_file())
    return {path.relative_to(directory).as_posix(): path for path in paths}


def _list_base(base: Base) -> dict[str, Path]:
    """Return the base's files, except its configuration and any copy of its weights."""
    # Servers load every safetensors file at the top level, whatever its name is.
    omitted = [*_OMITTED, CONFIG_NAME, *_glob(base.directory, ["*.safetensors"])]
    omitted += [path.name for path in base.keys]
    for name, path in _glob(base.directory, [f"*/**/{CONFIG_NAME}"]).items():
        if f'"{base.config.model_type}"' in path.read_text(errors="replace"):  # the same model, as in fp16/
            omitted.append(name.removesuffix(CONFIG_NAME) + "*")
    files = _glob(base.directory, ["**/*"])
    return {
        name: path for name, path in files.items() if not any(fnmatchcase(name, glob) for glob in omitted)
    }
