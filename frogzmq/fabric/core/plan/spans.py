"""Splits a contribution into spans, and assigns them to owners."""

from __future__ import annotations

from math import ceil

from frogzmq.fabric.core.plan.model import (
    Span,
    Spans,
)

ALIGN = 64  # Spans start at multiples of this size, which aligns them to every dtype and to cache lines.


def append_spans(spans: list[Span], start: int, stop: int, owner: int, max_span_bytes: int) -> None:
    """Append spans of at most `max_span_bytes` that cover `start:stop` and belong to `owner`."""
    for offset in range(start, stop, max_span_bytes):
        spans.append(Span(len(spans), offset, min(offset + max_span_bytes, stop), owner))


def split_spans(
    nbytes: int, owners: list[int], shares: list[float], max_span_bytes: int, turn_bytes: int | None = None
) -> Spans:
    """Split `nbytes` into spans of at most `max_span_bytes` and assign them to owners by their `shares`.

    Owners take turns along the tensor. Spans are sent in order, so this keeps every owner receiving sources
    and sending results throughout the operation. With one contiguous range per owner, the last owner would
    start only when the first had nearly finished.

    An owner's *deficit* is the number of bytes by which it is behind its share. In each turn, an owner gets
    its deficit if that is large enough for a span, and in the last turn it gets whatever remains (deficit
    round robin; Shreedhar & Varghese, 1995). There are at least enough turns for the largest share to fit
    into one full-size chunk per turn. More are used if that brings an owner's average turn closer to
    `turn_bytes`.

    Shares do not have to sum to 1. An owner with a share of 0 gets nothing, unless all shares are 0, in which
    case they are treated as equal. The result always has at least one span, which may be empty.
    """
    weighted = [(owner, share) for owner, share in zip(owners, shares, strict=True) if share > 0]
    weighted = weighted or [(owner, 1.0) for owner in owners]
    total = sum(share for _, share in weighted)
    largest = nbytes * max(share for _, share in weighted) / total
    num_turns = max(1, ceil(largest / max_span_bytes))
    if len(weighted) == 1:
        num_turns = 1  # A single owner does not take turns.
    elif turn_bytes is not None:
        num_turns = max(num_turns, round(nbytes / (turn_bytes * len(weighted))))
    min_span_bytes = nbytes / (2 * num_turns * len(weighted))
    spans: list[Span] = []
    assigned = [0] * len(weighted)
    offset = 0
    for turn in range(1, num_turns + 1):
        for i, (owner, share) in enumerate(weighted):
            deficit = int(nbytes * share * turn / total / num_turns) // ALIGN * ALIGN - assigned[i]
            if turn == num_turns:
                deficit = min(deficit, nbytes - offset) if i + 1 < len(weighted) else nbytes - offset
            elif deficit < min_span_bytes:
                continue
            append_spans(spans, offset, offset + deficit, owner, max_span_bytes)
            assigned[i] += deficit
            offset += deficit
    return tuple(spans) or (Span(0, 0, 0, weighted[0][0]),)
