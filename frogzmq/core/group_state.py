"""What a process group is on one machine: its members, its ops, and how far each machine has come."""

from __future__ import annotations

from abc import ABC, abstractmethod

from frogzmq.core.collectives.op import Op
from frogzmq.core.effects import Effect
from frogzmq.core.names import with_distinct_names
from frogzmq.core.plan import make_hosts
from frogzmq.core.settings import CoreSettings
from frogzmq.types import GroupId, PeerId
from frogzmq.wire.messages import JoinGroup

PAST_ALL = 1 << 62
"""Watermark of a machine that needs nothing of the group any more, or is gone."""


class GroupState(ABC):
    """What the parts of a ``Group`` share (plans, receipts, messages). ``here``: our place in ``hosts``."""

    def __init__(self, join: JoinGroup, me: PeerId, settings: CoreSettings) -> None:
        self.gid = GroupId(bytes.fromhex(join.gid))
        self.hex = join.gid
        self.job = join.job
        self.name = join.name
        self.size = join.size
        self.options = join.options
        self.timeout_s = join.timeout_s
        self.me = me
        self.settings = settings
        self.members = {member.rank: member for member in with_distinct_names(join.members)}
        self.hosts = make_hosts({rank: PeerId(m.who.peer) for rank, m in self.members.items()})
        self.here = next(i for i, host in enumerate(self.hosts) if host.peer == me)
        self.host_of = {host.peer: i for i, host in enumerate(self.hosts)}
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

    def machine(self, host: int) -> str:
        ranks = self.hosts[host].ranks
        return machine_text(self.members[ranks[0]].who.name, ranks)

    def instance(self, host: int) -> str:
        """The instance of a machine's peer that its ranks joined with."""
        return self.members[self.hosts[host].ranks[0]].who.instance

    def rank_text(self, rank: int) -> str:
        member = self.members[rank]
        return f"rank {rank} (process {member.pid} on {member.who.name})"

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


def machine_text(name: str, ranks: tuple[int, ...] | list[int]) -> str:
    return f"machine {name} (rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))})"
