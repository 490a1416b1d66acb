"""The cost model that chooses the size of an operation's chunks.

An owner can reduce and pass on a piece only when all its chunks have arrived. With N machines and chunks of C
bytes, the links therefore idle for about the time that they need for N - 1 chunks. Smaller chunks shorten
that time, but a machine sends 2 * (N - 1) / N times the tensor's S bytes, and each chunk has a fixed cost:

    lost time = (N - 1) * C / rate + 2 * (N - 1) / N * S / C * cost

That is least for C = sqrt(2 * S * cost * rate / N).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isqrt

CHUNK_COST_S = 0.002
"""The fixed CPU time of a chunk at both ends. It counts twice, because training loses that time too."""
MIN_CHUNK_BYTES = 16 << 10
# The rates that are assumed until a link has been measured
LAN_BPS = 1e9
INTERNET_BPS = 25e6


def slowest_rate(rates: Sequence[float], *, is_lan: bool) -> float:
    """Return the rate of the slowest link in bits per second. A rate of 0 is unknown."""
    return min(filter(None, rates), default=LAN_BPS if is_lan else INTERNET_BPS)


def best_chunk_bytes(nbytes: int, hosts: int, rate_bps: float) -> int:
    """Return the chunk size with which a tensor of `nbytes` crosses links of `rate_bps` soonest."""
    cost_bytes = int(CHUNK_COST_S * rate_bps / 8)  # The rest uses integers, so all machines round alike.
    return max(MIN_CHUNK_BYTES, isqrt(2 * nbytes * cost_bytes // hosts))
