"""Is there an order of these operations that explains what each of them returned?

The checker of Wing and Gong (1993) with Lowe's memory of configurations (2017), for one key that holds a
number: an operation may take effect at any moment between its call and its return, and one that ended with an
error at any later moment, or never.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Done:
    """One operation. ``got`` is what it returned; None after an error: it may have been done, or not."""

    op: Literal["add", "compare_set", "get"]
    called: float
    returned: float
    amount: int = 0
    """Added, or the new value of compare_set."""
    expected: int = 0
    got: int | None = None


def _apply(done: Done, value: int) -> tuple[int, int]:
    """(value afterwards, what is returned)."""
    if done.op == "add":
        return value + done.amount, value + done.amount
    if done.op == "compare_set" and value == done.expected:
        return done.amount, done.amount
    return value, value


def linearizable(history: Sequence[Done], start: int = 0) -> bool:
    """Whether some order explains the history of a key that had the value ``start``."""
    ops = sorted(history, key=lambda done: done.called)
    ends = [math.inf if done.got is None else done.returned for done in ops]
    must = sum(done.got is not None for done in ops)
    # A configuration: operations before `low` are all in, `extra` are those in beyond it, and the value.
    stack: list[tuple[int, frozenset[int], int, int]] = [(0, frozenset(), start, 0)]
    seen = set()
    while stack:
        low, extra, value, count = stack.pop()
        if count == must:
            return True
        if (low, extra, value) in seen:
            continue
        seen.add((low, extra, value))
        first_end = math.inf
        index = low
        candidates = []
        while index < len(ops) and ops[index].called <= first_end:
            if index not in extra:
                candidates.append(index)
                first_end = min(first_end, ends[index])
            index += 1
        for index in candidates:
            if ops[index].called > first_end:
                continue
            after, returned = _apply(ops[index], value)
            known = ops[index].got is not None
            if known and returned != ops[index].got:
                continue
            inside = extra | {index}
            next_low = low
            while next_low in inside:
                inside = inside - {next_low}
                next_low = next_low + 1
            stack.append((next_low, inside, after, count + known))
    return False
