"""``frogzmq.Team``: what a script sees of a team."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable
from weakref import WeakSet

from torch import nn

from frogzmq.client.jobs import job_of
from frogzmq.config import as_range, environment
from frogzmq.errors import ConfigError
from frogzmq.hooks import QuantizedState, Report
from frogzmq.team.data import source_of
from frogzmq.team.member import TeamSettings
from frogzmq.team.outer.batches import LeasedBatches
from frogzmq.team.outer.rules import OuterSettings
from frogzmq.team.outer.state import OuterState
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.content import SharedState
from frogzmq.team.steps import GradientSteps
from frogzmq.wire.limits import TEAM_MEMBERS


@runtime_checkable
class OuterExchange(Protocol):
    """``frogzmq.diloco.DiLoCo``, which is built on this package."""

    report: Report

    def for_team(self, model: nn.Module) -> OuterSettings: ...


def _batch_size_argument(global_batch_size: int | None, batch: int | None) -> tuple[str, int]:
    """Return the name under which the caller of ``batches()`` passed the batch size, and its value."""
    if global_batch_size is not None and batch is not None:
        raise ConfigError(
            "batches(): global_batch_size and batch are two names for the same argument. "
            "Pass only global_batch_size."
        )
    if global_batch_size is not None:
        return "global_batch_size", global_batch_size
    if batch is not None:
        return "batch", batch
    raise ConfigError(
        "batches(): global_batch_size is missing. Pass the number of samples per step across all members."
    )


class Team:
    """Data-parallel training whose members come, go and differ in speed (docs/TEAM.md)::

        team = frogzmq.Team(model, optimizer)
        for x, y in team.batches(dataset, global_batch_size=256, epochs=10):
            loss_of(team.model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()

    ``more`` and ``named``: whatever else has a state dict and changes with the steps, as schedulers do.
    ``job``: the name under which members meet; default: the launcher's, else the script's file name.
    ``nnodes``: least and most machines, as ``"2:8"``; default: the launcher's, else any number.
    ``checkpoint``: a folder on this machine, or a ``Checkpoint``.
    ``alone``: ``"wait"`` has a part wait that has lost half of its members or more.
    ``timeout``: seconds without a step after which ``DeadlineExceeded`` says what was waited for.
    ``exchange``: for thin lines, a ``QuantizedState`` or a ``DiLoCo`` (docs/VARIANTS.md).
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        *more: Any,
        job: str | None = None,
        nnodes: int | str | None = None,
        checkpoint: Checkpoint | str | os.PathLike[str] | None = None,
        alone: Literal["continue", "wait"] = "continue",
        timeout: float = 1800.0,
        exchange: QuantizedState | OuterExchange | None = None,
        **named: Any,
    ) -> None:
        if alone not in ("continue", "wait"):
            raise ConfigError(f"Team: alone={alone!r} is not allowed; allowed: 'continue', 'wait'")
        if not (isinstance(timeout, int | float) and 0 < timeout <= 1e9):
            raise ConfigError(
                f"Team: timeout={timeout!r} is not allowed; give seconds, above 0 and up to 1e9"
            )
        if not isinstance(checkpoint, Checkpoint | str | os.PathLike | None):
            raise ConfigError(f"Team: checkpoint={checkpoint!r} is neither a folder nor a frogzmq.Checkpoint")
        if not isinstance(exchange, QuantizedState | OuterExchange | None):
            raise ConfigError(
                f"Team: exchange={exchange!r} is neither a QuantizedState(...) nor a DiLoCo(...)"
            )
        if isinstance(exchange, OuterExchange) and (more or named):
            raise ConfigError(
                "Team: with DiLoCo every member steps at its own pace, so only the model is shared. Give it "
                "the model and the optimizer, and set the learning rate from team.step"
            )
        env = environment()
        self._exchange = exchange
        self.model = model
        others = {"optimizer": optimizer} | {f"part{index}": part for index, part in enumerate(more, 3)}
        self._state = SharedState(model, others | named)
        machines = env.get("FROGZMQ_NNODES") or f"1:{TEAM_MEMBERS}" if nnodes is None else str(nnodes)
        self._settings = TeamSettings(
            job=job_of("team", str(job or env.get("TORCHELASTIC_RUN_ID") or Path(sys.argv[0]).name)),
            machines=as_range(machines, "FROGZMQ_NNODES" if nnodes is None else "Team: nnodes"),
            checkpoint=Checkpoint(checkpoint) if isinstance(checkpoint, str | os.PathLike) else checkpoint,
            majority=alone == "wait",
            timeout_s=float(timeout),
        )
        self._member: GradientSteps | LeasedBatches | None = None
        self._loops: WeakSet[Generator[Any, None, None]] = WeakSet()

    def batches(
        self,
        dataset: Any,
        global_batch_size: int | None = None,
        epochs: int | None = None,
        *,
        steps: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        batch: int | None = None,
        **loader: Any,
    ) -> Iterator[Any]:
        """This member's share of every step, from wherever the team is to the end of the last epoch.

        ``batch``: samples of all members in one step. ``loader``: a DataLoader's options, as ``num_workers``.
        Each share needs one ``backward()`` of its mean loss, after which gradients are the whole team's mean.
        It ends after ``epochs`` or ``steps``, whichever comes first; with neither, after one epoch.
        With DiLoCo a step is one member's, on a whole ``batch``.
        """
        size_name, batch_size = _batch_size_argument(global_batch_size, batch)
        ends = [(name, end, 1) for name, end in (("epochs", epochs), ("steps", steps)) if end is not None]
        for name, value, least in ((size_name, batch_size, 1), ("seed", seed, 0), *ends):
            if not isinstance(value, int) or value < least:
                raise ConfigError(
                    f"batches(): {name}={value!r} is not allowed; give a whole number from {least}"
                )
        if self._member is not None:
            raise ConfigError(
                "batches() is called once, for all epochs, so that a newcomer can begin in any: give it "
                "epochs=N, and do what ends an epoch under `if team.is_epoch_end:` in the loop"
            )
        source = source_of(dataset, seed, shuffle, loader)
        exchange = self._exchange
        plan = (source, batch_size, epochs or steps or 1, steps, self._settings)
        if isinstance(exchange, OuterExchange):
            state = OuterState(self.model, exchange.for_team(self.model))
            self._member = LeasedBatches(state, *plan, exchange.report)
        else:
            self._member = GradientSteps(self._state, *plan, exchange.bits if exchange else None)
        loop = self._member.run()
        self._loops.add(loop)
        return loop

    def leave(self) -> None:
        """Let the others go on. ``break`` does so, too, unless a variable (a progress bar) keeps the loop."""
        for loop in self._loops:
            loop.close()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Backward passes in here only add up: for all but the last part of a share that is cut up."""
        member = self._running
        before, member.syncs = member.syncs, False
        try:
            yield
        finally:
            member.syncs = before

    @property
    def _running(self) -> GradientSteps | LeasedBatches:
        if self._member is None:
            raise ConfigError("the team is joined by batches(); ask it in that loop, or after it")
        return self._member

    @property
    def step(self) -> int:
        """Steps that the team has finished before this one."""
        return self._member.finished if self._member else 0

    @property
    def epoch(self) -> int:
        """The epoch of this step's samples, from 0."""
        return self._member.epoch if self._member else 0

    @property
    def is_epoch_end(self) -> bool:
        """After ``backward()``: whether this step is the last of its epoch."""
        return self._running.epoch_ends

    @property
    def indices(self) -> list[int]:
        """The dataset's indices of this member's batch."""
        return self._running.source.indices(self.epoch, self._running.loaded)

    @property
    def global_indices(self) -> list[int]:
        """After ``backward()``: the indices of all members that entered this step; none where it is void."""
        member = self._running
        return [
            index for spans in member.counted.values() for index in member.source.indices(self.epoch, spans)
        ]

    @property
    def lineage(self) -> str:
        """A digest of the steps so far, after ``backward()`` with this one: equal where the state is."""
        return self._running.position.lineage

    @property
    def local_batch_sizes(self) -> dict[str, int]:
        """Samples of each member in this step, by its name; empty while this member catches up."""
        return self._running.shares

    @property
    def is_leader(self) -> bool:
        """Whether this member is the most senior one: for what only one is to do, such as logging."""
        return self._running.leads

    @property
    def epoch_ends(self) -> bool:
        """Alias of `is_epoch_end`."""
        return self.is_epoch_end

    @property
    def counted(self) -> list[int]:
        """Alias of `global_indices`."""
        return self.global_indices

    @property
    def shares(self) -> dict[str, int]:
        """Alias of `local_batch_sizes`."""
        return self.local_batch_sizes

    @property
    def leads(self) -> bool:
        """Alias of `is_leader`."""
        return self.is_leader
