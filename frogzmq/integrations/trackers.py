"""Lets only the leader write to an experiment tracker, and keeps its failures from stopping training."""

from __future__ import annotations

import inspect
import io
import logging
import socket
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from time import monotonic
from typing import Any, ClassVar

from frogzmq.fabric.config import environment
from frogzmq.integrations.attributes import replaced
from frogzmq.team.team import Team

logger = logging.getLogger(__name__)

RETRY_INTERVAL_S = 60.0
PAUSE_FACTOR = 20  # times the duration of a failed call, which may have waited for a server


class NullTracker:
    """Stands for a tracker that has not started. It ignores any use, and keeps none of the arguments."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    __getattr__ = __getitem__ = __setitem__ = __call__


class TrackerGuard:
    """Controls a framework's tracker during one training. It calls ``start`` once this member leads."""

    _remedy = "Check its settings, its server and the free disk space there."

    def __init__(self, team: Team, tracker: Any, start: Callable[[], object]) -> None:
        self.team = team
        self.tracker = tracker
        self.is_started = False
        self._start = start
        self._may_prompt = team.is_leader  # a later leader's terminal is unattended
        self._paused_until = 0.0
        self._reported: set[type] = set()  # the kinds of exception

    def poll(self) -> bool:
        """Start the tracker if that is due, and return whether this member may write to it now."""
        if not self.team.is_leader or monotonic() < self._paused_until:
            return False
        if not self.is_started:
            with replaced(sys, stdin=sys.stdin if self._may_prompt else io.StringIO()):
                self.attempt(self._open)
            self._may_prompt = False
        return self.is_started

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``function`` if this member may write. Return None if it may not, or if the call fails."""
        return self.attempt(partial(function, *args, **kwargs)) if self.poll() else None

    def attempt(self, function: Callable[[], Any]) -> Any:
        """Call ``function``. If it raises, warn, pause the tracker, and return None."""
        began = monotonic()
        try:
            return function()
        except Exception as error:
            pause_s = PAUSE_FACTOR * (monotonic() - began)
            if isinstance(error, OSError) or not self.is_started:
                pause_s = max(pause_s, RETRY_INTERVAL_S)
                for writer in vars(self.tracker).values():
                    if type(writer).__name__ == "SummaryWriter":  # its thread ends at the first error
                        writer.all_writers = None  # the next write opens a new file
            if pause_s >= RETRY_INTERVAL_S:  # one rejected value must not cost the following ones
                self._paused_until = monotonic() + pause_s
            if type(error) not in self._reported:
                self._reported.add(type(error))
                logger.warning(
                    f"{type(self.tracker).__name__} failed on {socket.gethostname()} at step "
                    f"{self.team.step} ({type(error).__name__}: {error}). Training continues, but this "
                    f"tracker loses its values until a later attempt succeeds. {self._remedy}"
                )
            return None

    def protect(self, writer: Any) -> None:
        """Guard the methods that scripts call directly, such as ``add_image`` and ``log_artifact``."""
        for name in dir(type(writer)):
            method = inspect.getattr_static(type(writer), name, None)
            if name.startswith(("add_", "log", "flush")) and inspect.isfunction(method):
                setattr(writer, name, partial(self.call, method, writer))

    def _open(self) -> None:
        self.is_started = True  # a tracker may write while it starts
        try:
            self._start()
        except BaseException:
            self.is_started = False
            raise


class WandbGuard(TrackerGuard):
    """Makes ``wandb.run`` the training's run on the leader, and a disabled run wherever that is not open.

    Attributes:
        managed_run: The latest run that a guard has opened. Any other run is the script's, and stays open.
    """

    _remedy = "Run `wandb login` or set WANDB_API_KEY on every machine, or set WANDB_MODE=offline."
    managed_run: ClassVar[Any] = None
    _purpose: ClassVar[tuple[weakref.ref[Team], bool] | None] = None  # its team, and whether it is enabled

    def poll(self) -> bool:
        import wandb

        if self.is_started and not (self.team.is_leader or self.team._running.member.has_view):
            return False  # it is catching up, and may still be the leader
        # A former leader must open the run again, because its position in the run's history is outdated.
        if not self.team.is_leader or WandbGuard._purpose != (weakref.ref(self.team), True):
            self.is_started = False
        may_write = super().poll()
        if not self.team.is_leader or not (self.is_started or wandb.run):
            self.attempt(partial(self._replace_run, lambda: wandb.run or wandb.init(mode="disabled"), False))
        return may_write

    def protect(self, writer: Any) -> None:
        if writer is self.tracker:  # a run needs no guard, because it uploads and retries in the background
            super().protect(writer)

    def _open(self) -> None:
        import wandb

        settings = wandb.setup().settings  # W&B reads its environment variables only once
        chosen_id, chosen_resume = settings.run_id, settings.resume
        try:
            settings.run_id = environment().get("WANDB_RUN_ID") or chosen_id or self.team.run_id
            settings.resume = chosen_resume or "allow"
            self._replace_run(super()._open, is_enabled=True)
        finally:
            settings.run_id, settings.resume = chosen_id, chosen_resume

    def _replace_run(self, open_run: Callable[[], object], is_enabled: bool) -> None:
        import wandb

        previous, WandbGuard._purpose = WandbGuard._purpose, (weakref.ref(self.team), is_enabled)
        if previous != WandbGuard._purpose and wandb.run is WandbGuard.managed_run:
            wandb.finish()
        existing = wandb.run
        try:
            open_run()
        finally:
            if wandb.run is not existing:
                WandbGuard.managed_run = wandb.run
