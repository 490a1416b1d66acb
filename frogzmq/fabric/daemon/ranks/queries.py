"""Answers the typed queries that ranks send during rendezvous (``wire.messages.base.Query``)."""

from __future__ import annotations

from frogzmq.base.types import GroupId
from frogzmq.fabric.daemon.ranks.server import RankConnection, RankServer, RequestHandlers
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.groups import GroupAnswer, GroupQuery
from frogzmq.fabric.wire.messages.jobs import ParticipantState, RoundAnswer, RoundQuery
from frogzmq.fabric.wire.messages.session import ProcessAnswer, ProcessQuery


class QueryServer:
    """Answers queries about groups, processes and rounds. Queries never change any state."""

    def __init__(self, ranks: RankServer) -> None:
        self._ranks = ranks
        self._core = ranks.core
        self.requests: RequestHandlers = {
            GroupQuery: self._group,
            ProcessQuery: self._process,
            RoundQuery: self._round,
        }

    def _group(self, conn: RankConnection, query: GroupQuery) -> None:
        group = self._core.groups.get(GroupId(bytes.fromhex(query.gid)))
        error, lost_rank = "", None
        if group is not None and (failure := group.first_failure) is not None:
            error = limits.clip(failure.text, limits.EXPLAIN_CHARS)
            lost_rank = failure.loss.rank if failure.loss else None
        gone = [] if group is None else group.gone_ranks
        conn.send_json(GroupAnswer(req=query.req, gone=gone, error=error, lost_rank=lost_rank))

    def _process(self, conn: RankConnection, query: ProcessQuery) -> None:
        groups = sum(len(other.members) for other in self._ranks.conns.values() if other.pid == query.pid)
        conn.send_json(ProcessAnswer(req=query.req, groups=groups))

    def _round(self, conn: RankConnection, query: RoundQuery) -> None:
        jobs = self._core.jobs
        round_ = jobs.rounds.get(query.round)
        listed = jobs.directory.participants(round_.message.job) if round_ is not None else []
        waiting = sum(participant.state == ParticipantState.WAITING for _, participant in listed)
        conn.send_json(RoundAnswer(req=query.req, waiting=waiting))
