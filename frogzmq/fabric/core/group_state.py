"""The state of a process group on one machine: its members, its operations and each machine's progress."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from frogzmq.base.text import format_ranks
from frogzmq.base.types import GroupId, PeerId
from frogzmq.fabric.core.collectives.op import Op
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.core.names import with_distinct_names
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.groups import JoinGroup, Loss

FINAL_WATERMARK = 1 << 62
"""The watermark of a machine that has failed or needs nothing more from the group."""


class Failure(NamedTuple):
    """Why a group's operations fail, from number `seq` onward."""

    seq: int
    code: str
    text: str
    loss: Loss | None = None


class GroupState(ABC):
    """State shared by the components of a `Group`, such as its plans, receipts and messages.

    Machines are identified by their *host index*, which is their position in `hosts`. `my_host` is the index
    of this machine. `members` has one entry per rank, whose `who` is the identity of that rank's peer.
    """

    def __init__(self, join: JoinGroup, me: PeerId, settings: CoreSettings) -> None:
        self.gid = GroupId(bytes.fromhex(join.gid))
        self.gid_hex = join.gid
        self.job = join.job
        self.name = join.name
        self.size = join.size
        self.options = join.options
        self.timeout_s = join.timeout_s
        self.me = me
        self.settings = settings
        self.members = {member.rank: member for member in with_distinct_names(join.members)}
        self.hosts = make_hosts({rank: PeerId(m.who.peer) for rank, m in self.members.items()})
        self.identities = [self.members[host.ranks[0]].who for host in self.hosts]  # By host index.
        self.my_host = next(i for i, host in enumerate(self.hosts) if host.peer == me)
        self.host_of = {host.peer: i for i, host in enumerate(self.hosts)}
        self.local_ranks: dict[int, bool] = {}
        """Maps each local rank that has joined to whether it is still in the group."""
        self.ops: dict[int, Op] = {}
        self.next_seq_by_rank: dict[int, int] = {}
        """Maps each local rank to the sequence number of the next operation that it will call."""
        self.watermark = 1
        """This machine's watermark: every operation with a lower sequence number is complete here."""
        self.host_watermarks = [1] * len(self.hosts)
        """The latest watermark that each other machine has reported, by host index."""
        self.failed_hosts: dict[int, int] = {}
        """Maps each machine that was declared failed to the last watermark that it had reported."""
        self.first_failure: Failure | None = None
        self.broken = False
        """Whether the group has failed. It stays False if `first_failure` comes from a clean departure."""
        self.first_reported: Failure | None = None
        """The first failure that local ranks were told of. Their own exits can replace `first_failure`."""

    def machine_text(self, host: int) -> str:
        """Describe a machine for use in messages, for example `machine vm (ranks 2, 3)`."""
        return machine_text(self.identities[host].name, self.hosts[host].ranks)

    def instance(self, host: int) -> str:
        """Return the instance ID (one run of the peer process) under which a machine's ranks joined."""
        return self.identities[host].instance

    def rank_text(self, rank: int) -> str:
        """Describe a rank for use in messages."""
        member = self.members[rank]
        return f"rank {rank} (process {member.pid} on {member.who.name})"

    @property
    def next_op(self) -> int:
        """The first sequence number that no local rank has called yet."""
        return max(self.watermark, *self.next_seq_by_rank.values(), 1)

    @property
    def live_ranks(self) -> list[int]:
        """The local ranks that are still in the group."""
        return [rank for rank, alive in self.local_ranks.items() if alive]

    @property
    def all_ranks_left(self) -> bool:
        """Whether at least one local rank joined and all of those that joined have left."""
        return True not in self.local_ranks.values() and bool(self.local_ranks)

    @abstractmethod
    def fail(
        self,
        seq: int,
        code: str,
        text: str,
        now: float,
        out: list[Effect],
        *,
        notify_peers: bool = True,
        loss: Loss | None = None,
    ) -> None:
        """Fail all messages and every operation from `seq` onward.

        With `notify_peers`, the failure is also sent to the other machines.
        """

    @abstractmethod
    def update_op(self, op: Op, now: float, out: list[Effect]) -> None:
        """Handle a change to an operation: record its completion, and close it if it is no longer needed."""


def machine_text(name: str, ranks: tuple[int, ...] | list[int]) -> str:
    """Format a machine name with its ranks, for example `machine vm (ranks 2, 3)`."""
    return f"machine {name} ({format_ranks(ranks)})"
