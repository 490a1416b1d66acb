"""Seeding, saving and restoring the global random number generators of torch, NumPy and ``random``."""

from __future__ import annotations

import ctypes
import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np
import torch

_MT19937_STATE_BYTES = 625 * 4  # 624 words, followed by the position of the next word
_GOLDEN_RATIO_64 = 0x9E3779B97F4A7C15


def derive_seed(*parts: int | str) -> int:
    """Hash ``parts`` to a 63-bit seed that is the same on every machine and in every release."""
    text = ascii([part if isinstance(part, str) else int(part) for part in parts])
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little") >> 1


def seed_generators(seed: int, devices: Iterable[torch.device] = ()) -> None:
    """Seed the global generators of torch (on the CPU and on ``devices``), NumPy and ``random``.

    This is much faster than ``torch.manual_seed``, which visits every backend and every device.
    """
    torch.default_generator.manual_seed(seed)
    # NumPy and torch use the same algorithm, so equal seeds would make their numbers correlated.
    np.random.seed(((seed + 1) * _GOLDEN_RATIO_64 >> 32) & 0xFFFFFFFF)
    random.seed(seed)
    for device in devices:
        if device.type != "cpu":
            _seed_device(seed, device)


def _seed_device(seed: int, device: torch.device) -> None:
    backend: Any = getattr(torch, device.type, None)
    generators = getattr(backend, "default_generators", ())
    index: int | None = device.index
    if index is not None and index < len(generators):
        generators[index].manual_seed(seed)
    elif hasattr(backend, "manual_seed"):
        # A backend's manual_seed applies to its current device.
        with backend.device(index) if index is not None and hasattr(backend, "device") else nullcontext():
            backend.manual_seed(seed)


class GeneratorStates(NamedTuple):
    """A snapshot of the global CPU generators. Snapshots of equal states compare equal."""

    torch_state: bytes
    numpy_state: Any
    python_state: tuple[Any, ...]

    @classmethod
    def capture(cls) -> GeneratorStates:
        """Take a snapshot, leaving the generators unchanged."""
        return cls(torch.get_rng_state().numpy().tobytes(), _numpy_state(), random.getstate())

    def restore(self) -> None:
        """Put the generators into this state."""
        torch.set_rng_state(torch.frombuffer(bytearray(self.torch_state), dtype=torch.uint8))
        np.random.set_state(self.numpy_state)
        random.setstate(self.python_state)


def _numpy_state() -> Any:
    """Return the equivalent of ``np.random.get_state()``, which is too slow to call twice in every step."""
    generator: Any = np.random.get_bit_generator()  # type: ignore[attr-defined]
    if type(generator) is not np.random.MT19937:
        return np.random.get_state(legacy=False)
    address = generator.ctypes.state_address
    memory = ctypes.string_at(address, _MT19937_STATE_BYTES)
    words = memoryview(memory).cast("I").tolist()
    position = words.pop()
    # NumPy draws normal values in pairs and caches the second. A cached one does not advance the generator.
    normal = np.random.standard_normal()
    was_cached = ctypes.string_at(address, _MT19937_STATE_BYTES) == memory
    state: Any = ("MT19937", words, position, int(was_cached), normal if was_cached else 0.0)
    np.random.set_state(state)
    return state


@contextmanager
def isolated_generators(seed: int) -> Iterator[None]:
    """Seed the global CPU generators for the duration of the block, and restore their states afterward."""
    outer = GeneratorStates.capture()
    try:
        seed_generators(seed)
        yield
    finally:
        outer.restore()
