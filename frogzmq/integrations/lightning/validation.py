"""Runs Lightning's validation on one member, and gives its metrics to all members.

The batches are not divided, because ``torchmetrics`` objects and ``on_validation_epoch_end`` can compute
anything from them, and not only means.
"""

from __future__ import annotations

from typing import Any

import torch

from frogzmq.fabric.client.progress import record_evaluation
from frogzmq.integrations.lightning.packages import overridden
from frogzmq.team.team import Team

# The first character of a name in a result says where Lightning uses the value.
_CALLBACKS, _LOGGERS, _PROGRESS_BAR = "c", "l", "p"


def validate(trainer: Any, team: Team) -> dict[str, float]:
    """Validate as Lightning does during ``fit``, and return the result for ``restore_metrics``."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    connector = trainer._logger_connector
    first_loop_iter = connector._first_loop_iter
    result: dict[str, float] = {}
    trainer.validating = True
    loop.setup_data()
    if not loop.skip:
        with torch.no_grad():
            loop._on_evaluation_model_eval()
            loop._on_evaluation_start()
            result = team._evaluate_on_one(lambda: _run_batches(loop, connector))
            connector.reset_results()
            restore_metrics(trainer, result)
            connector.log_eval_end_metrics(_tensors(result, _LOGGERS))
            record_evaluation(team.step, callback_values(result))
            loop._on_evaluation_end()
            loop._on_evaluation_model_train()
    trainer.training = True
    connector._first_loop_iter = first_loop_iter
    return result


def _run_batches(loop: Any, connector: Any) -> dict[str, Any]:
    """Run the hooks from ``on_validation_epoch_start`` to ``on_validation_epoch_end``."""
    logged: dict[str, Any] = {}
    before = connector._callback_metrics, connector._progress_bar_metrics
    connector._callback_metrics, connector._progress_bar_metrics = {}, {}
    outer = ("model_eval", "start", "end", "model_train")
    with (
        overridden(loop, **{f"_on_evaluation_{name}": lambda: None for name in outer}),
        overridden(connector, log_eval_end_metrics=logged.update),
    ):
        loop.run()
    kinds = {
        _CALLBACKS: connector._callback_metrics,
        _LOGGERS: logged,
        _PROGRESS_BAR: connector._progress_bar_metrics,
    }
    connector._callback_metrics, connector._progress_bar_metrics = before
    return {kind + name: float(value) for kind, values in kinds.items() for name, value in values.items()}


def restore_metrics(trainer: Any, result: dict[str, float]) -> None:
    """Put the result of a validation where callbacks, schedulers and the progress bar look for it."""
    connector = trainer._logger_connector
    connector._callback_metrics.update(_tensors(result, _CALLBACKS))
    connector._logged_metrics.update(_tensors(result, _LOGGERS))
    connector._progress_bar_metrics.update(_values(result, _PROGRESS_BAR))


def callback_values(result: dict[str, float]) -> dict[str, float]:
    """Return the metrics of a validation that a callback can monitor."""
    return _values(result, _CALLBACKS)


def _values(result: dict[str, float], kind: str) -> dict[str, float]:
    return {name[1:]: value for name, value in result.items() if name[0] == kind}


def _tensors(result: dict[str, float], kind: str) -> dict[str, torch.Tensor]:
    return {name: torch.tensor(value, device="cpu") for name, value in _values(result, kind).items()}
