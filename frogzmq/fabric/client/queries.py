"""Typed queries that a rank sends to its peer during rendezvous."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from frogzmq.errors import DeadlineExceeded, WireError
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.wire.messages.base import Query, QueryAnswer
from frogzmq.fabric.wire.messages.groups import GroupAnswer, GroupQuery
from frogzmq.fabric.wire.messages.jobs import RoundAnswer, RoundQuery
from frogzmq.fabric.wire.messages.session import ProcessAnswer, ProcessQuery

AnswerT = TypeVar("AnswerT", bound=QueryAnswer)

QUERY_TIMEOUT_S = 5.0


class PeerQueries:
    """The queries of a ``Client``. Every method raises ``DeadlineExceeded`` if the peer does not answer."""

    def __init__(self, client: PeerSession) -> None:
        self._client = client
        self._replies: dict[int, PendingReply] = {}
        self._last_req = 0
        self.handlers: dict[type, Callable[[Any], None]] = dict.fromkeys(
            QueryAnswer.__subclasses__(), self._on_answer
        )

    def group(self, gid: str) -> GroupAnswer:
        """Ask which ranks have left a group, and why its operations fail."""
        return self._ask(GroupQuery(req=self._next_req(), gid=gid), GroupAnswer)

    def process(self, pid: int) -> ProcessAnswer:
        """Ask how many groups a process on this machine is in."""
        return self._ask(ProcessQuery(req=self._next_req(), pid=pid), ProcessAnswer)

    def round(self, round_id: str) -> RoundAnswer:
        """Ask how many participants are waiting to join the job that a round belongs to."""
        return self._ask(RoundQuery(req=self._next_req(), round=round_id), RoundAnswer)

    def _next_req(self) -> int:
        with self._client.lock:
            self._last_req = self._last_req % 0xFFFFFFFF + 1
            return self._last_req

    def _ask(self, query: Query, answer_type: type[AnswerT]) -> AnswerT:
        self._client.check_usable()
        connection = self._client.connection
        reply = self._replies[query.req] = PendingReply()
        timeout_error = DeadlineExceeded(
            f"This machine's peer did not answer within {QUERY_TIMEOUT_S:g} s. Run `frogzmq doctor`."
        )
        try:
            connection.send_json(query)
            answer = connection.wait_for_reply(reply, QUERY_TIMEOUT_S, timeout_error)
        finally:
            del self._replies[query.req]
        if not isinstance(answer, answer_type):
            raise WireError(f"The peer answered {type(query).__name__} with {type(answer).__name__}.")
        return answer

    def _on_answer(self, answer: QueryAnswer) -> None:
        reply = self._replies.get(answer.req)
        if reply is not None:  # None if the query has timed out
            reply.resolve(answer)
