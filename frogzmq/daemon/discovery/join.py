"""The joining side of pairing: sends a join request to all addresses in an invite token in parallel."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Sequence
from queue import SimpleQueue

import zmq

from frogzmq.core.events import AUTH_FAILED
from frogzmq.daemon.discovery.lan import find
from frogzmq.daemon.transport.connect import host_name, look_up
from frogzmq.daemon.transport.link import INVITATION_OVER, NOT_ALLOWED, Caller, Link
from frogzmq.errors import FrogError, PeerUnreachable, from_code
from frogzmq.keys.keys import Token, peer_id_of
from frogzmq.wire import frames
from frogzmq.wire.messages import Identity, Refuse, TokenJoin, TokenJoined

FIRST_S = 10.0
LAN_S = 5.0
# An authentication failure ends an attempt only after this long, since another address may be the right one.
AUTH_S = 0.5
LOOK_MS = 100
# Delays before retrying after a rejected key. A peer takes up to a second to notice a new invite token.
AGAIN_S = (1.0, 1.5, 2.0)


def join(token: Token, identity: Identity) -> Identity:
    """Pair this machine (``identity``) with the creator of ``token``, and return the creator's identity.

    The token's addresses are tried first, then any other address at which the machine is found on the LAN.
    Raises ``PeerUnreachable`` with the outcome for each address. Other errors come from the inviting machine.
    """
    for delay in (*AGAIN_S, 0.0):
        try:
            return _join(token, token.endpoints, identity, FIRST_S)
        except PeerUnreachable as error:
            failure = error
        if NOT_ALLOWED not in str(failure):
            break
        time.sleep(delay)
    if INVITATION_OVER in str(failure):
        raise failure
    seen = find(peer_id_of(token.key), LAN_S)
    new_endpoints = [endpoint for endpoint in seen if endpoint not in token.endpoints]
    if not new_endpoints:
        raise PeerUnreachable(f"{failure} No other address for that machine was found on the LAN.")
    return _join(token, new_endpoints, identity, FIRST_S)


def _join(token: Token, endpoints: Sequence[str], identity: Identity, timeout_s: float) -> Identity:
    public, secret = token.pair()
    credentials = Caller(peer_id_of(public), secrets.token_hex(8), public.encode(), secret.encode())
    attempt = _Calls(credentials, token.key, endpoints)
    try:
        return attempt.ask(TokenJoin(who=identity), timeout_s)
    finally:
        attempt.close()


class _Calls:
    """Parallel connections to all endpoints of one machine, including every address of each host name."""

    def __init__(self, credentials: Caller, key: str, endpoints: Sequence[str]) -> None:
        self._caller = credentials
        self._key = key
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = zmq.Poller()
        self._links: list[Link] = []
        self._tried = dict.fromkeys(endpoints, "timed out")  # address or host name -> latest outcome
        # (endpoint, its resolved addresses or the reason why it could not be resolved)
        self._found: SimpleQueue[tuple[str, list[str] | str]] = SimpleQueue()
        self._names = len(self._tried)  # endpoints whose addresses have not been processed yet
        for endpoint in self._tried:
            if host_name(endpoint):
                threading.Thread(target=self._look_up, args=(endpoint,), daemon=True).start()
            else:
                self._found.put((endpoint, [endpoint]))

    def close(self) -> None:
        for link in self._links:
            link.close()
        self._context.destroy(linger=0)

    def _look_up(self, endpoint: str) -> None:
        try:
            self._found.put((endpoint, look_up(endpoint)))
        except OSError as error:
            self._found.put((endpoint, str(error)))

    def _connect(self) -> None:
        while not self._found.empty():
            endpoint, resolved = self._found.get()
            self._names -= 1
            if isinstance(resolved, str):
                self._tried[endpoint] = resolved
                continue
            for address in resolved:
                name = endpoint if address == endpoint else f"{endpoint} ({address[6:].rpartition(':')[0]})"
                self._tried[name] = "timed out"
                try:
                    link = Link(self._context, self._caller, name, self._key, connections=0, at=address)
                except zmq.ZMQError as error:
                    self._tried[name] = str(error.strerror)
                    continue
                self._links.append(link)
                self._poller.register(link.control, zmq.POLLIN)
                self._poller.register(link.monitor, zmq.POLLIN)
            if endpoint not in resolved:
                del self._tried[endpoint]

    def ask(self, request: TokenJoin, timeout_s: float) -> Identity:
        started = time.monotonic()
        while (self._links or self._names) and time.monotonic() < started + timeout_s:
            self._connect()
            self._poller.poll(LOOK_MS)
            for link in self._links:
                for up, reason in link.news():
                    self._tried[link.endpoint] = "connected, but received no reply" if up else reason
                    if up:
                        link.control.send(frames.encode(request))
                if link.control.poll(0):
                    return _answer(link.control.recv_multipart())
            refused = any(outcome.startswith(AUTH_FAILED) for outcome in self._tried.values())
            if refused and not self._names and time.monotonic() > started + AUTH_S:
                break
        outcomes = "; ".join(f"{endpoint}: {outcome}" for endpoint, outcome in self._tried.items())
        raise PeerUnreachable(f"Cannot join: {outcomes or 'the invite token contains no address'}.")


def _answer(reply_frames: list[bytes]) -> Identity:
    message = frames.decode(reply_frames)
    if isinstance(message, TokenJoined):
        return message.who
    if isinstance(message, Refuse):
        raise from_code(message.code, f"The other machine rejected the join request: {message.text}")
    raise FrogError(
        f"The other machine sent an unexpected {type(message).__name__} in reply to the join request."
    )
