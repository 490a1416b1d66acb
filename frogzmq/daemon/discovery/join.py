"""The newcomer's side of an invitation: one question, at all addresses of the token at once."""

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
AUTH_S = 0.5  # a refused key ends an attempt after this long: another address may lead to the right one
LOOK_MS = 100
AGAIN_S = (1.0, 1.5, 2.0)  # pauses after refusals: a peer knows of an invitation a second after it was made


def join(token: Token, who: Identity) -> Identity:
    """Make ``who`` known to the machine that gave the token, and return who that is.

    It is called at the token's addresses, then wherever it is seen on the local network.
    ``PeerUnreachable`` says what happened at each address; other errors are what the inviter answered.
    """
    for pause in (*AGAIN_S, 0.0):
        try:
            return _join(token, token.endpoints, who, FIRST_S)
        except PeerUnreachable as error:
            failure = error
        if NOT_ALLOWED not in str(failure):
            break
        time.sleep(pause)
    if INVITATION_OVER in str(failure):
        raise failure
    seen = find(peer_id_of(token.key), LAN_S)
    found = [endpoint for endpoint in seen if endpoint not in token.endpoints]
    if not found:
        raise PeerUnreachable(f"{failure}; and it is not seen on this machine's LAN")
    return _join(token, found, who, FIRST_S)


def _join(token: Token, endpoints: Sequence[str], who: Identity, timeout_s: float) -> Identity:
    public, secret = token.pair()
    caller = Caller(peer_id_of(public), secrets.token_hex(8), public.encode(), secret.encode())
    calls = _Calls(caller, token.key, endpoints)
    try:
        return calls.ask(TokenJoin(who=who), timeout_s)
    finally:
        calls.close()


class _Calls:
    """Connections to all addresses of one machine at once; to all that a name leads to."""

    def __init__(self, caller: Caller, key: str, endpoints: Sequence[str]) -> None:
        self._caller = caller
        self._key = key
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = zmq.Poller()
        self._links: list[Link] = []
        self._tried = dict.fromkeys(endpoints, "no answer in time")  # what happened at each address or name
        self._found: SimpleQueue[tuple[str, list[str] | str]] = SimpleQueue()  # with addresses, or why none
        self._names = len(self._tried)  # endpoints whose addresses are still to come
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
            endpoint, found = self._found.get()
            self._names -= 1
            if isinstance(found, str):
                self._tried[endpoint] = found
                continue
            for at in found:
                name = endpoint if at == endpoint else f"{endpoint} ({at[6:].rpartition(':')[0]})"
                self._tried[name] = "no answer in time"
                try:
                    link = Link(self._context, self._caller, name, self._key, connections=0, at=at)
                except zmq.ZMQError as error:
                    self._tried[name] = str(error.strerror)
                    continue
                self._links.append(link)
                self._poller.register(link.control, zmq.POLLIN)
                self._poller.register(link.monitor, zmq.POLLIN)
            if endpoint not in found:
                del self._tried[endpoint]

    def ask(self, question: TokenJoin, timeout_s: float) -> Identity:
        started = time.monotonic()
        while (self._links or self._names) and time.monotonic() < started + timeout_s:
            self._connect()
            self._poller.poll(LOOK_MS)
            for link in self._links:
                for up, reason in link.news():
                    self._tried[link.endpoint] = "connected, but no answer" if up else reason
                    if up:
                        link.control.send(frames.encode(question))
                if link.control.poll(0):
                    return _answer(link.control.recv_multipart())
            refused = any(why.startswith(AUTH_FAILED) for why in self._tried.values())
            if refused and not self._names and time.monotonic() > started + AUTH_S:
                break
        places = "; ".join(f"{endpoint}: {why}" for endpoint, why in self._tried.items())
        raise PeerUnreachable(f"cannot join: {places or 'the token has no address'}")


def _answer(parts: list[bytes]) -> Identity:
    message = frames.decode(parts)
    if isinstance(message, TokenJoined):
        return message.who
    if isinstance(message, Refuse):
        raise from_code(message.code, f"the other machine refused: {message.text}")
    raise FrogError(f"the other machine answered with {type(message).__name__}")
