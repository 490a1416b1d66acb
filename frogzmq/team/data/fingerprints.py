"""Fingerprints of samples: a few numbers that tell different data apart, but tolerate rounding.

Two numbers match if ``abs(a - b) <= 0.01 + 0.02 * max(abs(a), abs(b))``. Discrete content (shapes, labels,
token ids, text) is hashed, so that any change is a mismatch. Continuous content (floats, pixels, audio) is
reduced to its mean, its standard deviation and random projections. The projections are what distinguishes two
large samples from the same distribution, whose statistics are almost equal.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from frogzmq.devices.transfers import CPU, moved

Array: TypeAlias = npt.NDArray[Any]

_LENGTH = 16
_HASH_LENGTH = 3
_MAX_ARRAYS = 3  # only the largest continuous arrays are summarized
_MAX_DEPTH = 8  # of nested containers
_FIELD_DEPTH = 2  # as in (image, {"boxes": ..., "labels": ...})
_KEY_CHARS = 64
_MAX_ELEMENTS = 1 << 20  # larger continuous arrays are subsampled
_MIN_MEDIA_ELEMENTS = 192  # larger arrays may come from a lossy decoder
_BLOCKS = 64
_PROJECTION_SCALE = 0.1  # puts decoder noise well below the tolerance, and other data well above it
_PROJECTIONS = np.random.RandomState(0).standard_normal((_LENGTH, _BLOCKS))

_MAX_PATH_LENGTH = 4096
_PATH = re.compile(
    r"""
    (?: [/\\~] | \.\.?[/\\] | [A-Za-z]:[/\\] | \w+:// ) .*  # an absolute path, ./path or a URL
    | [^\s/\\]* [/\\] \S*  # a relative path without spaces
    | (?: [^/\\\n]* [/\\] .* | \S+ ) \. [A-Za-z] \w{0,7}  # a path or name with a file extension
    """,
    re.VERBOSE,
)


def fingerprint(sample: Any) -> list[float]:
    """Return at most 16 finite numbers, or none if the sample contains nothing that can be compared.

    File paths and objects of unknown types are ignored, because they may differ between machines.
    """
    discrete: list[bytes] = []
    continuous: list[Array] = []
    scalars: list[float] = []
    for leaf in _leaves(sample, _MAX_DEPTH):
        if isinstance(leaf, bytes):
            discrete.append(leaf)
        elif isinstance(leaf, float):
            scalars.append(leaf)
        else:
            discrete.append(repr(leaf.shape).encode())
            if _is_continuous(leaf):
                continuous.append(leaf)
            else:
                discrete.append(leaf.astype("<i8").tobytes())
    if scalars:
        continuous.append(np.array(scalars))
    if not discrete and not continuous:
        return []
    numbers = [byte / 128 - 1 for byte in blake2b(b"\0".join(discrete), digest_size=_HASH_LENGTH).digest()]
    largest = sorted(continuous, key=lambda array: -array.size)[:_MAX_ARRAYS]
    for array in largest:
        numbers += _summarize(array, (_LENGTH - _HASH_LENGTH) // len(largest))
    return numbers


def field_fingerprints(sample: Any, name: str = "", depth: int = _FIELD_DEPTH) -> dict[str, list[float]]:
    """Return the fingerprint of each comparable field of a sample, by a name such as ``['labels']``."""
    fields = _fields(sample) if depth else {}
    if not fields:
        numbers = fingerprint(sample)
        return {name: numbers} if numbers else {}
    found: dict[str, list[float]] = {}
    for accessor, value in fields.items():
        found |= field_fingerprints(value, name + accessor, depth - 1)
    return found


def _fields(value: Any) -> dict[str, Any]:
    if isinstance(value, Mapping):
        return {f"[{str(key)[:_KEY_CHARS]!r}]": value[key] for key in value}
    is_record = isinstance(value, list) and not all(map(np.isscalar, value))  # unlike a list of token ids
    if is_record or isinstance(value, tuple):
        return {f"[{index}]": item for index, item in enumerate(value)}
    if dataclasses.is_dataclass(value):
        return {f".{field.name}": getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return {}


def _leaves(value: Any, depth: int) -> Iterator[bytes | float | Array]:
    """Yield the comparable parts of a value: bytes for discrete values, floats, and arrays of numbers."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, str | bytes):
        if not _is_path(value):
            yield value.encode(errors="replace") if isinstance(value, str) else value
    elif isinstance(value, int):
        yield b"%d" % value
    elif isinstance(value, float):
        yield value
    elif (array := _as_numeric_array(value)) is not None:
        yield array
    elif depth:
        for child in _children(value):
            yield from _leaves(child, depth - 1)


def _is_path(value: str | bytes) -> bool:
    if len(value) > _MAX_PATH_LENGTH:
        return False
    return _PATH.fullmatch(value if isinstance(value, str) else value.decode("latin-1")) is not None


def _children(value: Any) -> list[Any]:
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, set | frozenset):
        return sorted((item for item in value if isinstance(item, str | int)), key=repr)
    if isinstance(value, np.ndarray):  # of strings, objects or records
        return list(value.ravel().tolist())
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return []


def _as_numeric_array(value: Any) -> Array | None:
    if isinstance(value, torch.Tensor):
        tensor = moved(value.detach(), CPU)
        if tensor.layout != torch.strided:
            tensor = tensor.to_sparse(layout=torch.sparse_coo).coalesce().values()
        if tensor.is_floating_point() and tensor.element_size() < 4:  # NumPy lacks bfloat16 and float8
            tensor = tensor.float()
        array = tensor.numpy(force=True)
    elif hasattr(type(value), "__array_interface__"):  # NumPy arrays and PIL images
        array = np.asarray(value)
    else:
        return None
    if array.dtype.kind == "c":
        return np.stack([array.real, array.imag])
    return array if array.dtype.kind in "biuf" else None


def _is_continuous(array: Array) -> bool:
    """Return whether an array holds measurements, such as pixels or audio, instead of ids."""
    if not array.size or array.dtype.kind == "b":
        return False
    if array.dtype.kind == "f":
        return True
    if array.size < _MIN_MEDIA_ELEMENTS:
        return array.dtype == np.uint8 and array.ndim >= 2
    return array.itemsize <= 2 or array.ndim >= 3


def _summarize(array: Array, length: int) -> list[float]:
    """Reduce a continuous array to ``length`` numbers."""
    stride = -(-array.size // _MAX_ELEMENTS)
    values = np.nan_to_num(array.ravel()[::stride].astype(np.float64), posinf=0, neginf=0).clip(-1e30, 1e30)
    if array.dtype == np.uint8:
        values /= 255
        noise_floor = 0.25
    elif array.size >= _MIN_MEDIA_ELEMENTS:
        noise_floor = 0.5 * np.sqrt(np.mean(values**2))
    else:
        values = np.arcsinh(values)  # in tabular data, one large column would hide the others
        noise_floor = 0.05 * np.abs(values).max()
    # Averaging over blocks suppresses decoder noise much more than it does the content of an image.
    blocks = min(_BLOCKS, values.size)
    edges = np.arange(blocks + 1) * values.size // blocks
    means = np.add.reduceat(values, edges[:-1]) / np.diff(edges)
    scale = means.std() + noise_floor / np.sqrt(values.size / blocks) + 1e-9
    pattern = (means - means.mean()) / (scale * np.sqrt(blocks))
    projections = _PROJECTION_SCALE * (_PROJECTIONS[: length - 2, :blocks] * pattern).sum(axis=1)
    return [float(values.mean()) / 2, float(values.std()) / 2, *projections.tolist()]
