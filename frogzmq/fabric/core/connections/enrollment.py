"""Decides when to ask each address to enroll this machine. ``daemon.discovery.enrollment`` does the I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice

from frogzmq.fabric.wire import limits

RETRY_MIN_S = 1.0
RETRY_MAX_S = 15.0  # the longest time between two attempts to enroll with one address


@dataclass
class _Candidate:
    peer: str  # the peer that is expected at the address; empty if it is unknown
    retry_at: float = 0.0
    failures: int = 0


class Candidates:
    """The addresses at which machines with the same invitation may be listening."""

    def __init__(self) -> None:
        self._by_address: dict[str, _Candidate] = {}

    def update(self, listed: Mapping[str, str]) -> None:
        """Replace the addresses. ``listed`` has the peer at each one, or an empty string."""
        previous, self._by_address = self._by_address, {}
        for address, peer in islice(listed.items(), limits.HOSTS):
            candidate = self._by_address[address] = previous.get(address, _Candidate(peer))
            candidate.peer = peer or candidate.peer

    def due(self, now: float, is_connected: Callable[[str], bool]) -> list[str]:
        """Return the addresses to ask now, those with the fewest failures first."""
        due = {
            address: candidate.failures
            for address, candidate in self._by_address.items()
            if now >= candidate.retry_at and not is_connected(candidate.peer)
        }
        return sorted(due, key=due.__getitem__)

    def on_answer(self, address: str, peer: str, now: float) -> None:
        self._by_address[address] = _Candidate(peer, now + RETRY_MIN_S)

    def on_failure(self, address: str, now: float) -> int:
        """Back off, and return how many times in a row the address has failed."""
        candidate = self._by_address.setdefault(address, _Candidate(""))
        candidate.retry_at = now + min(RETRY_MAX_S, RETRY_MIN_S * 2 ** min(candidate.failures, 16))
        candidate.failures += 1
        return candidate.failures
