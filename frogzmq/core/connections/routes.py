"""Which of several paths to another machine its bytes had better take. Pure.

Where a job is joined says nothing about where bytes go: a VPN's address always works, and a LAN beside it
may carry fifty times as much. ``core.connections.dialer`` finds out what is asked for here.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

CHUNK_BITS = 8 << 20  # a chunk of a large tensor ...
ROUNDS = 8  # ... and the round trips that an operation waits for count as one: see ``seconds``
# a better way takes so much less of them, or is not worth the change
GAIN = 1.5
LEAST_GAIN_S = 0.002
# assumed until both are measured
WIRELESS_BPS = 2e8
ROUTED_BPS = 1e8
TUNNEL_BPS = 9e7
RELAYED_BPS = 2e7
SMALL_MTU = 1400  # interfaces with smaller packets lead into a tunnel, whatever they say
# round trips of untried addresses, on this network and beyond a router
NEAR_S = 0.0002
FAR_S = 0.002

SAME_NETWORK = "on the same network"


@dataclass(frozen=True, slots=True)
class Route:
    """What this machine's kernel says of the way to an address, before anything is sent."""

    interface: str = ""
    near: bool = False  # it is in the interface's own network: no router between
    tunnel: bool = False
    mtu: int = 1500
    speed: float = 0.0  # bits per second of the interface; 0: it does not tell

    @property
    def direct(self) -> bool:
        """By cable or air, with neither a router nor a tunnel between."""
        return self.near and not self.tunnel and self.mtu >= SMALL_MTU

    @property
    def carries(self) -> float:
        """Bits per second, as far as can be told."""
        if self.direct:
            return self.speed or WIRELESS_BPS
        return min(TUNNEL_BPS if self.tunnel or self.mtu < SMALL_MTU else ROUTED_BPS, self.speed or math.inf)


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """One way to a machine: by which address, and what is known of it."""

    host: str
    route: Route = Route()
    rtt_s: float = 0.0  # the shortest round trip
    measured: float = 0.0  # bits per second that it took when it was full; 0: it never was
    relayed: bool = False

    def seconds(self, *, measured: bool) -> float:
        """What a chunk and some round trips take."""
        guess = RELAYED_BPS if self.relayed else self.route.carries
        return ROUNDS * self.rtt_s + CHUNK_BITS / (self.measured if measured else guess)


def better(new: NetworkPath, old: NetworkPath) -> str:
    """Why bytes had better take ``new``; empty: there is no clear gain."""
    if old.rtt_s == math.inf:
        return f"{old.host} does not answer"
    both = new.measured > 0 and old.measured > 0  # what one carries says nothing about the other
    now = old.seconds(measured=both)
    then = new.seconds(measured=both)
    if now < GAIN * then or now - then < LEAST_GAIN_S:
        return ""
    if new.route.direct and not old.route.direct:
        return SAME_NETWORK
    if ROUNDS * (old.rtt_s - new.rtt_s) > (now - then) / 2:
        return f"{_ms(new.rtt_s)} instead of {_ms(old.rtt_s)} by {old.host}"
    if both:
        return f"{new.measured / 1e6:.0f} Mbit/s instead of {old.measured / 1e6:.0f} by {old.host}"
    return f"{new.route.interface or new.host} is faster than {old.route.interface or old.host}"


def promises(host: str, route: Route, old: NetworkPath) -> bool:
    """Whether an address that nobody has tried may be a better way."""
    return bool(better(NetworkPath(host, route, min(old.rtt_s, NEAR_S if route.near else FAR_S)), old))


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.2g} ms" if seconds < 0.01 else f"{seconds * 1e3:.0f} ms"
