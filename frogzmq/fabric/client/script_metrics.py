"""``frogzmq.log``, with which any script reports numbers."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import MAX_TOTAL_STEPS, progress


def log(values: Mapping[str, Any] | None = None, /, *, step: int | None = None, **metrics: Any) -> None:
    """Report numbers, which `frogzmq jobs` and the dashboard show and compare.

    This needs no team, peer or PyTorch, and it writes nothing unless `frogzmq run` has started the script or
    it has a `Team`. It is cheap enough for every step. The last values survive even a kill.

    Values are not averaged. If the job has several ranks, only those of rank 0 count. In a `Team`, any member
    can report, and `loss` is ignored because the team reports its own.

    Args:
        values: Metrics by name, for names such as `"val/accuracy"`.
        step: The step that the values belong to. The default is the current step of a `Team`, or of DDP with
            the frogzmq backend. In other scripts, a new step begins whenever a name is repeated.
        **metrics: Numbers or one-element tensors, by name. Reading a tensor waits for its GPU.

    Raises:
        ConfigError: If a value is not a number, or `step` is not an integer of at least 0.

    Example:
        ```python
        for epoch in range(10):
            frogzmq.log(loss=train(model), accuracy=evaluate(model), step=epoch)
        ```
    """
    metrics = named_values(values, metrics, "frogzmq.log")
    numbers = {str(name): _as_number(name, value) for name, value in metrics.items()}
    progress.record_logged(None if step is None else _as_step(step), numbers)


def named_values(values: object, keywords: dict[str, Any], function: str) -> dict[str, Any]:
    """Combine the positional argument of a logging ``function`` with its keyword arguments."""
    if values is None:
        return keywords
    if not isinstance(values, Mapping):
        raise ConfigError(f"{function}(): Give each value a name, as in {function}(accuracy=0.9).")
    return {**values, **keywords}


def _as_number(name: str, value: Any) -> float:
    if not isinstance(value, str | bytes):
        with suppress(TypeError, ValueError, OverflowError, RuntimeError):
            return float(value.item() if hasattr(value, "item") else value)
    raise ConfigError(f"frogzmq.log(): {name} must be a number or a one-element tensor, not {value!r:.60}.")


def _as_step(step: Any) -> int:
    with suppress(TypeError):
        if 0 <= (number := operator.index(step)) < MAX_TOTAL_STEPS:
            return number
    raise ConfigError(f"frogzmq.log(): step must be an integer of at least 0, not {step!r}.")
