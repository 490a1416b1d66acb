"""Gives experiment trackers such as TensorBoard and wandb one run, which the current leader writes."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from copy import copy
from functools import partial
from typing import Any

from transformers.integrations import TensorBoardCallback, WandbCallback
from transformers.trainer_callback import CallbackHandler

from frogzmq.integrations.trackers import TrackerGuard, WandbGuard
from frogzmq.team.team import Team

MAX_EARLY_LOGS = 100


def _is_tracker(callback: Any) -> bool:
    return any(kind.__module__ == TensorBoardCallback.__module__ for kind in type(callback).__mro__)


class LeaderCallbackHandler(CallbackHandler):
    """Calls the trackers only on the leader, and starts them when this member first is the leader.

    They may wait for the network, so they run inside ``unlocked``, which lets other members save meanwhile.

    Attributes:
        team: None until training begins.
    """

    def __init__(
        self, handler: CallbackHandler, unlocked: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self.__dict__.update(vars(handler))
        self._unlocked = unlocked
        self.team: Team | None = None
        self._guards: dict[int, TrackerGuard] = {}  # by the ID of the callback
        self._early_logs: deque[dict[str, Any]] = deque(maxlen=MAX_EARLY_LOGS)  # from before train()

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self.team is None and event == "on_log":
            self._early_logs.append(dict(kwargs["logs"]))
        if not any(map(_is_tracker, self.callbacks)):
            return super().call_event(event, args, state, control, **kwargs)
        for callback in self.callbacks:
            call = partial(self._call, callback, event, args, state, control, **kwargs)
            if not _is_tracker(callback):
                control = call()
            elif self.team is not None:
                guard = self._guard(callback, self.team, args, state, control)
                with self._unlocked():
                    may_write = guard.poll() or (event == "on_train_end" and guard.is_started)
                    if may_write and self.team.is_leader and event != "on_train_begin":
                        control = guard.attempt(call) or control
        if event == "on_train_end":
            self._early_logs.clear()
        return control

    def _guard(self, tracker: Any, team: Team, *arguments: Any) -> TrackerGuard:
        if id(tracker) not in self._guards or self._guards[id(tracker)].team is not team:
            kind = WandbGuard if isinstance(tracker, WandbCallback) else TrackerGuard
            self._guards[id(tracker)] = kind(team, tracker, partial(self._start, tracker, team, *arguments))
        return self._guards[id(tracker)]

    def _start(self, tracker: Any, team: Team, args: Any, state: Any, control: Any) -> None:
        if isinstance(tracker, TensorBoardCallback) and tracker.logging_dir is None:
            tracker.logging_dir = os.path.join(args.output_dir, "runs", team.run_id)
        tracker._initialized = False  # it is still set after a failed start or an earlier training
        self._call(tracker, "on_train_begin", args, state, control)
        if state.global_step == 0:
            for logs in self._early_logs:
                self._call(tracker, "on_log", args, state, control, logs=logs)

    def _call(self, callback: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        handler = copy(self)
        handler.callbacks = [callback]
        return CallbackHandler.call_event(handler, event, args, state, control, **kwargs)
