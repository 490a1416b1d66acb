"""Decides from the forms of a step's losses whether their parts have been recombined exactly.

One size of a batch cannot tell ``sum / len(x)`` from ``sum / 12``, or 12 classes from in-batch negatives. So
a loss is known only if it has the same form at two sizes, in this step or together with an earlier one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import and_
from typing import NamedTuple

from frogzmq.fabric.wire.team import LossForm, Position, Weighting

MAX_UNDONE_STEPS = 3  # A loss that has to be measured again and again counts as unknown.


class Decision(NamedTuple):
    """What follows from a step. ``forms`` are those with which the next steps are compared."""

    forms: list[LossForm]
    is_unknown: bool = False
    must_undo: bool = False

    def applied_to(self, position: Position, whole_size: int) -> Position:
        """Record the decision. An unknown loss keeps micro-batches of ``whole_size`` whole."""
        size = whole_size if self.is_unknown else position.whole_size
        if (size, self.forms) == (position.whole_size, position.loss_forms):
            return position
        return position.model_copy(update={"whole_size": size, "loss_forms": self.forms})


def interpretations(forms: Sequence[LossForm]) -> set[bool]:
    """Return a set that has True if the forms agree as sums, and False if they agree as means."""
    digests = {False: {form.as_mean for form in forms}, True: {form.as_sum for form in forms}}
    return {is_sum for is_sum, found in digests.items() if len(found) == 1 and 0 not in found}


def decide(forms: Sequence[LossForm], position: Position, samples: int, micro_batch_size: int) -> Decision:
    """Judge a step with so many ``samples``. ``micro_batch_size`` is the smallest of any member."""
    if not forms:
        return Decision(position.loss_forms)
    sizes = {form.samples for form in forms}
    is_whole = sizes == {samples}
    is_accumulated = sizes == {micro_batch_size}  # as by a loop without a team
    is_weighted = any(form.weighting != Weighting.SAMPLES for form in forms)
    unknown = Decision([], is_unknown=True, must_undo=is_weighted or not (is_whole or is_accumulated))
    if not interpretations(forms):
        return unknown

    matching = [form for form in position.loss_forms if interpretations([*forms, form])]
    evidence = [*forms, *(form for form in matching if form.samples not in sizes)]
    squares = reduce(and_, (form.squares for form in (*forms, *matching)))
    by_size = {form.samples: form._replace(squares=squares) for form in sorted(evidence)}
    kept = list(by_size.values())[:2]
    if len(kept) == 1:
        if is_whole or (is_accumulated and len(interpretations(forms)) == 1):
            return Decision(kept)
        if kept == position.loss_forms:  # the step has been repeated, but cannot have another size
            return unknown
    elif squares or not interpretations(evidence):
        return unknown
    elif is_whole or {form.weighting == Weighting.SUM for form in forms} == interpretations(evidence):
        return Decision(kept)
    return Decision(kept, must_undo=True) if position.undone_steps < MAX_UNDONE_STEPS else unknown
