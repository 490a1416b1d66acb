"""Notices what iterating over a sampler changes in it, so that it can go back to its first epoch."""

from __future__ import annotations

import pickle
import random
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from operator import setitem
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch

_SCALARS = {int, float, bool, str, bytes, type(None), np.int64}
_COLLECTIONS = (list, deque, set)  # not their subclasses, whose __iter__ may be a draw
_DICTS = (dict, defaultdict, OrderedDict)
# An array that exceeds both limits is data that the sampler only reads, such as embeddings.
_ARRAY_SIZE = 1 << 20
_ARRAY_SIZE_PER_SAMPLE = 4

_Key: TypeAlias = tuple[int, str]  # the ID of an object, and one of its attributes or "" for its contents


class _Saved(NamedTuple):
    fingerprint: Any
    restore: Callable[[], object] | None  # None for an iterator, which cannot go back


class SamplerState:
    """The attributes, containers and generators of a sampler and of the samplers that it wraps.

    They are restored in place, and only if a draw has changed them. What the script assigns therefore stays,
    and so do its references to the sampler's parts. A copy of the sampler would lose both.

    Attributes:
        is_stateful: Whether a draw has ever changed the sampler.
        can_rewind: False if the sampler was created with an iterator that lasts for several epochs.
    """

    def __init__(self, sampler: Any, dataset: Any) -> None:
        self._sampler = sampler
        self._dataset = dataset
        self._max_array_size = max(_ARRAY_SIZE, _ARRAY_SIZE_PER_SAMPLE * len(dataset))
        self._initial = self._capture()
        self._changed: set[_Key] = set()
        self.is_stateful = False
        self.can_rewind = True

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record what the block changes."""
        before = self._capture()
        yield
        after = self._capture()
        for key, saved in before.items():
            if key not in after or after[key].fingerprint != saved.fingerprint:
                self.is_stateful = True
                if key in self._initial:
                    self._changed.add(key)
        if any(self._initial[key].restore is None for key in self._changed & after.keys()):
            self.can_rewind = False

    def rewind(self) -> None:
        """Undo all recorded changes."""
        while self._changed:
            if restore := self._initial[self._changed.pop()].restore:
                restore()

    def _capture(self) -> dict[_Key, _Saved]:
        saved: dict[_Key, _Saved] = {}
        seen = {id(self._dataset)}
        modules = set()  # of the samplers; their helper classes are there, and a framework's objects are not
        pending = [self._sampler]
        while pending:
            value = pending.pop()
            if id(value) in seen:
                continue
            seen.add(id(value))
            parts: Iterable[Any] = ()
            if type(value) in (tuple, *_COLLECTIONS, *_DICTS):
                parts = value.values() if isinstance(value, dict) else value
            if contents := _save_contents(value, self._max_array_size):
                saved[id(value), ""] = contents
            elif hasattr(value, "__dict__"):
                is_sampler = isinstance(value, Iterable) and not hasattr(value, "__getitem__")
                if is_sampler or value is self._sampler or type(value).__module__ in modules:
                    modules.add(type(value).__module__)
                    saved |= _save_attributes(value)
                    parts = vars(value).values()
            pending += [part for part in parts if type(part) not in _SCALARS]
        return saved


def _save_attributes(owner: Any) -> dict[_Key, _Saved]:
    attributes = vars(owner)
    names = set(attributes)

    def remove_new_attributes() -> None:
        for name in attributes.keys() - names:
            del attributes[name]

    saved = {(id(owner), ""): _Saved(names, remove_new_attributes)}
    for name, value in attributes.items():
        if not (name == "epoch" and hasattr(owner, "set_epoch")):  # the team sets that before each draw
            fingerprint = value if type(value) in _SCALARS else id(value)
            saved[id(owner), name] = _Saved(fingerprint, partial(setitem, attributes, name, value))
    return saved


def _save_contents(value: Any, max_array_size: int = 0) -> _Saved | None:
    """Save a mutable object that does not keep its state in attributes. Its items are not copied."""
    if type(value) in _COLLECTIONS:
        return _Saved(hash(tuple(map(id, value))), partial(_refill, value, list(value)))
    if type(value) in _DICTS:
        return _Saved(hash((*value, *map(id, value.values()))), partial(_refill, value, dict(value)))
    if type(value) is torch.Tensor and value.numel() <= max_array_size and not value.is_inference():
        return _Saved(value._version, partial(value.detach().copy_, value.detach().clone()))
    if type(value) is np.ndarray and value.size <= max_array_size and value.flags.writeable:
        return _Saved(hash(value.tobytes()), partial(np.copyto, value, value.copy()))
    if isinstance(value, torch.Generator):
        return _Saved(value.get_state().numpy().tobytes(), partial(value.set_state, value.get_state()))
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return _Saved(pickle.dumps(bits.state), partial(setattr, bits, "state", bits.state))
    if isinstance(value, np.random.RandomState):
        return _Saved(pickle.dumps(value.get_state()), partial(value.set_state, value.get_state()))
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return _Saved(value.getstate(), partial(value.setstate, value.getstate()))
    if isinstance(value, Iterator) and not hasattr(value, "__dict__"):
        return _Saved([object(), value], None)  # unequal to any other, because it may have advanced
    return None


def _refill(container: Any, items: Any) -> None:
    container.clear()
    if isinstance(container, list | deque):
        container.extend(items)
    else:
        container.update(items)


@contextmanager
def seeded(generator: Any, seed: int) -> Iterator[None]:
    """Seed a sampler's own generator for the duration of the block. Other code may share the generator."""
    saved = _save_contents(generator)
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, np.random.RandomState):
        generator.seed(seed % (1 << 32))
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    else:
        saved = None
    try:
        yield
    finally:
        if saved and saved.restore:
            saved.restore()
