"""Pure functions that choose the best of several network paths to another machine.

The address used to join a job is not always the best one for data. A VPN address always works, but a LAN
between the same machines may be fifty times as fast. ``core.connections.dialer`` takes the measurements that
these functions compare.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

# The cost of a path is the time to send one chunk of a large tensor, plus the time for the round trips that
# an operation waits for. RTT stands for round-trip time.
CHUNK_BITS = 8 << 20
ROUND_TRIPS_PER_OP = 8
# Switching to another path must improve that time by both this factor and this many seconds.
MIN_SPEEDUP = 1.5
MIN_SAVING_S = 0.002
# Bandwidths in bits per second that are assumed until both paths have been measured.
WIRELESS_BPS = 2e8
ROUTED_BPS = 1e8
TUNNEL_BPS = 9e7
RELAYED_BPS = 2e7
MIN_DIRECT_MTU = 1400  # an interface with a smaller maximum packet size is always treated as a tunnel
# Round-trip times that are assumed for untried addresses, on the local network and beyond a router.
LOCAL_RTT_S = 0.0002
ROUTED_RTT_S = 0.002

SAME_NETWORK = "on the same network"


@dataclass(frozen=True, slots=True)
class Route:
    """The kernel's route to an address, as known before any traffic is sent."""

    interface: str = ""
    same_subnet: bool = False  # the address is in the interface's own network, with no router in between
    tunnel: bool = False
    mtu: int = 1500
    speed: float = 0.0  # speed of the interface in bits per second; 0 if it is not reported

    @property
    def direct(self) -> bool:
        """Whether the route is a wired or wireless link with no router or tunnel in between."""
        return self.same_subnet and not self.tunnel and self.mtu >= MIN_DIRECT_MTU

    @property
    def estimated_bps(self) -> float:
        """The bandwidth in bits per second, estimated from the type and speed of the interface."""
        if self.direct:
            return self.speed or WIRELESS_BPS
        return min(
            TUNNEL_BPS if self.tunnel or self.mtu < MIN_DIRECT_MTU else ROUTED_BPS, self.speed or math.inf
        )


@dataclass(frozen=True, slots=True)
class NetworkPath:
    """One path to a machine: the address that it uses and its measurements."""

    host: str
    route: Route = Route()
    rtt_s: float = 0.0  # minimum round-trip time
    measured_bps: float = 0.0  # throughput in bits per second while saturated; 0 if it never was
    relayed: bool = False
    inbound: bool = False  # the other machine opened the connection, so chunks cannot use its AES port

    def cost_s(self, *, measured: bool) -> float:
        """Return the time for one chunk and some round trips, at the measured or the estimated bandwidth."""
        estimated_bps = RELAYED_BPS if self.relayed else self.route.estimated_bps
        return ROUND_TRIPS_PER_OP * self.rtt_s + CHUNK_BITS / (
            self.measured_bps if measured else estimated_bps
        )


def reason_to_switch(new: NetworkPath, old: NetworkPath) -> str:
    """Return the reason to switch from ``old`` to ``new``, or an empty string to keep ``old``."""
    if old.inbound and not _clear_gain(old, new):
        return SAME_NETWORK if new.route.direct else "it now accepts connections"
    return _clear_gain(new, old)


def _clear_gain(new: NetworkPath, old: NetworkPath) -> str:
    """Return why ``new`` is clearly faster than ``old``, or an empty string if it is not."""
    if old.rtt_s == math.inf:
        return f"{old.host} does not respond"
    # A measurement is not comparable with an estimate, so use estimates unless both paths were measured.
    both_measured = new.measured_bps > 0 and old.measured_bps > 0
    old_s = old.cost_s(measured=both_measured)
    new_s = new.cost_s(measured=both_measured)
    if old_s < MIN_SPEEDUP * new_s or old_s - new_s < MIN_SAVING_S:
        return ""
    if new.route.direct and not old.route.direct:
        return SAME_NETWORK
    if ROUND_TRIPS_PER_OP * (old.rtt_s - new.rtt_s) > (old_s - new_s) / 2:
        return f"RTT {_format_ms(new.rtt_s)} instead of {_format_ms(old.rtt_s)} via {old.host}"
    if both_measured:
        return f"{new.measured_bps / 1e6:.0f} Mbit/s instead of {old.measured_bps / 1e6:.0f} via {old.host}"
    return f"{new.route.interface or new.host} is faster than {old.route.interface or old.host}"


def is_worth_trying(host: str, route: Route, old: NetworkPath) -> bool:
    """Whether an untried address could be a better path than ``old``."""
    return bool(
        reason_to_switch(
            NetworkPath(host, route, min(old.rtt_s, LOCAL_RTT_S if route.same_subnet else ROUTED_RTT_S)), old
        )
    )


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1e3:.2g} ms" if seconds < 0.01 else f"{seconds * 1e3:.0f} ms"
