"""A set of records that every peer has a copy of: members, who takes part in which job, known hosts.

Each record has a version, and the highest counts, so all copies become equal in whatever order news arrive.
*Push*: whoever has news tells its neighbours at once. *Anti-entropy* (Demers et al. 1987): peers tell each
other a digest of what they have as they meet, and now and then after that; whoever sees another one sends
what the other lacks, and its own digest where it lacks something itself. So what a push has missed, or the
two sides of a partition learnt apart, comes with two messages each way.

Used by ``members``, ``core.jobs.participants`` and ``daemon.discovery.known_hosts``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

KeyT = TypeVar("KeyT")
RecordT = TypeVar("RecordT")


class RecordSet(Generic[KeyT, RecordT]):
    """One copy, of at most ``most`` records. ``version`` reads a record's version; all of a set compare."""

    def __init__(self, most: int, version: Callable[[RecordT], Any]) -> None:
        self.records: dict[KeyT, RecordT] = {}
        self.most, self.version = most, version
        self._withdrawn: dict[KeyT, Any] = {}  # versions of what was taken out: others may still pass it on

    def is_news(self, key: KeyT, version: Any) -> bool:
        """Whether a record of that version tells more than this copy has, and there is room for it."""
        record = self.records.get(key)
        if record is not None:
            return bool(version > self.version(record))
        if key in self._withdrawn and version <= self._withdrawn[key]:
            return False
        return len(self.records) < self.most

    def compare(self, theirs: Mapping[KeyT, Any]) -> tuple[list[RecordT], bool]:
        """Records that a copy with these versions lacks, and whether it has any that are news here."""
        mine = self.records.items()
        lacked = [record for key, record in mine if key not in theirs or self.version(record) > theirs[key]]
        return lacked, any(self.is_news(key, version) for key, version in theirs.items())

    def withdraw(self, key: KeyT) -> None:
        """Take a record out, until there is a newer one."""
        if len(self._withdrawn) >= self.most:
            del self._withdrawn[next(iter(self._withdrawn))]
        self._withdrawn[key] = self.version(self.records.pop(key))

    def restore(self, wanted: Callable[[KeyT], bool]) -> None:
        """Let withdrawn records count again, once others send them."""
        self._withdrawn = {key: old for key, old in self._withdrawn.items() if not wanted(key)}
