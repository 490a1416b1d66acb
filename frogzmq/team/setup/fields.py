"""Settings as text fields that members can compare and error messages can quote.

A field maps a readable name, such as ``config.model.width``, to the text of its value. Equal values have
the same text on every machine.
"""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import enum
import numbers
import os
import re
import types
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from typing import Any

import numpy as np
import pydantic
import torch
from blake3 import blake3

from frogzmq.devices.transfers import CPU, moved
from frogzmq.errors import ConfigError

MAX_FIELDS = 200
MAX_FIELD_CHARS = 256
_MAX_DEPTH = 32
_MAX_OPTION_DEPTH = 4
_NO_CONFIG = "not given"
_GROUP = "a group of settings"
_CONFIG_OVERFLOW = "the rest of config"
# Options that depend on the machine, or that only say what is logged and saved.
_OPERATIONAL_OPTION = re.compile(
    r"(^|_)(dirs?|path|name|id|token|devices?|gpus?|cpu|local_rank|world|port|host|workers|proc|memory|dataloader|ddp"
    r"|distributed|compile|checkpointing|[bt]?fp?(16|32)|dtype|optim|batch_size|accumulation|log|logging|save"
    r"|report|tqdm|hub|resume)(_|$)"
)
_VARYING_TEXT = re.compile(r"'[/\\]|'\w:|\d\d([-_:.]\d\d){2}|'\d{8}")  # an absolute path, a date or a time
_MEMORY_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+>")
_PRINTABLE = torch.dtype | torch.device | np.dtype | range | bytes | datetime.date | datetime.timedelta


def digest(text: str) -> str:
    return blake3(text.encode(errors="backslashreplace")).hexdigest()[:12]


def shorten(text: str) -> str:
    """Return ``text``, or its beginning and a digest of all of it if it is too long for a field."""
    if len(text) <= MAX_FIELD_CHARS:
        return text
    suffix = f"... (digest {digest(text)})"
    return text[: MAX_FIELD_CHARS - len(suffix)] + suffix


def limit_fields(fields: Mapping[str, str], overflow_name: str) -> dict[str, str]:
    """Shorten each field, and replace any beyond ``MAX_FIELDS`` with one digest named ``overflow_name``."""
    items = list(fields.items())
    if len(items) > MAX_FIELDS:
        rest = items[MAX_FIELDS - 1 :]
        items[MAX_FIELDS - 1 :] = [(overflow_name, f"{len(rest)} fields (digest {digest(repr(rest))})")]
    return {shorten(name): shorten(text) for name, text in items}


def value_text(value: Any, name: str = "A setting", depth: int = 0) -> str:
    """Return the canonical text of a value. ``1`` equals ``1.0``, and a tuple equals a list.

    Raises:
        ConfigError: If the value has no text that is the same in every process.
    """
    _check_depth(name, depth)
    if isinstance(value, torch.Tensor):
        tensor = moved(value.detach(), CPU).squeeze()
        value = (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy()
    if isinstance(value, np.ndarray):
        value = list(value) if value.ndim else value[()]
    if (text := _scalar_text(value)) is not None:
        return text
    if (mapping := _as_mapping(value)) is not None:
        pairs = (f"{value_text(key, name)}: {value_text(mapping[key], name, depth + 1)}" for key in mapping)
        return "{" + ", ".join(sorted(pairs)) + "}"
    if isinstance(value, Set | Sequence) and not isinstance(value, str):
        items = [value_text(item, name, depth + 1) for item in value]
        return "[" + ", ".join(sorted(items) if isinstance(value, Set) else items) + "]"
    what = "text that contains a memory address" if isinstance(value, str) else f"a {type(value).__name__}"
    raise ConfigError(
        f"Team: {name} is or contains {what}, which cannot be compared between machines. Pass a name or "
        "number that identifies it instead, or leave it out. config= accepts numbers, strings, and lists, "
        "dicts and dataclasses of these."
    )


def _check_depth(name: str, depth: int) -> None:
    if depth > _MAX_DEPTH:
        raise ConfigError(
            f"Team: {name[:60]} contains itself or is nested too deeply. Pass a plain dict of settings."
        )


def _scalar_text(value: Any) -> str | None:
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if value is None or isinstance(value, bool | np.bool_):
        return str(value)
    if isinstance(value, numbers.Number):
        return _number_text(value)
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    if isinstance(value, str):
        return None if _MEMORY_ADDRESS.search(value) else repr(str(value))
    if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
        return None if value.__name__ == "<lambda>" else value.__name__
    return str(value) if isinstance(value, _PRINTABLE) else None


def _number_text(value: Any) -> str:
    if isinstance(value, np.floating):
        value = float(str(value))  # the shortest decimal, so that float32 0.001 equals Python's 0.001
    if not isinstance(value, float):
        return str(value)
    if value.is_integer() and abs(value) < 2**53:
        return str(int(value))
    return f"{value:.12g}"  # math libraries differ in the last bits


def _as_mapping(value: Any) -> Mapping[Any, Any] | None:
    if isinstance(value, type):
        return None
    if isinstance(value, Mapping):
        return value
    if isinstance(value, argparse.Namespace | types.SimpleNamespace):
        return vars(value)
    if isinstance(value, pydantic.BaseModel):
        return dict(value)
    if callable(getattr(value, "to_dict", None)):
        result = value.to_dict()
        return result if isinstance(result, Mapping) else None
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def config_settings(config: Any) -> dict[str, str]:
    """Return the fields of ``Team(config=...)``.

    Two configs differ if and only if a field that both have differs: ``config`` is always present, and each
    mapping has a field that lists its keys.

    Args:
        config: None, a string or number, or a possibly nested mapping, dataclass, ``argparse.Namespace``,
            pydantic model or object with ``to_dict()``.

    Raises:
        ConfigError: If a value cannot be compared between machines.
    """
    keys: dict[str, str] = {}
    values: dict[str, str] = {}

    def visit(name: str, value: Any, depth: int) -> None:
        _check_depth(name, depth)
        mapping = _as_mapping(value)
        if mapping is None:
            values[name] = value_text(value, name)
            return
        children = {key if isinstance(key, str) else value_text(key, name): mapping[key] for key in mapping}
        keys[name] = _GROUP
        keys[f"{name} keys"] = "[" + ", ".join(sorted(children)) + "]"
        for key in sorted(children):
            visit(f"{name}.{key}", children[key], depth + 1)

    if config is None:
        return {"config": _NO_CONFIG}
    visit("config", config, 0)
    return limit_fields(keys | values, _CONFIG_OVERFLOW)


def portable_settings(values: Mapping[str, Any], prefix: str = "", depth: int = 0) -> dict[str, str]:
    """Return the fields for those of a framework's options that identify a run on any machine."""
    fields: dict[str, str] = {}
    for key in values:
        if _OPERATIONAL_OPTION.search(str(key)):
            continue
        with suppress(Exception):  # the value is an object of the script's, which need not have a text
            value = values[key]
            is_group = isinstance(value, Mapping | argparse.Namespace) or dataclasses.is_dataclass(value)
            if is_group and depth < _MAX_OPTION_DEPTH:
                fields |= portable_settings(_as_mapping(value) or {}, f"{prefix}{key}.", depth + 1)
            elif _scalar_text(value) or (isinstance(value, Sequence) and len(value) <= MAX_FIELDS):
                fields[f"{prefix}{key}"] = value_text(value)
    portable = {name: text for name, text in fields.items() if not _VARYING_TEXT.search(text)}
    return limit_fields(portable, f"the rest of {prefix}options")
