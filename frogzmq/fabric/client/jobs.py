"""The client side of jobs: joining and leaving a job, and calls to its key-value store.

A *participant* is a process that takes part in a job: either a launcher that represents its ranks, or a
single rank. A *round* is one agreed set of participants.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
import socket
import time
from collections.abc import Callable, Iterable
from concurrent import futures
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any

from frogzmq.base.background import BackgroundThread
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, DeadlineExceeded, GroupBroken, PeerUnreachable, from_code
from frogzmq.fabric.addresses import DEFAULT_PORT, as_endpoint, is_dialable, tcp_endpoint
from frogzmq.fabric.client.handles import PendingReply, copy_error
from frogzmq.fabric.client.queries import QUERY_TIMEOUT_S, PeerQueries
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.config import QUEUED_JOB_VARIABLE, environment
from frogzmq.fabric.wire import local
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.limits import MAX_JOB_ADDRESSES, MAX_PENDING_CALLS, clip
from frogzmq.fabric.wire.messages import jobs, stopping
from frogzmq.fabric.wire.messages.base import WireModel
from frogzmq.fabric.wire.messages.calls import CallResult, StartCall
from frogzmq.fabric.wire.messages.heartbeats import HeartbeatReceived
from frogzmq.fabric.wire.messages.key_value import (
    KeyValueCall,
    KeyValueOutcome,
    KeyValueReply,
    KeyValueRequest,
)
from frogzmq.fabric.wire.messages.stopping import MemberLeftNotice

DNS_TIMEOUT_S = 8.0  # the system resolver can take half a minute if no name server responds
# Added to a call's own timeout, so that the peer's more specific error can arrive first. That error says
# which participants have not joined, or that the machine that stores a key is not responding.
REPLY_GRACE_S = 8.0
# A participant is on standby while it waits for a free slot in a full job. The peer then sends it a status
# note every few seconds. After this long without a note, the peer is assumed to be stuck.
STANDBY_NOTE_TIMEOUT_S = 20.0
STOP_CALL_TIMEOUT_S = 60.0  # of a call that asks a member to stop, and waits until it has left
STOP_RENEWAL_S = 20.0  # The next such call starts after this long, so that one is always pending.
JOB_NAME_CHARS = 64
SCRIPT_NAME_CHARS = 48  # leaves room for "team ", and for a launch's id or a digest of the arguments


def resolve_rendezvous_endpoints(text: str) -> list[str]:
    """Resolve an ``--rdzv-endpoint`` (``host`` or ``host:port``) to endpoints at which a peer may listen.

    No rendezvous server runs at that address. It can be the address of any machine in the job. Users often
    give the port of another rendezvous backend (29400), so the peer's default port is always included. A
    loopback address yields no endpoints.

    Raises:
        ConfigError: ``text`` is not a valid address.
        PeerUnreachable: The host name cannot be resolved.
    """
    host, colon, port = text.strip().rpartition(":")
    any_port = colon and port == "0" and (":" not in host or host.endswith("]"))  # as in `localhost:0`
    endpoint = as_endpoint(host if any_port else text.strip(), DEFAULT_PORT)
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    ports = dict.fromkeys([int(port), DEFAULT_PORT])
    addresses = [address for address in resolve_host(host.strip("[]")) if is_dialable(address)]
    return [tcp_endpoint(address, port) for address in addresses for port in ports][:MAX_JOB_ADDRESSES]


def resolve_host(host: str, timeout_s: float = DNS_TIMEOUT_S) -> list[str]:
    """Return the IP addresses of ``host``. Raise ``PeerUnreachable`` if it cannot be resolved in time."""
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    lookup = partial(socket.getaddrinfo, host, None, type=socket.SOCK_STREAM)
    try:
        rows = BackgroundThread("frogzmq-name").submit(lookup).result(timeout_s)
        return list(dict.fromkeys(str(row[4][0]) for row in rows))
    except futures.TimeoutError:
        reason = f"no name server answered within {timeout_s:g} s"
    except (OSError, UnicodeError) as error:
        reason = str(getattr(error, "strerror", None) or error)
    raise PeerUnreachable(
        f"Cannot resolve the host name {host!r} on this machine: {reason}. Use the address of any "
        "machine in the job, or omit the endpoint."
    )


def validate_job_name(name: str) -> str:
    """Return ``name`` if it is a valid job name, or raise ``ConfigError``."""
    if not 0 < len(name) <= JOB_NAME_CHARS or not (name.isascii() and name.isprintable()):
        raise ConfigError(f"{name!r} is not a valid job name. Use 1 to 64 printable ASCII characters.")
    return name


def derive_job_name(kind: str, name: str) -> str:
    """Return a valid job name that is unique to ``name``, the name of a torchrun run or of a team."""
    return fit_name(name, prefix=f"{kind} ")


def qualify_job_name(name: str) -> str:
    """Prefix ``name`` with the queued job's name, if any, so that no other job's processes can join.

    The queued job's own name, which is the default for its processes, stays as it is.
    """
    queued_job = environment().get(QUEUED_JOB_VARIABLE)
    if not queued_job or name == queued_job:
        return name
    return fit_name(f"{queued_job}/{name}")


def fit_name(name: str, limit: int = JOB_NAME_CHARS, *, prefix: str = "") -> str:
    """Return ``prefix + name`` in at most ``limit`` printable ASCII characters.

    If that changes the name, a digest follows what is left of it, so that different names stay different.
    """
    printable = "".join(char for char in prefix + name if char.isascii() and char.isprintable())
    if printable == prefix + name and len(printable) <= limit:
        return printable
    digest = hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:16]
    return f"{printable[: min(40, limit - len(digest) - 1)]} {digest}".lstrip()


def matching_teams(teams: set[str], text: str) -> set[str]:
    """Return those of the teams' full names that a user can mean by ``text``: a full name, job or script."""
    if text in teams:
        return {text}
    script = PurePath(text).name
    names = text, fit_name(text), script, fit_name(script, SCRIPT_NAME_CHARS)
    wanted = {derive_job_name("team", name) for name in names}
    # A default name can end with a digest of the script's arguments, or with the id of a job on workers.
    return {team for team in teams if wanted & {team, re.sub(r"-[0-9a-f]{6}$", "", team)}}


class JobCalls:
    """The job and store calls of a ``Client``. The callbacks run in whichever thread is reading the socket.

    Attributes:
        closed_jobs: The jobs that were closed while this process was in them, by name.
        on_note: Called with status text for the user, such as which machines are still missing.
        on_participant_left: Called when another participant leaves the round or fails.
        on_heartbeat: Called with the heartbeat of a team member.
        on_stop: Called on a team member with the name of the machine on which ``frogzmq stop`` runs. It may
            be called repeatedly.
        on_member_left: Called when a member that ``stop_team`` has reached leaves its job or fails.
        has_team: Whether a ``num_waiting`` call has found that the workers started by this process (a
            launcher) train as a ``Team``. Once True, it stays True.
    """

    def __init__(self, client: PeerSession, queries: PeerQueries) -> None:
        self._client = client
        self._queries = queries
        self._join_reply = PendingReply()
        self.closed_jobs: dict[str, jobs.JobCloseNotice] = {}
        self._last_note_at = 0.0
        self.on_note: Callable[[str], None] = lambda text: None
        self.on_participant_left: Callable[[jobs.ParticipantGone], None] = lambda event: None
        self.on_heartbeat: Callable[[HeartbeatReceived], None] = lambda heartbeat: None
        self.on_stop: Callable[[str], None] = lambda requester_name: None
        self.on_member_left: Callable[[MemberLeftNotice], None] = lambda notice: None
        self._stop_calls: dict[int, tuple[stopping.StoppingMember, float]] = {}  # with their start times
        self.has_team = False
        kinds = [kind for kind in local.KINDS if issubclass(kind, (jobs.JobJson, CallResult))]
        self.handlers: dict[type, Callable[[Any], None]] = dict.fromkeys(kinds, self._on_message)

    # -------------------------------------------------------------------------- jobs
    def join(self, request: jobs.JobJoin) -> jobs.JobFormed:
        """Join a job and wait until its rendezvous round starts.

        Raises:
            DeadlineExceeded: No round started within ``request.timeout_s``. The message says what the job is
                still waiting for.
            GroupBroken: A participant has closed the job. ``closed_jobs`` has the details.
            FrogError: The peer reported another problem.
        """
        self._client.check_usable()
        if request.job in self.closed_jobs:
            raise GroupBroken(self.closed_jobs[request.job].text)
        connection = self._client.connection
        reply = self._join_reply = PendingReply()
        connection.send_json(request)
        deadline = time.monotonic() + request.timeout_s + REPLY_GRACE_S
        try:
            while not connection.wait_for(reply, deadline):
                # With `request.standby`, the participant may wait on standby beyond its timeout. Keep waiting
                # for as long as the peer's status notes arrive.
                deadline = self._last_note_at + STANDBY_NOTE_TIMEOUT_S
                if connection.lost is not None or not request.standby or time.monotonic() >= deadline:
                    self._client.check_usable()
                    raise DeadlineExceeded(
                        f"This machine's peer stopped responding while joining job {request.job!r}."
                    )
            if reply.error is not None:
                raise copy_error(reply.error)
        except BaseException:
            self.leave(False, "interrupted while waiting for the job to start")
            raise
        assert isinstance(reply.value, jobs.JobFormed)
        return reply.value

    def leave(self, clean: bool, reason: str) -> None:
        """Leave the job. This uses ``say``, which unlike ``send_json`` does not raise if the peer is gone."""
        self._client.say(jobs.JobLeave(clean=clean, reason=clip(reason)))

    def close(self, job: str, reason: str) -> None:
        """Close a job, so that none of its current participants starts another round.

        Raises ``PeerUnreachable`` if the request cannot be sent.
        """
        self._client.connection.send_json(jobs.JobClose(job=job, reason=clip(reason)))

    def num_waiting(self) -> int:
        """Return how many participants are waiting to join this process's job."""
        request = jobs.JobStatusRequest(req=self._queries.next_req())
        status = self._queries.ask(request, jobs.JobStatusReply, QUERY_TIMEOUT_S + REPLY_GRACE_S)
        self.has_team |= status.team
        return status.waiting

    def stop_team(self, job: str) -> stopping.MembersAnswer:
        """Ask the members of a team to write a checkpoint and stop, and return the members that remain.

        Repeat the call until they have left, because members may join or become reachable later.
        """
        me = self._client.welcome.who.peer
        query = self._new_call(me, stopping.LIST_MEMBERS, stopping.MembersQuery(job=job), QUERY_TIMEOUT_S)
        result = self._queries.ask(query, CallResult, QUERY_TIMEOUT_S + REPLY_GRACE_S)
        if result.code:
            raise from_code(result.code, result.text)
        answer = parse_json(stopping.MembersAnswer, result.body)
        now = time.monotonic()
        asked = {member for member, at in list(self._stop_calls.values()) if now < at + STOP_RENEWAL_S}
        for member in answer.members:
            if member.reachable and member not in asked:
                request = stopping.MemberStop(id=member.id)
                call = self._new_call(member.peer, stopping.STOP_MEMBER, request, STOP_CALL_TIMEOUT_S)
                self._stop_calls[call.req] = member, now
                self._client.connection.send_json(call)
        return answer

    def _new_call(self, peer: PeerId, service: str, request: WireModel, timeout_s: float) -> StartCall:
        body = request.model_dump_json().encode()
        req = self._queries.next_req()
        return StartCall(req=req, peer=peer, service=service, body=body, timeout_s=timeout_s)

    # ------------------------------------------------------------------------- store
    def store(self, round_id: str, call: KeyValueCall) -> KeyValueOutcome:
        """Run one operation on a round's key-value store and return its outcome."""
        return self.store_all(round_id, [call])[0]

    def store_all(self, round_id: str, calls: Iterable[KeyValueCall]) -> list[KeyValueOutcome]:
        """Run several store operations concurrently, with no ordering between them. Raise the first error."""
        self._client.check_usable()
        all_calls = list(calls)
        outcomes = []
        for start in range(0, len(all_calls), MAX_PENDING_CALLS // 2):
            batch = all_calls[start : start + MAX_PENDING_CALLS // 2]
            sent = [self._send_key_value_call(round_id, call) for call in batch]
            for call, reply in zip(batch, sent, strict=True):
                outcome = self._queries.wait(reply, KeyValueReply, call.wait_s + REPLY_GRACE_S).outcome
                if outcome.code:
                    raise from_code(outcome.code, outcome.text)
                outcomes.append(outcome)
        return outcomes

    def store_async(self, round_id: str, call: KeyValueCall) -> Callable[[], bytes | None]:
        """Start a store operation without waiting, and return a function that polls for its value.

        That function returns None until the reply has arrived.
        """
        reply = self._send_key_value_call(round_id, call)
        return lambda: reply.value.outcome.value if isinstance(reply.value, KeyValueReply) else None

    def _send_key_value_call(self, round_id: str, call: KeyValueCall) -> PendingReply:
        return self._queries.send(KeyValueRequest(req=self._queries.next_req(), round=round_id, call=call))

    # -------------------------------- message handlers (run in the thread that is reading the socket)
    def _on_message(self, message: jobs.JobJson | CallResult) -> None:
        match message:
            case jobs.JobFormed():
                self._join_reply.resolve(message)
            case jobs.JobFailed():
                self._join_reply.resolve(error=from_code(message.code, message.text))
            case jobs.JobCloseNotice():
                self.closed_jobs[message.job] = message
                self._join_reply.resolve(error=GroupBroken(message.text))
            case jobs.JobNote():
                self._last_note_at = time.monotonic()
                self.on_note(message.text)
            case jobs.ParticipantGone():
                self.on_participant_left(message)
            case HeartbeatReceived():
                self.on_heartbeat(message)
            case jobs.TeamStopNotice():
                self.on_stop(message.requester)
            case CallResult() if message.req in self._stop_calls:
                member, _ = self._stop_calls.pop(message.req)
                if not message.code:  # otherwise the next `stop_team` calls again
                    notice = parse_json(MemberLeftNotice, message.body)
                    if notice.peer == member.peer:
                        self.on_member_left(notice)
            case jobs.JobStatusReply() | KeyValueReply() | CallResult():
                self._queries.on_reply(message)
