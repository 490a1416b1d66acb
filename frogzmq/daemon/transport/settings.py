"""The settings of a peer's transport."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Listener and link settings. See ``frogzmq.config.PeerConfig`` for details."""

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
