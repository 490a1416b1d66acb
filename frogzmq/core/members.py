"""Who is in a process group, as one machine sees it. Nothing here changes while the group lives."""

from __future__ import annotations

from frogzmq.core.plan import make_hosts
from frogzmq.core.settings import CoreSettings
from frogzmq.types import GroupId, PeerId
from frogzmq.wire.messages import JoinGroup


class GroupMembers:
    """A group as its first local rank described it; ``here``: this machine's place in ``hosts``."""

    def __init__(self, join: JoinGroup, me: PeerId, settings: CoreSettings) -> None:
        self.gid = GroupId(bytes.fromhex(join.gid))
        self.hex, self.job, self.name, self.size = join.gid, join.job, join.name, join.size
        self.options, self.timeout_s = join.options, join.timeout_s
        self.me, self.settings = me, settings
        self.members = {member.rank: member for member in join.members}
        self.hosts = make_hosts({rank: PeerId(m.who.peer) for rank, m in self.members.items()})
        self.here = next(i for i, host in enumerate(self.hosts) if host.peer == me)
        self.host_of = {host.peer: i for i, host in enumerate(self.hosts)}

    def machine(self, host: int) -> str:
        ranks = self.hosts[host].ranks
        return machine_text(self.members[ranks[0]].who.name, ranks)

    def instance(self, host: int) -> str:
        """The instance of a machine's peer that its ranks joined with."""
        return self.members[self.hosts[host].ranks[0]].who.instance

    def rank_text(self, rank: int) -> str:
        member = self.members[rank]
        return f"rank {rank} (process {member.pid} on {member.host})"


def machine_text(name: str, ranks: tuple[int, ...] | list[int]) -> str:
    return f"machine {name} (rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))})"
