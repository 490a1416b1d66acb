"""Pure functions that choose the best of several network paths to another machine.

The address used to join a job is not always the best one for data. A VPN address always works, but a LAN
between the same machines may be fifty times as fast. ``core.connections.dialer`` takes the measurements that
these functions compare.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

# A path is rated by the time for one chunk of a large tensor plus the round trips that an operation waits
# for.
CHUNK_BITS = 8 << 20
ROUNDS = 8
# Switching to another path must improve that time by both this factor and this many seconds.
GAIN = 1.5
LEAST_GAIN_S = 0.002
# Bandwidths in bits per second that are assumed until both paths have been measured.
WIRELESS_BPS = 2e8
ROUTED_BPS = 1e8
TUNNEL_BPS = 9e7
RELAYED_BPS = 2e7
SMALL_MTU = 1400  # an interface with a smaller MTU is treated as a tunnel, whatever its reported type
# Round-trip times that are assumed for untried addresses, on the local network and beyond a router.
NEAR_S = 0.0002
FAR_S = 0.002

SAME_NETWORK = "on the same network"


@dataclass(frozen=True, slots=True)
class Route:
    """The kernel's route to an address, as known before any traffic is sent."""

    interface: str = ""
    near: bool = False  # the address is in the interface's own network, with no router in between
    tunnel: bool = False
    mtu: int = 1500
    speed: float = 0.0  # speed of the interface in bits per second; 0 if it is not reported

    @property
    def direct(self) -> bool:
        """Whether the route is a wired or wireless link with no router or tunnel in between."""
        return self.near and not self.tunnel and self.mtu >= SMALL_MTU

    @property
    def carries(self) -> float:
        """The bandwidth in bits per second, estimated from the type and speed of the interface."""
        if self.direct:
            return self.speed or WIRELESS_BPS
        return min(TUNNEL_BPS if self.tunnel or self.mtu < SMALL_MTU else ROUTED_BPS, self.speed or math.inf)


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """One path to a machine: the address that it uses and its measurements."""

    host: str
    route: Route = Route()
    rtt_s: float = 0.0  # minimum round-trip time
    measured: float = 0.0  # throughput in bits per second while saturated; 0 if it never was
    relayed: bool = False

    def seconds(self, *, measured: bool) -> float:
        """Return the time for one chunk and some round trips, at the measured or the estimated bandwidth."""
        estimated_bps = RELAYED_BPS if self.relayed else self.route.carries
        return ROUNDS * self.rtt_s + CHUNK_BITS / (self.measured if measured else estimated_bps)


def better(new: NetworkPath, old: NetworkPath) -> str:
    """Return the reason to switch from ``old`` to ``new``, or an empty string if there is no clear gain."""
    if old.rtt_s == math.inf:
        return f"{old.host} does not respond"
    both_measured = new.measured > 0 and old.measured > 0  # a measurement is not comparable with an estimate
    old_s = old.seconds(measured=both_measured)
    new_s = new.seconds(measured=both_measured)
    if old_s < GAIN * new_s or old_s - new_s < LEAST_GAIN_S:
        return ""
    if new.route.direct and not old.route.direct:
        return SAME_NETWORK
    if ROUNDS * (old.rtt_s - new.rtt_s) > (old_s - new_s) / 2:
        return f"RTT {_ms(new.rtt_s)} instead of {_ms(old.rtt_s)} via {old.host}"
    if both_measured:
        return f"{new.measured / 1e6:.0f} Mbit/s instead of {old.measured / 1e6:.0f} via {old.host}"
    return f"{new.route.interface or new.host} is faster than {old.route.interface or old.host}"


def promises(host: str, route: Route, old: NetworkPath) -> bool:
    """Whether an untried address could be a better path than ``old``."""
    return bool(better(NetworkPath(host, route, min(old.rtt_s, NEAR_S if route.near else FAR_S)), old))


def _ms(seconds: float) -> str:
    return f"{seconds * 1e3:.2g} ms" if seconds < 0.01 else f"{seconds * 1e3:.0f} ms"
