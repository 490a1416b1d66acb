"""Before ZeroMQ is set on an address: what a host name leads to, and whether anybody listens there.

ZeroMQ looks names up in the thread that moves all bytes, needs a link's sockets to try an address, goes on
trying by itself, and does not say why it failed.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from itertools import chain, zip_longest

from frogzmq.addresses import tcp_endpoint
from frogzmq.core.connections.contact import address_of, host_of
from frogzmq.daemon.driver import WorkerThreads
from frogzmq.daemon.transport.sockets import Sockets

MAX_DEAD = 16_384  # addresses remembered as dead; beyond it all are forgotten, which costs some more sockets
STAGGER_S = 0.25  # head start of one address before the next is tried as well (RFC 8305, section 5)
PATIENCE_S = 10.0  # longest wait for any of them; who dials gives up before
DOUBT_S = 1.0  # head start of all others before one that did not lead to the machine the last time
AT_ONCE = 128  # names that are looked up at a time, each in a thread: it may take half a minute


def failure_text(code: int) -> str:
    """What a connection attempt that ended with ``code`` is told as; 0: it is not known why."""
    if code == errno.ECONNREFUSED:
        return "cannot connect: connection refused, nobody listens there"
    return f"cannot connect: {os.strerror(code)}" if code else "cannot connect"


def attempt(endpoint: str) -> tuple[socket.socket, int]:
    """Begin to connect to ``tcp://address:port``; ``EINPROGRESS`` where that takes a while."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        return sock, sock.connect_ex((host.strip("[]"), int(port)))
    except BaseException:
        sock.close()
        raise


def outcome(sock: socket.socket) -> int:
    """Error code; 0: connected."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


class ConnectProbe:
    """Asks by one connection attempt, closed at once, whether anybody listens where nobody did the last time.

    Known machines that are away cost next to nothing so. At most one attempt for each endpoint is under way.
    """

    def __init__(self, sockets: Sockets) -> None:
        self._sockets = sockets
        self._dead: set[str] = set()
        self._open: dict[str, socket.socket] = {}

    def note(self, endpoint: str, *, dead: bool) -> None:
        """Whether anybody was there the last time."""
        if not dead:
            self._dead.discard(endpoint)
        elif endpoint.startswith("tcp://"):
            if len(self._dead) >= MAX_DEAD:
                self._dead.clear()
            self._dead.add(endpoint)

    def is_dead(self, endpoint: str) -> bool:
        return endpoint in self._dead

    def ask(self, endpoint: str, at: str, done: Callable[[str], None]) -> None:
        """Try ``at``, the address of ``endpoint``. ``done`` is told why not; empty: somebody listens there.

        Silence is never told of: whoever has waited long enough calls ``cancel``.
        """
        self.cancel(endpoint)
        try:
            sock, code = attempt(at)
        except (OSError, ValueError) as error:
            done(f"cannot connect: {error}")
            return
        if code != errno.EINPROGRESS:
            sock.close()
            done(failure_text(code) if code else "")
            return
        self._open[endpoint] = sock

        def ready() -> bool:
            if self._open.get(endpoint) is sock:
                code = outcome(sock)
                self.cancel(endpoint)
                done(failure_text(code) if code else "")
            return False

        self._sockets.watch_fd(sock.fileno(), ready, select.EPOLLOUT)

    def cancel(self, endpoint: str) -> None:
        sock = self._open.pop(endpoint, None)
        if sock is not None:
            self._sockets.watch_fd(sock.fileno(), None)
            sock.close()

    def close(self) -> None:
        for endpoint in list(self._open):
            self.cancel(endpoint)


def host_name(endpoint: str) -> str:
    """The host of ``tcp://name:port``; empty where that is an IP address, or no host at all."""
    host = host_of(endpoint) if endpoint.startswith("tcp://") else ""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host
    return ""


def look_up(endpoint: str) -> list[str]:
    """``endpoint`` with each address of its host, both IP versions in turns; ``OSError``: it has none."""
    name = host_name(endpoint)
    port = int(address_of(endpoint).rpartition(":")[2])
    try:
        rows = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        why = getattr(error, "strerror", None) or error
        raise OSError(f"the name {name!r} leads nowhere: {why}") from None
    found = list(dict.fromkeys(tcp_endpoint(str(row[4][0]), port) for row in rows))
    first = [at for at in found if ("[" in at) == ("[" in found[0])]
    others = [at for at in found if at not in first]
    return [at for at in chain(*zip_longest(first, others)) if at]


def first_to_answer(
    places: Sequence[str], patience_s: float = PATIENCE_S, wanted: Callable[[], bool] = lambda: True
) -> tuple[str, str]:
    """Where somebody listens; or nowhere, and what happened at each place. Ends soon if not ``wanted``."""
    said = dict.fromkeys(places, "no answer in time")
    waiting = list(places)
    tried = dict[int, tuple[str, socket.socket]]()
    poll = select.poll()
    began = next_at = time.monotonic()
    try:
        while (waiting or tried) and time.monotonic() < began + patience_s and wanted():
            if waiting and (time.monotonic() >= next_at or not tried):
                place = waiting.pop(0)
                next_at = time.monotonic() + STAGGER_S
                try:
                    sock, code = attempt(place)
                except (OSError, ValueError) as error:
                    said[place] = f"cannot connect: {error}"
                    continue
                if code in (0, errno.EINPROGRESS):
                    tried[sock.fileno()] = place, sock
                    poll.register(sock, select.POLLOUT)
                else:
                    said[place] = failure_text(code)
                    sock.close()
            for fd, _ in poll.poll(STAGGER_S * 100):
                poll.unregister(fd)
                place, sock = tried.pop(fd)
                with sock:
                    code = outcome(sock)
                if not code:
                    return place, ""
                said[place] = failure_text(code)
    finally:
        for _, sock in tried.values():
            sock.close()
    return "", "; ".join(f"{place}: {why}" for place, why in said.items())


class Resolver:
    """Finds where host names lead, in threads and anew each time.

    A name may have several addresses, of which some lead nowhere: an IPv6 address where there is no IPv6, a
    router's instead of the machine's behind it. All are tried, each soon after the last, and the first at
    which somebody listens is used; ``is_own`` tells those of this peer itself, which come last.
    """

    def __init__(self, workers: WorkerThreads, is_own: Callable[[str], bool]) -> None:
        self._workers = workers
        self._is_own = is_own
        self._wanted: dict[str, object] = {}  # endpoint -> mark of the latest question for its address
        self._doubtful: dict[str, str] = {}  # endpoint -> address at which somebody else was, the last time
        self._threads = 0

    def find(self, endpoint: str, done: Callable[[str, str], None]) -> None:
        """Tell ``done`` an address of ``endpoint``, or "" and why there is none; later, unless cancelled."""
        if self._threads >= AT_ONCE:
            done("", f"{AT_ONCE} names are being looked up already")
            return
        self._threads += 1
        mark = self._wanted[endpoint] = object()

        def look() -> None:
            try:
                found = self._choose(endpoint, lambda: self._wanted.get(endpoint) is mark)
            except OSError as error:
                found = "", str(error)
            self._workers.hand_in((tell, endpoint), found)

        def tell(_: str, found: tuple[str, str]) -> None:
            self._threads -= 1
            if self._wanted.get(endpoint) is mark:
                done(*found)

        threading.Thread(target=look, name="frogzmq-name", daemon=True).start()

    def cancel(self, endpoint: str) -> None:
        self._wanted.pop(endpoint, None)

    def note(self, endpoint: str, at: str, *, right: bool) -> None:
        """Whether the address that was found led to the machine."""
        if right:
            self._doubtful.pop(address_of(endpoint), None)
        elif host_name(endpoint):
            self._doubtful[address_of(endpoint)] = at

    def _choose(self, endpoint: str, wanted: Callable[[], bool]) -> tuple[str, str]:
        """In a thread."""
        found = look_up(endpoint)
        places = [at for at in found if not self._is_own(at)] or found[:1]
        if len(places) == 1:
            return places[0], ""  # to be dialled in any case
        better = [at for at in places if at != self._doubtful.get(address_of(endpoint))]
        if len(better) < len(places):
            answer = first_to_answer(better, DOUBT_S, wanted)
            if answer[0]:
                return answer
        return first_to_answer(places, wanted=wanted)
