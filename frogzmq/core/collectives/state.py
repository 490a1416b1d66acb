"""What is going on in a process group on one machine, as far as others than ``Group`` read it."""

from __future__ import annotations

from abc import ABC, abstractmethod

from frogzmq.core.collectives.op import Op
from frogzmq.core.effects import Effect
from frogzmq.core.members import GroupMembers
from frogzmq.core.settings import CoreSettings
from frogzmq.types import PeerId
from frogzmq.wire.messages import JoinGroup

PAST_ALL = 1 << 62
"""Watermark of a machine that needs nothing of the group any more, or is gone."""


class GroupState(GroupMembers, ABC):
    """The ops of a group and how far each machine has come; receipts and plans are built on it."""

    def __init__(self, join: JoinGroup, me: PeerId, settings: CoreSettings) -> None:
        super().__init__(join, me, settings)
        self.local: dict[int, bool] = {}
        """Local ranks that joined; False once they are gone."""
        self.ops: dict[int, Op] = {}
        self.next_post: dict[int, int] = {}
        """The op that each local rank calls next."""
        self.done = 1
        """This machine's watermark: every op below it is complete here."""
        self.done_there = [1] * len(self.hosts)
        """The other machines' watermarks, as far as they have said."""
        self.limit: tuple[int, str, str] | None = None
        """(first op that fails, error code, text); None while all is well."""
        self.broken = False

    @property
    def living(self) -> list[int]:
        """Local ranks that take part."""
        return [rank for rank, alive in self.local.items() if alive]

    @property
    def deserted(self) -> bool:
        """Whether local ranks have joined, and all of them are gone."""
        return True not in self.local.values() and bool(self.local)

    @abstractmethod
    def fail(
        self, seq: int, code: str, text: str, now: float, out: list[Effect], *, tell: bool = True
    ) -> None:
        """Every op from ``seq`` on fails, and every message, here and (``tell``) on the other machines."""

    @abstractmethod
    def settle(self, op: Op, now: float, out: list[Effect]) -> None:
        """After anything happened to an op: note completion, close it if nobody needs it."""
