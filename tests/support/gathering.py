"""Simulated machines whose processes take part in jobs: the production core on a virtual network."""

from __future__ import annotations

from collections.abc import Sequence

from frogzmq.core.effects import SendToProcess
from frogzmq.core.events import JobClosed, JobRequestReceived
from frogzmq.types import ConnId
from frogzmq.wire.local import JobClose, JobCloseNotice, JobFormed, JobJoin, JobJson, StoreReply, StoreRequest
from frogzmq.wire.messages import StoreCall, StoreOp, StoreOutcome
from frogzmq.workbench.simulator.cluster import Cluster, SimPeer


class Gathered:
    """``count`` machines ``A``, ``B``, ...; ``knows`` are pairs (who, whom) of configured addresses."""

    def __init__(self, count: int, knows: Sequence[tuple[str, str]], seed: str = "0") -> None:
        self.cluster = Cluster([1] * count, seed=seed)
        self.world = self.cluster.world
        self.peers = self.cluster.peers
        self.knows = list(knows)
        self.told: dict[tuple[str, int], list[JobJson]] = {}
        self.cluster.on_process_message = self._told
        self._req = 0
        for who, whom in knows:
            self.introduce(who, whom)

    def _told(self, peer: SimPeer, effect: SendToProcess) -> None:
        self.told.setdefault((peer.name, effect.conn), []).append(effect.message)

    def introduce(self, who: str, whom: str) -> None:
        """``who`` dials the configured address of ``whom``."""
        self.peers[who].seed(self.peers[whom].endpoint)

    def join(
        self,
        name: str,
        conn: int = 1,
        *,
        low: int,
        high: int,
        place: int = -1,
        timeout_s: float = 1000.0,
        stays: bool = False,
    ) -> None:
        """A process on a machine joins the job."""
        join = JobJoin(
            job="job",
            slots=1,
            place=place,
            low=low,
            high=high,
            last_call_s=2.0,
            timeout_s=timeout_s,
            stays=stays,
        )
        self.peers[name].event(JobRequestReceived(ConnId(conn), 100 + conn, join))

    def leave(self, name: str, conn: int = 1, *, clean: bool = False) -> None:
        """A process ends."""
        self.peers[name].event(JobClosed(ConnId(conn), clean, "ended"))

    def close(self, name: str, conn: int = 1) -> None:
        """A process closes the job."""
        self.peers[name].event(
            JobRequestReceived(ConnId(conn), 100 + conn, JobClose(job="job", reason="done"))
        )

    def over(self, name: str, conn: int = 1) -> JobCloseNotice | None:
        """What a process was told of the end of its job."""
        return next((m for m in self.told.get((name, conn), []) if isinstance(m, JobCloseNotice)), None)

    def restart(self, name: str) -> None:
        """A machine that was killed is started again, with its configuration."""
        self.peers[name].start()
        for key in [key for key in self.told if key[0] == name]:
            del self.told[key]
        for other in self.peers.values():
            other.try_connect(self.peers[name].endpoint)
        for who, whom in self.knows:
            if who == name:
                self.introduce(who, whom)

    def cut(self, one: str, other: str) -> None:
        """Break the links between two machines, until the network heals."""
        self.cluster.network.partition(one, other)
        a = self.peers[one]
        b = self.peers[other]
        a.close_connections(b.endpoint, "cut")
        b.close_connections(a.endpoint, "cut")

    def formed(self, name: str, conn: int = 1) -> JobFormed | None:
        """The last round that a process was told of."""
        rounds = [m for m in self.told.get((name, conn), []) if isinstance(m, JobFormed)]
        return rounds[-1] if rounds else None

    def together(self, names: str) -> bool:
        """Whether the processes 1 of these machines are in one round, and nobody else."""
        rounds = [self.formed(name) for name in names]
        first = rounds[0]
        if first is None or len(first.seats) != len(names):
            return False
        return all(r is not None and r.round == first.round and r.seats == first.seats for r in rounds)

    def ask(self, name: str, op: StoreOp, key: str, *, conn: int = 1, **fields: object) -> int:
        """Ask the store of the process's round; the number of the request."""
        formed = self.formed(name, conn)
        assert formed is not None
        self._req += 1
        call = StoreCall.model_validate({"op": op, "key": key, "wait_s": 60.0} | fields)
        request = StoreRequest(req=self._req, round=formed.round, call=call)
        self.peers[name].event(JobRequestReceived(ConnId(conn), 1, request))
        return self._req

    def outcome(self, name: str, req: int, conn: int = 1) -> StoreOutcome | None:
        """The answer to a request, if there is one; never two."""
        found = [
            m.outcome for m in self.told.get((name, conn), []) if isinstance(m, StoreReply) and m.req == req
        ]
        assert len(found) < 2
        return found[0] if found else None
