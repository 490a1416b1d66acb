"""Recognizes that a member's GPU has run out of memory, and names the remedy if that ends its training."""

from __future__ import annotations

import logging
import sys
from functools import cache
from types import TracebackType

import torch

logger = logging.getLogger(__name__)

_remedy = ""  # of the latest loop, until it has finished or the remedy has been logged


def is_out_of_memory(error: BaseException | None) -> bool:
    is_from_mps = isinstance(error, RuntimeError) and str(error).startswith("MPS backend out of memory")
    return is_from_mps or isinstance(error, torch.OutOfMemoryError)


def set_remedy(text: str) -> None:
    global _remedy
    _remedy = text
    _watch_uncaught_errors()


def explain(error: BaseException | None) -> None:
    """Log the remedy if ``error`` is a lack of GPU memory."""
    if _remedy and is_out_of_memory(error):
        logger.warning(
            "This member's GPU ran out of memory. %s If the error came from an evaluation, lower its batch "
            "size instead. If one sample is too much, use gradient checkpointing or shorter samples, or "
            "leave this GPU out.",
            _remedy,
        )
        set_remedy("")


@cache
def _watch_uncaught_errors() -> None:
    """Explain errors in the body of a script's loop, which the loop's generator cannot see."""
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        explain(error)
        previous(kind, error, trace)

    sys.excepthook = hook
