"""The joining side of pairing: sends a join request to all addresses in an invite token in parallel."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import closing

import zmq

from frogzmq.base.background import BackgroundThread
from frogzmq.errors import FrogError, PeerUnreachable, from_code
from frogzmq.fabric.core.events import AUTH_FAULTS, LinkFailure, LinkFault
from frogzmq.fabric.daemon.discovery.lan import find_on_lan
from frogzmq.fabric.daemon.transport.connect import resolve_endpoint
from frogzmq.fabric.daemon.transport.link import Credentials, Link
from frogzmq.fabric.keys.keys import Token, peer_id_of
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Refuse
from frogzmq.fabric.wire.messages.pairing import TokenJoin, TokenJoined

JOIN_TIMEOUT_S = 10.0
LAN_SEARCH_TIMEOUT_S = 5.0
# An authentication failure ends an attempt only after this long, since another address may be the right one.
AUTH_FAILURE_GRACE_S = 0.5
POLL_INTERVAL_MS = 100
# Delays before retrying after a rejected key. A peer takes up to a second to notice a new invite token.
RETRY_DELAYS_S = (1.0, 1.5, 2.0)


def join(token: Token, identity: Identity) -> Identity:
    """Pair this machine (``identity``) with the creator of ``token``, and return the creator's identity.

    The token's addresses are tried first, then any other address at which the creator is found on the LAN.
    Raises ``PeerUnreachable`` with the outcome for each address. Other errors come from the inviting machine.
    """
    for delay in (*RETRY_DELAYS_S, 0.0):
        answer = _join(token, token.endpoints, identity)
        if isinstance(answer, Identity):
            return answer
        faults, text = {failure.fault for failure in answer.values()}, _describe(answer)
        if LinkFault.NOT_ALLOWED not in faults:
            break
        time.sleep(delay)
    if LinkFault.INVITE_EXPIRED in faults:
        raise PeerUnreachable(text)
    seen = find_on_lan(peer_id_of(token.key), LAN_SEARCH_TIMEOUT_S)
    new_endpoints = [endpoint for endpoint in seen if endpoint not in token.endpoints]
    if not new_endpoints:
        raise PeerUnreachable(f"{text} No other address for that machine was found on the LAN.")
    answer = _join(token, new_endpoints, identity)
    if isinstance(answer, Identity):
        return answer
    raise PeerUnreachable(_describe(answer))


def _describe(failures: dict[str, LinkFailure]) -> str:
    outcomes = "; ".join(f"{endpoint}: {failure.reason}" for endpoint, failure in failures.items())
    return f"Cannot join: {outcomes or 'the invite token contains no address'}."


def _join(token: Token, endpoints: Sequence[str], identity: Identity) -> Identity | dict[str, LinkFailure]:
    public, secret = token.key_pair()
    credentials = Credentials(peer_id_of(public), secrets.token_hex(8), public.encode(), secret.encode())
    with closing(_JoinAttempt(credentials, token.key, endpoints)) as attempt:
        return attempt.send_request(TokenJoin(who=identity), JOIN_TIMEOUT_S) or attempt.outcomes


class _JoinAttempt:
    """Parallel connections to all endpoints of one machine, including every address of each host name."""

    def __init__(self, credentials: Credentials, key: str, endpoints: Sequence[str]) -> None:
        self._credentials = credentials
        self._key = key
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = zmq.Poller()
        self._links: list[Link] = []
        self.outcomes = dict.fromkeys(endpoints, LinkFailure("timed out"))  # by address or host name
        # The lookups of the endpoints that have not been dialed yet. Each of them can block for a long time.
        self._lookups = {
            endpoint: BackgroundThread("frogzmq-name").submit(resolve_endpoint, endpoint)
            for endpoint in endpoints
        }

    def close(self) -> None:
        for link in self._links:
            link.close()
        self._context.destroy(linger=0)

    def _connect(self) -> None:
        for endpoint in [endpoint for endpoint, lookup in self._lookups.items() if lookup.done()]:
            try:
                resolved = self._lookups.pop(endpoint).result()
            except OSError as error:
                self.outcomes[endpoint] = LinkFailure(str(error))
                continue
            for address in resolved:
                name = endpoint if address == endpoint else f"{endpoint} ({address[6:].rpartition(':')[0]})"
                self.outcomes[name] = LinkFailure("timed out")
                try:
                    link = Link(
                        self._context, self._credentials, name, self._key, num_lanes=0, address=address
                    )
                except zmq.ZMQError as error:
                    self.outcomes[name] = LinkFailure(str(error.strerror))
                    continue
                self._links.append(link)
                self._poller.register(link.control, zmq.POLLIN)
                self._poller.register(link.monitor, zmq.POLLIN)
            if endpoint not in resolved:
                del self.outcomes[endpoint]

    def send_request(self, request: TokenJoin, timeout_s: float) -> Identity | None:
        started = time.monotonic()
        while (self._links or self._lookups) and time.monotonic() < started + timeout_s:
            self._connect()
            self._poller.poll(POLL_INTERVAL_MS)
            for link in self._links:
                for failure in link.poll_state_changes():
                    self.outcomes[link.endpoint] = failure or LinkFailure("connected, but received no reply")
                    if failure is None:
                        link.control.send(frames.encode(request))
                if link.control.poll(0):
                    return _parse_reply(link.control.recv_multipart())
            refused = any(outcome.fault in AUTH_FAULTS for outcome in self.outcomes.values())
            if refused and not self._lookups and time.monotonic() > started + AUTH_FAILURE_GRACE_S:
                break
        return None


def _parse_reply(reply_frames: list[bytes]) -> Identity:
    message = frames.decode(reply_frames)
    if isinstance(message, TokenJoined):
        return message.who
    if isinstance(message, Refuse):
        raise from_code(message.code, f"The other machine rejected the join request: {message.text}")
    raise FrogError(
        f"The other machine sent an unexpected {type(message).__name__} in reply to the join request."
    )
