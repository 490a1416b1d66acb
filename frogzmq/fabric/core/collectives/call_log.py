"""Remembers the calls that have a root, because a machine can finish one without noticing a mismatch."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from frogzmq.base.types import Descriptor

MAX_CALLS = 256  # More than a rank can call while one of its operations is held back.


class Call(NamedTuple):
    """The first local call of operation `seq`, and the tag of that operation's chunks."""

    seq: int
    rank: int
    descriptor: Descriptor
    tag: bytes


class CallLog:
    """The recent calls of one group on one machine that have a root rank.

    Two ranks that each act as the source of a broadcast wait for nothing. Both may close the operation before
    the other's chunks arrive. An operation's *tag* therefore covers all earlier calls with a root, as well as
    its own descriptor, and no later operation can use the data of a machine that disagreed.
    """

    def __init__(self) -> None:
        self.calls: deque[Call] = deque(maxlen=MAX_CALLS)

    def record(self, seq: int, rank: int, descriptor: Descriptor) -> None:
        """Record a call with a root, unless another local rank was first. Each rank calls in order."""
        if not self.calls or seq > self.calls[-1].seq:
            self.calls.append(Call(seq, rank, descriptor, self.tag(seq, descriptor)))

    def tag(self, seq: int, descriptor: Descriptor) -> bytes:
        """Return the 8 bytes that every chunk of an operation carries."""
        for call in reversed(self.calls):
            if call.seq < seq:
                return descriptor.digest(seq, call.tag)[:8]
        return descriptor.digest(seq)[:8]

    def find(self, seq: int) -> Call | None:
        return next((call for call in reversed(self.calls) if call.seq == seq), None)
