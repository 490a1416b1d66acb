"""Lets the members on one machine take turns in the code that downloads or prepares their data.

The frameworks run such code on the first rank while the others wait at a barrier. In a team, every member is
the first rank, and another one may start late or never, so a lock replaces the barrier.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, wraps
from inspect import isfunction
from pathlib import Path
from typing import Any

import torch.distributed as dist
from filelock import FileLock, Timeout

from frogzmq.base.logs import log_routine
from frogzmq.errors import DeadlineExceeded
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import TURN_VARIABLE, WORKER_JOB_VARIABLE, environment, mutable_environment
from frogzmq.fabric.runtime import directories
from frogzmq.integrations.attributes import replaced_items
from frogzmq.team.schedule import name_of

logger = logging.getLogger(__name__)

QUIET_WAIT_S = 5.0
TURN_TIMEOUT_S = 12 * 3600.0


def _lock_path() -> Path:
    """Return the lock of a worker's job, or else of this machine's commands in one working directory."""
    env = environment()
    if job := env.get(WORKER_JOB_VARIABLE):
        return Path(job, "turn.lock")
    launch = LaunchInfo.inherited()
    project = launch.directory if launch else os.getcwd()
    return directories.create(*directories.locate_identity(env)) / f"turn-{name_of(project)[:12]}.lock"


def _acquire(lock: FileLock, what: str) -> AbstractContextManager[object]:
    try:
        return lock.acquire(timeout=QUIET_WAIT_S)
    except Timeout:
        log_routine(logger, "%s is waiting until another member on this machine has prepared its data.", what)
    try:
        return lock.acquire(timeout=TURN_TIMEOUT_S)
    except Timeout:
        raise DeadlineExceeded(
            f"{what} has waited {TURN_TIMEOUT_S / 3600:g} hours for another member on this machine to "
            "prepare its data. Check that member's output, or prepare the data before the launch."
        ) from None


@contextmanager
def take_turn(what: str) -> Iterator[None]:
    """Keep the other local members out of such blocks. Nested blocks and child processes share the turn."""
    env = mutable_environment()
    has_barrier = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
    if has_barrier or TURN_VARIABLE in env:
        yield
        return
    with _acquire(FileLock(_lock_path()), what), replaced_items(env, {TURN_VARIABLE: "1"}):
        yield


def _in_turn(stock: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(stock)
    @contextmanager
    def in_turn(*args: Any, **kwargs: Any) -> Iterator[None]:
        with take_turn(f"{stock.__name__}()"), stock(*args, **kwargs):
            yield

    return in_turn


def patch_prepare_data(data_hooks: Any) -> None:
    """Also take turns if a program calls ``prepare_data`` of its Lightning modules itself."""

    def init_subclass(cls: Any, /, **options: Any) -> None:
        super(data_hooks, cls).__init_subclass__(**options)
        if isfunction(method := vars(cls).get("prepare_data")):
            cls.prepare_data = take_turn("prepare_data()")(method)

    data_hooks.__init_subclass__ = classmethod(init_subclass)


@cache
def patch_main_process_first(owner: type) -> None:
    """Make members take turns in these blocks of ``TrainingArguments`` or Accelerate's ``PartialState``."""
    for name in ("main_process_first", "local_main_process_first"):
        if hasattr(owner, name):
            setattr(owner, name, _in_turn(getattr(owner, name)))
