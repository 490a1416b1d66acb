"""The numbered requests that a process sends to its peer, such as a rank's queries during rendezvous."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

from frogzmq.errors import DeadlineExceeded, WireError
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.wire.messages.base import Query, QueryAnswer
from frogzmq.fabric.wire.messages.calls import CallResult, StartCall
from frogzmq.fabric.wire.messages.groups import GroupAnswer, GroupQuery
from frogzmq.fabric.wire.messages.jobs import JobStatusReply, JobStatusRequest, RoundAnswer, RoundQuery
from frogzmq.fabric.wire.messages.key_value import KeyValueReply, KeyValueRequest
from frogzmq.fabric.wire.messages.session import ProcessAnswer, ProcessQuery

ReplyT = TypeVar("ReplyT")
Request: TypeAlias = Query | JobStatusRequest | KeyValueRequest | StartCall
Reply: TypeAlias = QueryAnswer | JobStatusReply | KeyValueReply | CallResult

QUERY_TIMEOUT_S = 5.0


class PeerQueries:
    """The queries of a ``Client``. Every method raises ``DeadlineExceeded`` if the peer does not answer."""

    def __init__(self, client: PeerSession) -> None:
        self._client = client
        self._replies: dict[int, PendingReply] = {}
        self._last_req = 0
        self.handlers: dict[type, Callable[[Any], None]] = dict.fromkeys(
            QueryAnswer.__subclasses__(), self.on_reply
        )

    def group(self, gid: str) -> GroupAnswer:
        """Ask which ranks have left a group, and why its operations fail."""
        return self.ask(GroupQuery(req=self.next_req(), gid=gid), GroupAnswer)

    def process(self, pid: int) -> ProcessAnswer:
        """Ask how many groups a process on this machine is in."""
        return self.ask(ProcessQuery(req=self.next_req(), pid=pid), ProcessAnswer)

    def round(self, round_id: str) -> RoundAnswer:
        """Ask how many participants are waiting to join the job that a round belongs to."""
        return self.ask(RoundQuery(req=self.next_req(), round=round_id), RoundAnswer)

    def next_req(self) -> int:
        with self._client.lock:
            self._last_req = self._last_req % 0xFFFFFFFF + 1
            return self._last_req

    def ask(self, request: Request, reply_type: type[ReplyT], timeout_s: float = QUERY_TIMEOUT_S) -> ReplyT:
        return self.wait(self.send(request), reply_type, timeout_s)

    def send(self, request: Request) -> PendingReply:
        """Send a request, whose number comes from ``next_req``, without waiting for the reply."""
        self._client.check_usable()
        reply = self._replies[request.req] = PendingReply()
        self._client.connection.send_json(request)
        return reply

    def wait(self, reply: PendingReply, reply_type: type[ReplyT], timeout_s: float) -> ReplyT:
        timeout_error = DeadlineExceeded(
            f"This machine's peer did not answer within {timeout_s:g} s. Run `frogzmq doctor`."
        )
        answer = self._client.connection.wait_for_reply(reply, timeout_s, timeout_error)
        if not isinstance(answer, reply_type):
            raise WireError(f"The peer answered with {type(answer).__name__}, not {reply_type.__name__}.")
        return answer

    def on_reply(self, message: Reply) -> None:
        if reply := self._replies.pop(message.req, None):
            reply.resolve(message)
