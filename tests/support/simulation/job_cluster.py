"""Simulated machines whose processes join jobs. They run the production core on a virtual network."""

from __future__ import annotations

from collections.abc import Sequence

from support.simulation.cluster import Cluster, SimPeer

from frogzmq.base.types import ConnId
from frogzmq.fabric.core.effects import SendToProcess
from frogzmq.fabric.core.events import JobClosed, JobRequestReceived
from frogzmq.fabric.wire.messages.jobs import JobClose, JobCloseNotice, JobFormed, JobJoin, JobJson
from frogzmq.fabric.wire.messages.key_value import (
    KeyValueCall,
    KeyValueOp,
    KeyValueOutcome,
    KeyValueReply,
    KeyValueRequest,
)


class JobCluster:
    """``count`` machines named ``A``, ``B``, ...

    Each pair ``(source, target)`` in ``seeds`` puts the address of ``target`` in the settings of ``source``.
    """

    def __init__(self, count: int, seeds: Sequence[tuple[str, str]], seed: str = "0") -> None:
        self.cluster = Cluster([1] * count, seed=seed)
        self.world = self.cluster.world
        self.peers = self.cluster.peers
        self._seeds = list(seeds)
        # The messages that each process has received, by machine name and connection.
        self.messages: dict[tuple[str, int], list[JobJson]] = {}
        self.cluster.on_process_message = self._record_message
        self._req = 0
        for source, target in seeds:
            self.introduce(source, target)

    def _record_message(self, peer: SimPeer, effect: SendToProcess) -> None:
        self.messages.setdefault((peer.name, effect.conn), []).append(effect.message)

    def introduce(self, source: str, target: str) -> None:
        """Make ``source`` connect to the configured address of ``target``."""
        self.peers[source].seed(self.peers[target].endpoint)

    def join(
        self,
        name: str,
        conn: int = 1,
        *,
        min_size: int,
        max_size: int,
        node_rank: int = -1,
        timeout_s: float = 1000.0,
        standby: bool = False,
    ) -> None:
        """Make a process on machine ``name`` join the job. The keywords are fields of ``JobJoin``."""
        join = JobJoin(
            job="job",
            num_ranks=1,
            node_rank=node_rank,
            min_size=min_size,
            max_size=max_size,
            last_call_s=2.0,
            timeout_s=timeout_s,
            standby=standby,
        )
        self.peers[name].event(JobRequestReceived(ConnId(conn), 100 + conn, join))

    def leave(self, name: str, conn: int = 1, *, clean: bool = False) -> None:
        """Make a process exit."""
        self.peers[name].event(JobClosed(ConnId(conn), clean, "ended"))

    def close(self, name: str, conn: int = 1) -> None:
        """Make a process close the job."""
        self.peers[name].event(
            JobRequestReceived(ConnId(conn), 100 + conn, JobClose(job="job", reason="done"))
        )

    def close_notice(self, name: str, conn: int = 1) -> JobCloseNotice | None:
        """Return the notice that a process received when its job was closed, if any."""
        return next((m for m in self.messages.get((name, conn), []) if isinstance(m, JobCloseNotice)), None)

    def restart(self, name: str) -> None:
        """Restart a killed machine with its original settings."""
        self.peers[name].start()
        for key in [key for key in self.messages if key[0] == name]:
            del self.messages[key]
        for other in self.peers.values():
            other.try_connect(self.peers[name].endpoint)
        for source, target in self._seeds:
            if source == name:
                self.introduce(source, target)

    def partition(self, one: str, other: str) -> None:
        """Partition two machines from each other until the network is healed."""
        self.cluster.network.partition(one, other)
        a = self.peers[one]
        b = self.peers[other]
        a.close_connections(b.endpoint, "cut")
        b.close_connections(a.endpoint, "cut")

    def formed(self, name: str, conn: int = 1) -> JobFormed | None:
        """Return the latest round that a process was notified of."""
        rounds = [m for m in self.messages.get((name, conn), []) if isinstance(m, JobFormed)]
        return rounds[-1] if rounds else None

    def in_one_round(self, names: str) -> bool:
        """Return whether the first processes of exactly these machines form one round."""
        rounds = [self.formed(name) for name in names]
        first = rounds[0]
        if first is None or len(first.participants) != len(names):
            return False
        return all(
            r is not None and r.round == first.round and r.participants == first.participants for r in rounds
        )

    def store_request(self, name: str, op: KeyValueOp, key: str, *, conn: int = 1, **fields: object) -> int:
        """Send a request to the store of the process's round, and return the request's number."""
        formed = self.formed(name, conn)
        assert formed is not None
        self._req += 1
        call = KeyValueCall.model_validate({"op": op, "key": key, "wait_s": 60.0} | fields)
        request = KeyValueRequest(req=self._req, round=formed.round, call=call)
        self.peers[name].event(JobRequestReceived(ConnId(conn), 1, request))
        return self._req

    def outcome(self, name: str, req: int, conn: int = 1) -> KeyValueOutcome | None:
        """Return the reply to a store request, if any. Asserts that there is at most one."""
        found = [
            m.outcome
            for m in self.messages.get((name, conn), [])
            if isinstance(m, KeyValueReply) and m.req == req
        ]
        assert len(found) < 2
        return found[0] if found else None
