"""Sizes and times that a driver may choose for the core, with their reasons; and its counters."""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from frogzmq.errors import ConfigError

MAX_BLAMED = 4096


@dataclass(frozen=True, slots=True)
class CoreSettings:
    """Immutable settings of one peer's core; ``ConfigError`` for values that cannot work together."""

    chunk_bytes: int = 1 << 20  # Largest chunk. Larger: fewer headers; smaller: finer pipelining.
    small_bytes: int = 64 << 10  # ``auto``: one direct exchange up to this size, which saves a round trip.
    window: int = 64  # Ops in flight per group; bounds every per-op table.
    credit_bytes: int = 32 << 20  # On the way to one peer. Rate * RTT: 32 MiB fill 1 Gbit/s at 250 ms.
    repair_after_s: float = 0.5  # A chunk that is due and has not moved for this long is asked for.
    ping_interval_s: float = 1.0  # One small message each way per attached peer and interval.
    slow_after_s: float = 3.0  # Silence after which a peer is shown as slow; nothing fails.
    silent_dead_after_s: float = 15.0
    """Silence after which a peer is dead and its ops fail: price of surviving an outage of 10 s, as the last
    word may be a second old then, and the next connection a second and five round trips late."""
    lost_after_s: float = 2.5  # A closed connection must be back within this time, or its peer is dead.
    probe_timeout_s: float = 1.5  # For the holder of an identity to answer a newcomer's claim.
    hello_timeout_s: float = 2.0  # Dial to Welcome at one address (4 round trips); grows with every round.
    reach_timeout_s: float = 20.0  # All addresses together, before a peer counts as unreachable.
    redial_min_s: float = 1.0  # First pause before dialling a lost or configured peer again; doubles.
    redial_max_s: float = 30.0  # Longest pause. 50 dead peers cost 2 dials a second.
    redial_for_s: float = 600.0  # How long a peer that no configuration names is dialled after it was lost.
    max_peers: int = 4096  # Kept at once; beyond, the oldest dead one makes room, or a newcomer is refused.

    def __post_init__(self) -> None:
        for each in fields(self):
            if getattr(self, each.name) <= 0:
                raise ConfigError(f"{each.name} = {getattr(self, each.name)!r}: must be above zero")
        pairs = (
            ("ping_interval_s", "slow_after_s"),
            ("slow_after_s", "silent_dead_after_s"),
            ("probe_timeout_s", "hello_timeout_s"),
            ("hello_timeout_s", "reach_timeout_s"),
            ("redial_min_s", "redial_max_s"),
            ("chunk_bytes", "credit_bytes"),
        )
        for small, large in pairs:
            if getattr(self, small) > getattr(self, large):
                values = f"{small} = {getattr(self, small)!r} is above {large} = {getattr(self, large)!r}"
                raise ConfigError(values)


@dataclass(slots=True)
class Counters:
    """Plain counters of one peer; only the border turns them into metrics."""

    chunks_sent: int = 0
    chunk_bytes_sent: int = 0
    bytes_saved: int = 0  # ... of which did not have to leave, because chunks were packed.
    chunks_received: int = 0
    chunk_bytes_received: int = 0
    duplicates: int = 0
    rejected_chunks: int = 0
    repairs_asked: int = 0
    repairs_answered: int = 0
    drops: int = 0
    ops_done: int = 0
    ops_failed: int = 0
    internal_errors: int = 0  # Bugs of ours that were met; each ended only what it had to do with.
    rejected_frames: int = 0
    strangers: int = 0
    rejected_by_peer: dict[str, int] = field(default_factory=dict)

    def blame(self, peer: str) -> None:
        """Count what was wrong against who sent it."""
        if peer in self.rejected_by_peer or len(self.rejected_by_peer) < MAX_BLAMED:
            self.rejected_by_peer[peer] = self.rejected_by_peer.get(peer, 0) + 1
