"""Gives experiment trackers such as TensorBoard and wandb one run, which the current leader writes."""

from __future__ import annotations

import os
from collections import deque
from typing import Any

from transformers import TrainerCallback
from transformers.integrations import TensorBoardCallback, WandbCallback
from transformers.trainer_callback import CallbackHandler

from frogzmq.config import mutable_environment
from frogzmq.team.team import Team

MAX_EARLY_LOGS = 100


def _is_tracker(callback: Any) -> bool:
    return any(kind.__module__ == TensorBoardCallback.__module__ for kind in type(callback).__mro__)


class LeaderCallbackHandler(CallbackHandler):
    """Calls the trackers only on the leader, and starts them when this member first is the leader.

    Attributes:
        team: None until training begins.
    """

    def __init__(self, handler: CallbackHandler) -> None:
        self.__dict__.update(vars(handler))
        self.team: Team | None = None
        self._started: list[TrainerCallback] = []
        self._early_logs: deque[dict[str, Any]] = deque(maxlen=MAX_EARLY_LOGS)  # from before train()

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self.team is None and event == "on_log":
            self._early_logs.append(dict(kwargs["logs"]))
        for callback in self.callbacks:
            if _is_tracker(callback):
                if self.team is None or not self.team.is_leader:
                    continue
                if callback not in self._started:
                    self._start(callback, self.team.run_id, args, state, control)
                    if event == "on_train_begin":
                        continue
            control = self._call(callback, event, args, state, control, **kwargs)
        return control

    def _start(self, tracker: Any, run_id: str, args: Any, state: Any, control: Any) -> None:
        self._started.append(tracker)
        if isinstance(tracker, TensorBoardCallback) and tracker.logging_dir is None:
            tracker.logging_dir = os.path.join(args.output_dir, "runs", run_id)
        if isinstance(tracker, WandbCallback):
            mutable_environment().setdefault("WANDB_RUN_ID", run_id)
            mutable_environment().setdefault("WANDB_RESUME", "allow")
        self._call(tracker, "on_train_begin", args, state, control)
        for logs in self._early_logs if state.global_step == 0 else ():
            self._call(tracker, "on_log", args, state, control, logs=logs)

    def _call(self, callback: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        names = (
            "model",
            "processing_class",
            "optimizer",
            "lr_scheduler",
            "train_dataloader",
            "eval_dataloader",
        )
        objects = {name: getattr(self, name) for name in names}
        result = getattr(callback, event)(args, state, control, **objects, **kwargs)
        return control if result is None else result
