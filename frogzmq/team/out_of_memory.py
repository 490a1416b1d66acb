"""Recognizes that a member's GPU has run out of memory, and names the remedy if that ends its training."""

from __future__ import annotations

import logging
import sys
from functools import cache
from types import TracebackType

import torch

from frogzmq.base.advice import option
from frogzmq.team.division import Division

logger = logging.getLogger(__name__)

ONE_SAMPLE_REMEDY = (
    "If one sample is too much, use gradient checkpointing or shorter samples, or leave this GPU out."
)
# torch has no exception class for these.
_UNTYPED_ERRORS = (
    "MPS backend out of memory",
    "CUDA error: out of memory",
    "CUDA error: CUBLAS_STATUS_ALLOC_FAILED",
    "HIP error: out of memory",
)

_remedy = ""  # of the latest loop, until it has finished or the remedy has been logged


def is_out_of_memory(error: BaseException | None) -> bool:
    is_untyped = isinstance(error, RuntimeError) and str(error).startswith(_UNTYPED_ERRORS)
    return is_untyped or isinstance(error, torch.OutOfMemoryError)


def remedy_for(division: Division) -> str:
    where = "Do that on this machine."
    if division.whole:
        where = (
            "Do that on all members, because batches stay whole. It changes a loss that depends on the batch "
            f"size. If the loss is a plain mean, {option('whole_batches=False')} lets each member have its "
            "own size."
        )
    evaluation = "If the error came from an evaluation, lower its batch size instead."
    return f"{division.smaller_batches}. {where} {evaluation} {ONE_SAMPLE_REMEDY}"


def set_remedy(text: str) -> None:
    global _remedy
    _remedy = text
    _watch_uncaught_errors()


def explain(error: BaseException | None) -> None:
    """Log the remedy if ``error`` is a lack of GPU memory."""
    if _remedy and is_out_of_memory(error):
        logger.warning("This member's GPU ran out of memory. %s", _remedy)
        set_remedy("")


@cache
def _watch_uncaught_errors() -> None:
    """Explain errors in the body of a script's loop, which the loop's generator cannot see."""
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        explain(error)
        previous(kind, error, trace)

    sys.excepthook = hook
    if "IPython" in sys.modules and (shell := sys.modules["IPython"].get_ipython()):  # it ignores that hook
        shell.events.register("post_run_cell", lambda result: explain(result and result.error_in_exec))
