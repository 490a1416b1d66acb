"""``frogzmq.Team``, the public interface for elastic, fault-tolerant training."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Literal, Protocol, runtime_checkable
from weakref import WeakSet

from torch import nn

from frogzmq.algorithms.diloco.non_finite import clear_non_finite_state
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.client.jobs import derive_job_name
from frogzmq.config import as_range, environment
from frogzmq.errors import ConfigError
from frogzmq.hooks import QuantizedState, Report
from frogzmq.team.data import source_of
from frogzmq.team.diloco.batches import LeasedBatches
from frogzmq.team.member import TeamSettings
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.shared import SharedState
from frogzmq.team.steps import GradientSteps
from frogzmq.wire.limits import TEAM_MEMBERS


@runtime_checkable
class OuterExchange(Protocol):
    """The interface of ``frogzmq.diloco.DiLoCo``. Importing that class here would be circular."""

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
    """Elastic, fault-tolerant data-parallel training on machines of different speeds.

    A `Team` replaces `init_process_group`, `DistributedDataParallel` and the `DataLoader`. Every process that
    runs the same job, on this machine or a paired one, is a *member*, and members can join, leave or fail at
    any time. A joining member fetches the training state from the others. If a member fails, the survivors
    finish the step and its samples are rescheduled. Faster members get a larger part of each batch.

    The process joins the team when it starts iterating over `batches`. Every member holds the whole model and
    needs the whole dataset. Sparse gradients and FSDP are not supported.

    Args:
        model: The model, not wrapped in `DistributedDataParallel`.
        optimizer: The model's optimizer.
        *more: Other objects that have `state_dict` and `load_state_dict` and change during training, such as
            a scheduler or a `GradScaler`. Their checkpoint keys are `part3`, `part4` and so on. They are not
            allowed with DiLoCo.
        job: The name by which members find each other. Defaults to the launcher's `--job` or `--rdzv-id`, and
            otherwise to the script's file name.
        nnodes: The number of machines, or a range such as `"2:8"`. With fewer, the team waits. Machines
            beyond the maximum wait on standby. Defaults to the launcher's `--nnodes`, and otherwise to any
            number.
        checkpoint: A directory on this machine, or a `Checkpoint` to choose the interval. A directory is
            written every 60 seconds. Training resumes from it automatically.
        alone: What to do after losing half of the members or more, as in a network partition. With
            `"continue"`, each side keeps training, and the side with fewer steps rolls back when they
            reconnect. With `"wait"`, such a side waits. Members that left their loop do not count as lost.
        timeout: The number of seconds without a completed step after which `DeadlineExceeded` is raised.
        exchange: How to reduce traffic on slow links: a `QuantizedState` to quantize gradients, or a `DiLoCo`
            to synchronize only occasionally. By default, exact gradients are averaged in every step.
        **named: Like `more`, with the keyword as the checkpoint key.

    Attributes:
        model (nn.Module): The model that was passed in.

    Raises:
        ConfigError: If an argument is invalid, or if a state dict holds a value that cannot be sent to
            another machine.

    Example:
        ```python
        team = frogzmq.Team(model, optimizer, scheduler, checkpoint="~/runs/digits")
        for x, y in team.batches(dataset, global_batch_size=256, epochs=10):
            loss_fn(team.model(x), y).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        ```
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
            raise ConfigError(f"Team: alone={alone!r} is not allowed. It must be 'continue' or 'wait'.")
        if not (isinstance(timeout, int | float) and 0 < timeout <= 1e9):
            raise ConfigError(
                f"Team: timeout={timeout!r} is not allowed. It must be a number of seconds, greater than 0 "
                "and at most 1e9."
            )
        if not isinstance(checkpoint, Checkpoint | str | os.PathLike | None):
            raise ConfigError(
                f"Team: checkpoint={checkpoint!r} is not allowed. Pass a directory or a frogzmq.Checkpoint."
            )
        if not isinstance(exchange, QuantizedState | OuterExchange | None):
            raise ConfigError(
                f"Team: exchange={exchange!r} is not allowed. Pass an instance of QuantizedState or DiLoCo."
            )
        if isinstance(exchange, OuterExchange) and (more or named):
            raise ConfigError(
                "Team: With DiLoCo, each member steps at its own pace, so schedulers and other state cannot "
                "be shared. Pass only the model and the optimizer, and set the learning rate from team.step."
            )
        env = environment()
        self._exchange = exchange
        self.model = model
        others = {"optimizer": optimizer} | {f"part{index}": part for index, part in enumerate(more, 3)}
        self._state = SharedState(model, others | named)
        machines = env.get("FROGZMQ_NNODES") or f"1:{TEAM_MEMBERS}" if nnodes is None else str(nnodes)
        self._settings = TeamSettings(
            job=derive_job_name("team", str(job or env.get("TORCHELASTIC_RUN_ID") or Path(sys.argv[0]).name)),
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
        """Join the team and iterate over this member's part of each batch.

        Call this once, for all epochs. Iteration starts at the team's current step and stops after `epochs`
        or `steps`, whichever comes first, or after one epoch if neither is given. All members then leave the
        loop with identical state.

        For each batch, call `backward()` once on the mean loss, and `zero_grad()` once. When `backward()`
        returns, the gradients are the mean over all members' samples. Change the training state only after
        that, and in the same way on all members.

        A local batch can have any size up to `global_batch_size`. A member that is catching up, or has no
        samples in a small step, gets a placeholder batch of one or two samples that do not count.

        Args:
            dataset: A map-style dataset or an `IterableDataset`, identical on all members. Every member reads
                all of an iterable dataset and keeps its part, so it must yield the same order everywhere.
                DiLoCo needs a map-style dataset.
            global_batch_size: The number of samples per step across all members. Required. With DiLoCo, each
                member takes its own steps on batches of this size.
            epochs: The number of epochs to train for.
            steps: The total number of steps after which to stop. With DiLoCo, this counts the batches of all
                members.
            shuffle: Whether to reshuffle a map-style dataset in every epoch. An iterable dataset must shuffle
                itself. Its `set_epoch` method is called if it has one.
            seed: The seed for shuffling.
            batch: Alias of `global_batch_size`. Pass only one of the two.
            **loader: Options for the `DataLoader`, such as `num_workers`. The team does the batching, so
                `batch_size`, `sampler`, `batch_sampler`, `drop_last` and `in_order` are not allowed. An
                iterable dataset supports only `collate_fn`.

        Returns:
            An iterator over this member's batches.

        Raises:
            ConfigError: If an argument is invalid or this method was already called. Also raised in the loop
                if a batch gets no `backward()` or more than one.
            Mismatch: In the loop, if this member's model, optimizer, dataset size or arguments differ from
                the team's.
            DeadlineExceeded: In the loop, if no step completes within the team's `timeout`.
            IntegrityError: In the loop, if all local checkpoints are damaged and no other member has the
                state.

        Example:
            ```python
            for x, y in team.batches(dataset, global_batch_size=256, epochs=10, num_workers=2):
                loss_fn(model(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
                if team.is_epoch_end and team.is_leader:
                    print(f"Finished epoch {team.epoch}.")
            ```
        """
        size_name, batch_size = _batch_size_argument(global_batch_size, batch)
        ends = [(name, end, 1) for name, end in (("epochs", epochs), ("steps", steps)) if end is not None]
        for name, value, least in ((size_name, batch_size, 1), ("seed", seed, 0), *ends):
            if not isinstance(value, int) or value < least:
                raise ConfigError(
                    f"batches(): {name}={value!r} is not allowed. It must be an integer of at least {least}."
                )
        if self._member is not None:
            raise ConfigError(
                "batches() can be called only once, because a joining member must be able to start in any "
                "epoch. Pass epochs=N, and put end-of-epoch work under `if team.is_epoch_end:` in the loop."
            )
        source = source_of(dataset, seed, shuffle, loader)
        exchange = self._exchange
        plan = (source, batch_size, epochs or steps or 1, steps, self._settings)
        if isinstance(exchange, OuterExchange):
            state = OuterState(self.model, exchange.for_team(self.model))
            reset_optimizer = partial(clear_non_finite_state, self._state.parts["optimizer"])
            self._member = LeasedBatches(state, *plan, exchange.report, reset_optimizer)
        else:
            self._member = GradientSteps(self._state, *plan, exchange.bits if exchange else None)
        loop = self._member.run()
        self._loops.add(loop)
        return loop

    def leave(self) -> None:
        """Leave the team, so that the other members continue without this one.

        A `break` out of the loop does this automatically, unless something still references the iterator, as
        a progress bar does. No final checkpoint is written.
        """
        for loop in self._loops:
            loop.close()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, without exchanging them, as in `DistributedDataParallel.no_sync`.

        To split a batch into micro-batches, run every backward pass but the last in this context, and weight
        each loss by its fraction of the batch.

        Raises:
            ConfigError: If `batches` has not been called.

        Example:
            ```python
            for x, y in team.batches(dataset, global_batch_size=1024):
                for start in range(0, len(x), 64):
                    xs, ys = x[start : start + 64], y[start : start + 64]
                    with team.no_sync() if start + 64 < len(x) else contextlib.nullcontext():
                        (loss_fn(model(xs), ys) * len(xs) / len(x)).backward()
                optimizer.step()
                optimizer.zero_grad()
            ```
        """
        member = self._running
        before, member.syncs = member.syncs, False
        try:
            yield
        finally:
            member.syncs = before

    @property
    def _running(self) -> GradientSteps | LeasedBatches:
        if self._member is None:
            raise ConfigError(
                "This process has not joined the team yet. Use this attribute inside or after the "
                "`team.batches()` loop."
            )
        return self._member

    @property
    def step(self) -> int:
        """The number of steps that the team completed before the current one.

        Use this instead of your own counter, because a member that joins late has not seen the earlier steps.
        With DiLoCo, it counts the batches of all members.
        """
        return self._member.finished if self._member else 0

    @property
    def epoch(self) -> int:
        """The epoch that the current batch belongs to, starting at 0."""
        return self._member.epoch if self._member else 0

    @property
    def is_epoch_end(self) -> bool:
        """Whether the current step is the last of its epoch. Valid after `backward()`.

        With DiLoCo, it is true only on the member that has the epoch's last batch, and other members may
        still be training on that epoch.
        """
        return self._running.epoch_ends

    @property
    def indices(self) -> list[int]:
        """The dataset indices of this member's current batch."""
        return self._running.source.indices(self.epoch, self._running.loaded)

    @property
    def global_indices(self) -> list[int]:
        """The dataset indices that contributed to the current step, across all members.

        Valid after `backward()`. Empty if the step was discarded. With DiLoCo, these are the indices of this
        member's batch.
        """
        member = self._running
        return [
            index for spans in member.counted.values() for index in member.source.indices(self.epoch, spans)
        ]

    @property
    def lineage(self) -> str:
        """A digest of the steps that led to the current state, including the current step after `backward()`.

        Members with the same lineage have applied the same steps. Log it to recognize steps that were later
        rolled back.
        """
        return self._running.position.lineage

    @property
    def local_batch_sizes(self) -> dict[str, int]:
        """The number of samples that each member has in the current step, keyed by member name.

        Empty while this member is catching up. With DiLoCo, the values are each member's inner steps in the
        last exchange.
        """
        return self._running.shares

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader, which is the member that has been in the team longest.

        Use it for work that only one member should do, such as logging. The leader can change during
        training.
        """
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
