"""The campaign workloads: a small and a large model, with datasets that need no download.

Both are float32 classifiers, so they share one training loop and one evaluation. Their activations are
smooth, so backends that sum in different orders reach nearly the same loss (see ``examples/train_ddp.py``).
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
from frogzmq.workbench.campaign.systems import WorkloadName

CONTEXT_BYTES = 32
"""The number of preceding bytes from which the text model predicts the next byte."""
EMBEDDING_DIM = 64
"""The size of each byte's embedding."""
TEXT_HIDDEN = (2560, 2048)
HELD_OUT_SAMPLES = 1024
"""The number of positions in the held-out text that are evaluated."""
DIGITS_HIDDEN = 256


@dataclass(frozen=True)
class Workload:
    """A model with its training and held-out data. These are identical on every rank."""

    model: nn.Module
    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


@cache
def example_module() -> ModuleType:
    """Import ``examples/train_ddp.py`` from the installed package, or else from the source tree."""
    here = Path(__file__).resolve()
    candidates = [here.with_name("train_ddp.py"), here.parents[3] / "examples" / "train_ddp.py"]
    path = next((candidate for candidate in candidates if candidate.exists()), candidates[0])
    spec = importlib.util.spec_from_file_location("frogzmq_train_ddp", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def make_model(name: WorkloadName, seed: int) -> nn.Module:
    if name == "digits":
        model: nn.Module = example_module().make_model(DIGITS_HIDDEN, seed)
        return model
    torch.manual_seed(seed)
    first, second = TEXT_HIDDEN
    return nn.Sequential(
        _ByteEmbedding(),
        nn.Linear(CONTEXT_BYTES * EMBEDDING_DIM, first),
        nn.GELU(),
        nn.Linear(first, second),
        nn.GELU(),
        nn.Linear(second, 256),
    )


class _ByteEmbedding(nn.Module):
    """Embeds bytes, mapping shape (batch, CONTEXT_BYTES) to (batch, CONTEXT_BYTES * EMBEDDING_DIM)."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, EMBEDDING_DIM)

    def forward(self, text: Tensor) -> Tensor:
        embedded: Tensor = self.embedding(text.long())
        return embedded.flatten(1)


def make_workload(name: WorkloadName, seed: int) -> Workload:
    data = example_module().load_data(seed) if name == "digits" else load_text()
    return Workload(make_model(name, seed), *data)


def load_text() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Build a next-byte prediction dataset from Python's language reference (``pydoc_data.topics``).

    Every tenth topic is held out. Returns the training inputs and targets, then the held-out inputs and
    targets. The inputs have shape (samples, CONTEXT_BYTES), and each target is the byte that follows.
    """
    from pydoc_data.topics import topics

    texts = [topics[name] for name in sorted(topics)]
    train_x, train_y = _windows([text for i, text in enumerate(texts) if i % 10])
    test_x, test_y = _windows(texts[::10])
    stride = max(len(test_y) // HELD_OUT_SAMPLES, 1)
    return train_x, train_y, test_x[::stride][:HELD_OUT_SAMPLES], test_y[::stride][:HELD_OUT_SAMPLES]


def _windows(texts: list[str]) -> tuple[Tensor, Tensor]:
    """Return every window of ``CONTEXT_BYTES`` in the joined texts, and the byte after each window."""
    text = torch.frombuffer(bytearray("\n".join(texts).encode()), dtype=torch.uint8)
    return text.unfold(0, CONTEXT_BYTES, 1)[:-1], text[CONTEXT_BYTES:].long()


def model_size(name: WorkloadName) -> tuple[int, int]:
    """Return a workload's parameter count and gradient size in bytes.

    Raises:
        ConfigError: If the workload needs a package that is not installed.
    """
    if name == "digits" and importlib.util.find_spec("sklearn") is None:
        raise ConfigError(
            "The 'digits' workload needs scikit-learn. Install it with: pip install scikit-learn"
        )
    with torch.device("meta"):
        parameters = list(make_model(name, 0).parameters())
    return sum(p.numel() for p in parameters), sum(p.numel() * p.element_size() for p in parameters)
