"""The size limits and timeouts that a driver can configure for the core, and the core's counters."""

from __future__ import annotations

from dataclasses import dataclass, field

MAX_REJECTED_PEERS = 4096  # Maximum number of entries in `Counters.rejected_by_peer`.


@dataclass(frozen=True, slots=True)
class CoreSettings:
    """Immutable settings of one peer's core. A daemon always uses the defaults."""

    chunk_bytes: int = 1 << 20
    """Chunk size limit, raised for large tensors. Larger chunks need fewer headers but pipeline less."""
    small_bytes: int = 64 << 10
    """Up to this tensor size, mode `auto` uses a single direct exchange, which saves a round trip."""
    window: int = 64
    """Maximum number of operations in flight per group. This bounds every per-operation table."""
    credit_bytes: int = 32 << 20
    """Maximum bytes in flight to one peer. 32 MiB is the bandwidth-delay product of 1 Gbit/s at 250 ms."""
    repair_after_s: float = 0.5
    """A missing chunk is requested again after this long without progress."""
    ping_interval_s: float = 1.0
    """Each connected peer exchanges one small message in each direction per interval."""
    slow_after_s: float = 3.0
    """A peer that is silent for this long is shown as slow. Nothing fails because of it."""
    silent_dead_after_s: float = 15.0
    """A peer that is silent for this long is declared failed, and its operations fail.

    The default survives an outage of 10 s. The last message may already be a second old when the outage
    starts, and reconnecting can take another second plus five round trips.
    """
    lost_after_s: float = 2.5
    """A peer whose connection closed is declared failed unless it reconnects within this time."""
    probe_timeout_s: float = 1.5
    """How long a connected peer has to respond when a second process claims the same identity."""
    hello_timeout_s: float = 2.0
    """Time allowed from dialing one address to receiving its `Welcome`, which takes 4 round trips.

    The timeout grows with each failed pass over the peer's addresses.
    """
    reach_timeout_s: float = 20.0
    """Total time for trying all addresses of a peer before it is declared unreachable."""
    redial_min_s: float = 1.0
    """Initial delay before redialing a lost or configured peer. Doubles with each attempt."""
    redial_max_s: float = 30.0
    """Maximum redial delay. With the default, 50 failed peers cost about 2 dials per second."""
    redial_for_s: float = 600.0
    """How long to keep redialing a lost peer that is not named in the configuration."""
    max_peers: int = 4096
    """Capacity of the peer table. When full, it evicts the oldest failed peer or else refuses the new one."""


@dataclass(slots=True)
class Counters:
    """Counters of one peer, kept as plain integers and converted to metrics outside the core.

    The field names are keys in status snapshots, so they must not change.
    """

    chunks_sent: int = 0
    chunk_bytes_sent: int = 0
    bytes_saved: int = 0  # What compression saved of `chunk_bytes_sent` and `store_bytes_sent`.
    chunks_received: int = 0
    chunk_bytes_received: int = 0
    bytes_reused: int = 0  # Blocks that did not travel, because this machine had them.
    store_bytes_sent: int = 0  # Chunks of the store, before compression. Not part of `chunk_bytes_sent`.
    store_bytes_received: int = 0
    duplicates: int = 0  # Chunks that were already present or not expected.
    rejected_chunks: int = 0  # Chunks that did not match their digest.
    repairs_asked: int = 0  # Chunks that this peer requested again.
    repairs_answered: int = 0  # Chunks that this peer retransmitted on request.
    drops: int = 0  # Messages and chunks that were discarded, for example because a queue was full.
    ops_done: int = 0
    ops_failed: int = 0
    internal_errors: int = 0  # Bugs in frogzmq. Each one terminated only the affected group, job or process.
    rejected_frames: int = 0  # Frames that violated the protocol.
    strangers: int = 0  # Rejected connections and messages from unknown peers or processes.
    rejected_by_peer: dict[str, int] = field(default_factory=dict)

    def count_rejection(self, peer: str) -> None:
        """Count a rejected chunk or frame against the peer that sent it."""
        if peer in self.rejected_by_peer or len(self.rejected_by_peer) < MAX_REJECTED_PEERS:
            self.rejected_by_peer[peer] = self.rejected_by_peer.get(peer, 0) + 1
