"""A linearizability checker for the history of a single key that holds an integer.

It uses the algorithm of Wing and Gong (1993), with Lowe's memoization of configurations (2017). An operation
may take effect at any time between its call and its return. An operation that failed with an error may take
effect at any time after its call, or never.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation in a history."""

    op: Literal["add", "compare_set", "get"]
    called: float
    returned: float
    amount: int = 0
    """The increment of ``add``, or the new value of ``compare_set``."""
    expected: int = 0
    result: int | None = None
    """The returned value, or None after an error. A failed operation may still have been applied."""


def _apply(operation: Operation, value: int) -> tuple[int, int]:
    """Return the key's value after the operation, and the operation's result."""
    if operation.op == "add":
        return value + operation.amount, value + operation.amount
    if operation.op == "compare_set" and value == operation.expected:
        return operation.amount, operation.amount
    return value, value


def linearizable(history: Sequence[Operation], start: int = 0) -> bool:
    """Return whether some sequential order explains the history of a key whose initial value is ``start``."""
    ops = sorted(history, key=lambda operation: operation.called)
    ends = [math.inf if operation.result is None else operation.returned for operation in ops]
    required = sum(operation.result is not None for operation in ops)
    # A configuration is the set of linearized operations (all before `prefix`, plus the indices in `extra`)
    # and the key's value. `count` is the number of those operations that have a known result.
    stack: list[tuple[int, frozenset[int], int, int]] = [(0, frozenset(), start, 0)]
    seen = set()
    while stack:
        prefix, extra, value, count = stack.pop()
        if count == required:
            return True
        if (prefix, extra, value) in seen:
            continue
        seen.add((prefix, extra, value))
        first_end = math.inf
        index = prefix
        candidates = []
        while index < len(ops) and ops[index].called <= first_end:
            if index not in extra:
                candidates.append(index)
                first_end = min(first_end, ends[index])
            index += 1
        for index in candidates:
            if ops[index].called > first_end:
                continue
            next_value, returned = _apply(ops[index], value)
            known = ops[index].result is not None
            if known and returned != ops[index].result:
                continue
            next_extra = extra | {index}
            next_prefix = prefix
            while next_prefix in next_extra:
                next_extra = next_extra - {next_prefix}
                next_prefix = next_prefix + 1
            stack.append((next_prefix, next_extra, next_value, count + known))
    return False
