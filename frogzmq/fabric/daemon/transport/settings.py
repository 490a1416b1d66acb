"""The settings of a peer's transport."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class IoThreads(NamedTuple):
    """Assigns connections to ZeroMQ's I/O threads, which make their system calls and run CURVE.

    A connection stays on one thread. ZeroMQ picks the one with the fewest connections, however idle they are,
    so the busy ones are kept apart with affinity masks. Bit ``i`` of a mask stands for thread ``i``.
    """

    number: int
    default: int
    aes_inbound: int
    aes_outbound: tuple[int, ...]  # The connections to one machine use these in turn.


ONE_IO_THREAD = IoThreads(1, 0b1, 0b1, (0b1,))
FOUR_IO_THREADS = IoThreads(4, 0b0011, 0b1100, (0b0001, 0b0010))


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Listener and link settings. See ``frogzmq.fabric.config.PeerConfig`` for details."""

    bind: str = "*"
    port: int | None = 0  # None means the default port, or any free port if that one is in use
    pub_port: int = 0  # port for broadcasts to other peers; 0 means that they use the regular links
    encrypted: bool = True
    lanes: int = 2
    relay: bool = True  # relay connections between machines that cannot dial each other
    aes_chunks: bool = False  # large chunks may use the AES port, encrypted with AES-GCM (see ``AesPort``)
    plaintext_chunks: bool = False  # large chunks may use the AES port in plaintext
    bulk_port: int | None = 0  # port number of the AES port; None has the same meaning as for ``port``
    tcp_mss: int = 0  # maximum payload bytes per TCP packet; 0 means the system default
    io_threads: IoThreads = ONE_IO_THREAD
