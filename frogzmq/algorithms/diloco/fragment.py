"""A fragment of the model, which the training thread and the exchange thread hand back and forth.

1. The training thread copies the fragment's local parameters into a *snapshot*.
2. The exchange thread locks the fragment, all-reduces its pseudo-gradient, and takes the outer step.
3. The training thread applies the new anchor to the local parameters, as the pending ``Update`` specifies.

Only the training thread accesses the model. Phases and updates change only while ``OuterState.lock`` is held.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from typing import NamedTuple

import torch
from torch import Tensor

from frogzmq.algorithms.all_reduce import QuantizedAllReduce
from frogzmq.algorithms.diloco.settings import OuterSettings, outer_step
from frogzmq.algorithms.quantize import BLOCK, block_slices, decode, decode_into
from frogzmq.devices.packing import copy_all, unpack, with_moved_sources
from frogzmq.errors import FrogError


class Phase(Enum):
    """Which thread owns a fragment's snapshot and anchor, and whether this member is ready to exchange it."""

    OPEN = auto()  # The training thread owns them. A snapshot is contributed if others start an exchange.
    DUE = auto()  # The training thread owns them. The snapshot is complete and counts toward the quorum.
    LOCKED = auto()  # The exchange thread owns them, and locked the fragment when it was OPEN.
    LOCKED_DUE = auto()  # The exchange thread owns them, and locked the fragment when it was DUE.


class Event(Enum):
    """The causes of a change of ``Phase``."""

    SNAPSHOT = auto()
    DUE_SNAPSHOT = auto()
    LOCK = auto()
    UNLOCK = auto()  # Nothing was exchanged, or the exchange failed.
    COMPLETE = auto()  # The snapshot was exchanged or discarded.


TRANSITIONS: dict[Event, dict[Phase, Phase]] = {
    # By the training thread:
    Event.SNAPSHOT: {Phase.OPEN: Phase.OPEN, Phase.DUE: Phase.OPEN},
    Event.DUE_SNAPSHOT: {Phase.OPEN: Phase.DUE, Phase.DUE: Phase.DUE},
    # By the exchange thread. It locks a fragment for its report, and again for the outer step.
    Event.LOCK: {
        Phase.OPEN: Phase.LOCKED,
        Phase.DUE: Phase.LOCKED_DUE,
        Phase.LOCKED: Phase.LOCKED,
        Phase.LOCKED_DUE: Phase.LOCKED_DUE,
    },
    Event.UNLOCK: {Phase.LOCKED: Phase.OPEN, Phase.LOCKED_DUE: Phase.DUE},
    # By the thread that owns the fragment:
    Event.COMPLETE: dict.fromkeys(Phase, Phase.OPEN),
}


class Update(Enum):
    """How the training thread applies a new anchor to the local parameters."""

    MIX = auto()  # This member contributed: blend the local parameters with the anchor.
    SHIFT = auto()  # This member was late: add the anchor's change, and contribute the local progress later.
    REPLACE = auto()  # Discard the local progress.


class RowRange(NamedTuple):
    """Consecutive rows (indices of the first dimension) of a parameter."""

    parameter: Tensor
    start: int
    stop: int

    def view(self) -> Tensor:
        return _rows(self.parameter)[self.start : self.stop]


def _rows(parameter: Tensor) -> Tensor:
    return parameter.detach() if parameter.dim() else parameter.detach()[None]


def partition(parameters: list[Tensor], fragments: int) -> list[list[RowRange]]:
    """Split parameters into consecutive parts of about equal size, omitting parts that would be empty.

    A large parameter is split between two of its rows.
    """
    total = sum(parameter.numel() for parameter in parameters)
    offset = 0
    parts: list[list[RowRange]] = [[] for _ in range(fragments)]
    for parameter in parameters:
        rows = len(_rows(parameter))
        width = parameter.numel() // rows
        boundaries = [(total * index // fragments - offset) // width for index in range(fragments + 1)]
        for index, part in enumerate(parts):
            start = max(boundaries[index], 0)
            stop = min(boundaries[index + 1], rows)
            if start < stop:
                part.append(RowRange(parameter, start, stop))
        offset += parameter.numel()
    return [part for part in parts if part]


class Fragment:
    """A part of the model's parameters, with its flat slices of the anchor and the outer momentum.

    Attributes:
        phase: See ``Phase``.
        update: The update that the training thread has yet to apply, if any.
        snapshot_step: The inner step after which the snapshot was taken.
        merged_step: The last inner step that was merged into the anchor or discarded.
    """

    def __init__(
        self, ranges: list[RowRange], anchor: Tensor, velocity: Tensor, settings: OuterSettings
    ) -> None:
        self._ranges = ranges
        self._anchor = anchor
        self._velocity = velocity
        self._settings = settings
        # To save memory, this is reused. While `_quantized` is set, it holds the negated pseudo-gradient, and
        # while a SHIFT is pending, the previous anchor.
        self._snapshot = torch.empty_like(anchor)
        self._quantized: Tensor | None = None  # the encoded pseudo-gradient, until it has been exchanged
        self._reset_while_locked = False
        self.all_reduce = QuantizedAllReduce(len(anchor), settings.bits)
        self.phase = Phase.OPEN
        self.update: Update | None = None
        self.snapshot_step = 0
        self.merged_step = 0

    @property
    def unmerged_steps(self) -> int:
        """The number of inner steps that the snapshot would contribute."""
        return self.snapshot_step - self.merged_step

    @property
    def is_due(self) -> bool:
        return self.phase in (Phase.DUE, Phase.LOCKED_DUE)

    @property
    def is_locked(self) -> bool:
        return self.phase in (Phase.LOCKED, Phase.LOCKED_DUE)

    @property
    def can_snapshot(self) -> bool:
        return not self.is_locked and self.update is None

    def snapshot_is_finite(self) -> bool:
        return bool(self._snapshot.sum().isfinite())

    def _transition(self, event: Event) -> None:
        self.phase = TRANSITIONS[event][self.phase]

    def _pair_with(self, flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Return each range of the local parameters together with the matching view of ``flat``."""
        views = [row_range.view() for row_range in self._ranges]
        return zip(views, unpack(flat, views), strict=True)

    def complete(self, update: Update) -> None:
        """Drop the snapshot, and return the fragment to the training thread with an update to apply."""
        if self._reset_while_locked:
            update = Update.REPLACE
        if update is Update.MIX:
            self.merged_step = self.snapshot_step
        if update is not Update.SHIFT or self.update is None:  # any pending update covers a further shift
            self.update = update
        self.snapshot_step = self.merged_step
        self._quantized = None
        self._reset_while_locked = False
        self._transition(Event.COMPLETE)

    # ------------------------------------------------------------------------- training thread
    def take_snapshot(self, step: int, *, due: bool) -> None:
        """Copy the local parameters after inner step ``step``."""
        self._transition(Event.DUE_SNAPSHOT if due else Event.SNAPSHOT)
        self._undo_quantization()
        copy_all((snapshot, local) for local, snapshot in self._pair_with(self._snapshot))
        self.snapshot_step = step

    def _undo_quantization(self) -> None:
        """Restore the error feedback from before a failed exchange. This overwrites the snapshot."""
        if self._quantized is not None:
            self.all_reduce.input.add_(self._snapshot)
            decode_into(self._snapshot, [self._quantized], self._settings.bits)
            self.all_reduce.input.add_(self._snapshot)
            self._quantized = None

    def apply_update(self, step: int) -> None:
        """Apply the pending update to the local parameters after inner step ``step``."""
        if self.update is Update.SHIFT:
            for local, shift in with_moved_sources(self._pair_with(self._snapshot.neg_().add_(self._anchor))):
                local.add_(shift)
        elif self.update is Update.MIX:
            for local, anchor in with_moved_sources(self._pair_with(self._anchor)):
                local.lerp_(anchor.to(local.dtype), 1 - self._settings.mixing)
        else:
            self._copy_anchor_to_model()
            self.merged_step = self.snapshot_step = step
        self.update = None

    def reset(self, step: int) -> None:
        """Set the local parameters to the anchor now, even if an exchange is in flight."""
        if self.is_locked:
            # The outer step may be running, so this can read a mix of old and new values. Both are finite,
            # and the parameters are replaced again when the fragment is unlocked.
            self._copy_anchor_to_model()
            self._reset_while_locked = True
        else:
            self.complete(Update.REPLACE)
            self.apply_update(step)

    def _copy_anchor_to_model(self) -> None:
        copy_all(self._pair_with(self._anchor))

    # ------------------------------------------------------------------------- exchange thread
    def lock(self) -> None:
        """Take ownership of the snapshot and the anchor."""
        self._transition(Event.LOCK)

    def unlock(self) -> None:
        """Return a fragment that was not exchanged to the training thread."""
        if self.is_locked:
            self._transition(Event.UNLOCK)
            if self._reset_while_locked:
                self.complete(Update.REPLACE)

    def quantized_pseudo_gradient(self) -> Tensor:
        """Return the encoded pseudo-gradient. A retry with the same snapshot gets the same rows.

        Raises:
            FrogError: If the snapshot is not finite. It would corrupt all members and their checkpoints.
        """
        if self._quantized is None:
            if not self.snapshot_is_finite():
                raise FrogError(
                    "DiLoCo: This process's parameters contain NaN or infinity. Lower the learning rate."
                )
            self.all_reduce.input.sub_(self._snapshot.sub_(self._anchor))
            self._quantized = self.all_reduce.quantize()
        return self._quantized

    def update_anchor(self, rows: Tensor, *, contributed: bool, final: bool) -> None:
        """Take the outer step with the encoded mean pseudo-gradient.

        A ``final`` step sets the anchor to the members' mean, because no training follows that could use
        momentum.
        """
        if not contributed and self.update is None:
            self._snapshot.copy_(self._anchor)
        settings = self._settings
        for block_slice in block_slices(rows):
            values = slice(block_slice.start * BLOCK, block_slice.stop * BLOCK)
            anchor = self._anchor[values]
            pseudo_gradient = decode(rows[block_slice], settings.bits).view(-1)[: len(anchor)]
            if final:
                anchor.sub_(pseudo_gradient)
            else:
                lr, momentum = settings.outer_lr, settings.outer_momentum
                outer_step(anchor, self._velocity[values], pseudo_gradient, lr, momentum, settings.nesterov)
