"""What campaigns train: a small and a large model, on data that comes with packages that are there anyway.

Both are classifiers with smooth activations in float32, so that one loop and one evaluation do for both and
backends that add in different orders end with nearly equal losses (see ``examples/train_ddp.py``).
"""

from __future__ import annotations

import importlib.util
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import ModuleType

import torch
from torch import Tensor, nn

from frogzmq.errors import ConfigError
from frogzmq.workbench.campaign.systems import TrainingName

CONTEXT = 32
"""Bytes from which the next one is guessed."""
WIDTH = 64
"""Of what stands for a byte."""
HIDDEN = (2560, 2048)
HELD_OUT = 1024
"""Places of the held-out text at which the next byte is guessed."""
DIGITS_HIDDEN = 256


@dataclass(frozen=True)
class Training:
    """A model and its data, the same on every rank: inputs and classes to train with, and those held out."""

    model: nn.Module
    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


@cache
def example() -> ModuleType:
    """``examples/train_ddp.py``: from the package where it was installed, else from the source tree."""
    here = Path(__file__).resolve()
    places = [here.with_name("train_ddp.py"), here.parents[3] / "examples" / "train_ddp.py"]
    path = next((place for place in places if place.exists()), places[0])
    spec = importlib.util.spec_from_file_location("frogzmq_train_ddp", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def make_model(name: TrainingName, seed: int) -> nn.Module:
    if name == "digits":
        model: nn.Module = example().make_model(DIGITS_HIDDEN, seed)
        return model
    torch.manual_seed(seed)
    first, second = HIDDEN
    return nn.Sequential(
        _Bytes(),
        nn.Linear(CONTEXT * WIDTH, first),
        nn.GELU(),
        nn.Linear(first, second),
        nn.GELU(),
        nn.Linear(second, 256),
    )


class _Bytes(nn.Module):
    """Bytes (rows, CONTEXT) to floats (rows, CONTEXT * WIDTH)."""

    def __init__(self) -> None:
        super().__init__()
        self.known = nn.Embedding(256, WIDTH)

    def forward(self, text: Tensor) -> Tensor:
        floats: Tensor = self.known(text.long())
        return floats.flatten(1)


def make(name: TrainingName, seed: int) -> Training:
    data = example().load_data(seed) if name == "digits" else load_text()
    return Training(make_model(name, seed), *data)


def load_text() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Python's own language reference, as ``help("lambda")`` shows it; every tenth topic is held out.

    Bytes (places, CONTEXT) and the byte that follows each, to train with; then the same of what is held out.
    """
    from pydoc_data.topics import topics

    texts = [topics[name] for name in sorted(topics)]
    train_x, train_y = _places([text for i, text in enumerate(texts) if i % 10])
    test_x, test_y = _places(texts[::10])
    apart = max(len(test_y) // HELD_OUT, 1)
    return train_x, train_y, test_x[::apart][:HELD_OUT], test_y[::apart][:HELD_OUT]


def _places(texts: list[str]) -> tuple[Tensor, Tensor]:
    text = torch.frombuffer(bytearray("\n".join(texts).encode()), dtype=torch.uint8)
    return text.unfold(0, CONTEXT, 1)[:-1], text[CONTEXT:].long()


def size_of(name: TrainingName) -> tuple[int, int]:
    """Number of parameters, and bytes of their gradients. ``ConfigError`` where a package is missing."""
    if name == "digits" and importlib.util.find_spec("sklearn") is None:
        raise ConfigError("the training 'digits' needs scikit-learn: pip install scikit-learn")
    with torch.device("meta"):
        parameters = list(make_model(name, 0).parameters())
    return sum(p.numel() for p in parameters), sum(p.numel() * p.element_size() for p in parameters)
