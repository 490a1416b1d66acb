"""Finds out which machines form a *site*: a fast network behind a slower shared link.

Addresses do not reveal that, because a VPN puts distant machines into one subnet. Round-trip times (RTTs)
do not either, because a slow link can be short. The *distance* to a machine is therefore the time that it
takes to deliver `PROBE_BYTES`. Other traffic and busy CPUs can only lengthen that time, so the shortest one
counts.

A machine's *neighbors* are those that are clearly nearer than the rest. Mutual neighbors form a site.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import address_of
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.wire.messages.base import Identity

PROBE_BYTES = 384 << 10  # 3 ms at 1 Gbit/s, and 31 ms at 100 Mbit/s
MAX_SITE_RTT_S = 0.008  # A machine with a longer RTT is never a neighbor, and is not probed.
MAX_SITE_DISTANCE_S = 0.025  # Nor is a machine beyond this distance, unless it is as close as `WIRED_RTT_S`.
WIRED_RTT_S = 0.001  # No internet connection has such a short RTT, but a slow or busy LAN does.
MAX_WIRED_DISTANCE_S = 0.1
GAP_FACTOR = 3  # Within those limits, a site ends where the distances grow by this factor.
LAN_DISTANCE_S = 0.012  # A machine this near is always a neighbor. Smaller differences come from the CPUs.
MIN_PROBES = 3  # A machine is beyond the limits only after this many probes.
GAP_PROBES = 5  # A gap counts only after this many, because a busy machine looks distant too.
MAX_PROBES = 9  # on one path, at growing intervals
MIN_INTERVAL_S = 0.1
INTERVAL_GROWTH = 2.5  # Probes are spread out, so that some of them find both machines idle.
PROBE_TIMEOUT_S = 2.0


@dataclass(slots=True)
class Distance:
    """The measurements of one path to another machine."""

    path: tuple[str, str] = ("", "")  # The peer's instance and address. Another path is measured again.
    probe_at: float = math.inf
    rtt_s: float = math.inf
    seconds: float = math.inf
    probes: int = 0  # Including those that were skipped because of a long RTT.

    @property
    def is_near(self) -> bool:
        return self.seconds <= (MAX_WIRED_DISTANCE_S if self.rtt_s < WIRED_RTT_S else MAX_SITE_DISTANCE_S)

    def record(self, elapsed_s: float | None, now: float) -> None:
        """Record the duration of a probe, or None if it was skipped, and schedule the next one."""
        interval_s = MIN_INTERVAL_S
        if elapsed_s is not None:
            self.seconds = min(self.seconds, elapsed_s)
            interval_s = max(interval_s, self.seconds)  # Probes must not occupy a slow link.
        self.probe_at = now + interval_s * INTERVAL_GROWTH**self.probes
        self.probes += 1
        if self.probes >= MAX_PROBES or self.seconds <= LAN_DISTANCE_S / 2:
            self.probe_at = math.inf


def nearest(distances: Mapping[int, Distance]) -> list[int] | None:
    """Return the keys of the neighbors among machines at these distances, or None if they are unknown."""
    if any(not distance.is_near and distance.probes < MIN_PROBES for distance in distances.values()):
        return None
    near = [key for key, distance in distances.items() if distance.is_near]
    if len(near) < len(distances):  # The link to the distant machines matters most.
        return near
    near.sort(key=lambda key: distances[key].seconds)
    for count in range(len(near) - 1, 0, -1):
        limit_s = max(GAP_FACTOR * distances[near[count - 1]].seconds, LAN_DISTANCE_S)
        if all(
            distances[key].seconds > limit_s and distances[key].probes >= GAP_PROBES for key in near[count:]
        ):
            return sorted(near[:count])
    return sorted(near)


def number_sites(neighbors: Sequence[Collection[int]]) -> tuple[int, ...]:
    """Return each machine's site, given its neighbors. Sites are numbered by their first machines."""
    site_of: dict[int, int] = {}
    num_sites = 0
    for first in range(len(neighbors)):
        if first in site_of:
            continue
        site_of[first] = num_sites
        unvisited = [first]
        while unvisited:
            host = unvisited.pop()
            for other in neighbors[host]:
                if other < len(neighbors) and other not in site_of and host in neighbors[other]:
                    site_of[other] = num_sites
                    unvisited.append(other)
        num_sites += 1
    return tuple(site_of[host] for host in range(len(neighbors)))


class Probe(NamedTuple):
    """A request that the driver send `PROBE_BYTES` of test data to `peer`."""

    peer: PeerId
    nonce: int
    sent_at: float


class SiteFinder:
    """Measures the distances to the connected machines, with one probe at a time.

    The driver calls `next_probe` at `deadline`, after a link has come up, and after `on_reply`.
    """

    def __init__(self, peers: PeerTable) -> None:
        self.deadline = math.inf
        self.is_running = False  # Whether a driver sends the probes.
        self.distances: dict[PeerId, Distance] = {}
        self._peers = peers
        self._probe: Probe | None = None
        self._nonce = 0

    def neighbors(self, machines: Sequence[Identity]) -> list[int] | None:
        """Return the indices of this machine's neighbors in `machines`, or None while they are unknown."""
        me = self._peers.me
        others = {index: who for index, who in enumerate(machines) if who.peer != me.peer}
        if me.site:
            return [index for index, who in others.items() if who.site == me.site]
        distances = {}
        for index, who in others.items():
            if who.site:
                distances[index] = Distance(probes=MAX_PROBES)
            elif me.netns and who.netns == me.netns:
                distances[index] = Distance(seconds=0.0)
            else:
                distances[index] = self.distances.get(who.peer) or Distance()
        return nearest(distances)

    def next_probe(self, now: float, min_rtt_s: Callable[[PeerId], float]) -> Probe | None:
        """Return the probe to send now, if one is due. `min_rtt_s` gives a machine's round-trip time."""
        self.is_running = True
        probe = self._probe
        if probe is not None:
            if now < probe.sent_at + PROBE_TIMEOUT_S:
                return None
            self._finish(probe, PROBE_TIMEOUT_S, now)
        paths = self._refresh_paths(now)
        for peer, distance in sorted(paths.items(), key=lambda path: path[1].probe_at):
            if now < distance.probe_at:
                break
            distance.rtt_s = min_rtt_s(peer)
            if distance.rtt_s <= MAX_SITE_RTT_S:
                self._nonce += 1
                self._probe = Probe(peer, self._nonce, now)
                self.deadline = now + PROBE_TIMEOUT_S
                return self._probe
            distance.record(None, now)
        self.deadline = min((distance.probe_at for distance in paths.values()), default=math.inf)
        return None

    def on_reply(self, peer: PeerId, nonce: int, now: float) -> None:
        """Handle a machine's confirmation that a probe has arrived."""
        probe = self._probe
        if probe is not None and (probe.peer, probe.nonce) == (peer, nonce):
            self._finish(probe, now - probe.sent_at, now)

    def _finish(self, probe: Probe, elapsed_s: float, now: float) -> None:
        self._probe = None
        self.distances[probe.peer].record(elapsed_s, now)

    def _refresh_paths(self, now: float) -> dict[PeerId, Distance]:
        """Return the distances that can be measured now.

        A distance outlives its link, so that reconnecting does not repeat the probes.
        """
        me = self._peers.me
        contacts = self._peers.contacts
        if len(self.distances) > self._peers.settings.max_peers:
            self.distances = {peer: distance for peer, distance in self.distances.items() if peer in contacts}
        reachable = self._peers.reachable()
        if me.site or len(reachable) < 2:  # Sites make no difference to two machines.
            return {}
        paths = {}
        for peer in reachable:
            contact = contacts[peer]
            if contact.who.site or contact.is_on_machine_of(me):
                continue
            path = contact.who.instance, address_of(contact.endpoint)
            if peer not in self.distances or self.distances[peer].path != path:
                self.distances[peer] = Distance(path, now + MIN_INTERVAL_S)  # The reply needs a link too.
            paths[peer] = self.distances[peer]
        return paths
