"""The gather cache: blocks of earlier all-gathers, in memory that the kernel may take back at any time."""

from __future__ import annotations

import mmap
from collections import OrderedDict
from dataclasses import dataclass, field

from frogzmq.base.platform import forks, memory
from frogzmq.base.platform.shared_memory import available_memory
from frogzmq.base.types import GroupId
from frogzmq.fabric.wire.blocks import BLOCK_BYTES

MEMORY_FRACTION = 0.25  # The default limit, as a fraction of the available memory.
SLOTS_PER_MAPPING = 1024
ADMIT_ONE_IN = 8
"""A full cache admits only one of this many missed blocks. If it admitted all, a cycle that is larger than
the cache would evict every block just before its next use."""


def default_limit() -> int:
    """Return the size limit in bytes, which is 0 if the kernel could not reclaim the cache."""
    return int(available_memory() * MEMORY_FRACTION) if memory.can_reclaim(BLOCK_BYTES) else 0


@dataclass(slots=True)
class _Share:
    """The slots of one group."""

    slots: OrderedDict[bytes, int] = field(default_factory=OrderedDict)  # By digest, least recent first.
    misses_at_limit: int = 0


class BlockCache:
    """The cached blocks of all groups on one machine, within one limit. The class is thread-safe.

    A group starts without slots, and gains one for each block that would have been a hit. Any other block
    replaces the group's least recently used one. Data that never repeats thus takes no memory. At the limit,
    a group can still take slots from a larger one. A group finds only the blocks that it has stored itself.

    Reclaimed pages read as zeros, so the caller must verify what it has read.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_slots = max_bytes // BLOCK_BYTES
        self._shares: dict[GroupId, _Share] = {}
        self._mappings: list[mmap.mmap] = []
        self._num_slots = 0  # in use or free
        self._free: list[int] = []
        self._lock = forks.lock()

    @property
    def used_bytes(self) -> int:
        return (self._num_slots - len(self._free)) * BLOCK_BYTES

    def open_group(self, gid: GroupId) -> None:
        """Accept a group's blocks from now on."""
        with self._lock:
            self._shares.setdefault(gid, _Share())

    def close_group(self, gid: GroupId) -> None:
        """Drop a group's blocks. Once no group has any, the memory is unmapped."""
        with self._lock:
            self._free += self._shares.pop(gid, _Share()).slots.values()
            if not self.used_bytes:
                self._mappings.clear()
                self._free.clear()
                self._num_slots = 0

    def has_slots(self, gid: GroupId) -> bool:
        share = self._shares.get(gid)
        return share is not None and bool(share.slots)

    def read(self, gid: GroupId, digest: bytes, target: memoryview) -> bool:
        """Copy a block into ``target``, and return whether it was found."""
        with self._lock:
            share = self._shares.get(gid)
            if share is None or digest not in share.slots:
                return False
            share.slots.move_to_end(digest)
            mapping, start = self._locate(share.slots[digest])
            target[:] = memoryview(mapping)[start : start + len(target)]
            return True

    def write(self, gid: GroupId, digest: bytes, block: memoryview, *, was_missed: bool) -> None:
        """Try to store a block. ``was_missed`` means that it was absent or corrupt when needed."""
        with self._lock:
            share = self._shares.get(gid)
            if share is None or (digest in share.slots and not was_missed):
                return
            slot = share.slots.pop(digest, None)
            if slot is None:
                slot = self._slot_for_miss(share) if was_missed else self._evict(share)
            if slot is not None:
                share.slots[digest] = slot
                mapping, start = self._locate(slot)
                mapping[start : start + len(block)] = block
                memory.mark_reclaimable(mapping, start, BLOCK_BYTES)

    def _slot_for_miss(self, share: _Share) -> int | None:
        if self._free:
            return self._free.pop()
        if self._num_slots < self.max_slots and self._map_next_slot():
            self._num_slots += 1
            return self._num_slots - 1
        largest = max(self._shares.values(), key=lambda other: len(other.slots))
        if len(largest.slots) > len(share.slots) + 1:
            return self._evict(largest)
        share.misses_at_limit += 1
        return self._evict(share) if share.misses_at_limit % ADMIT_ONE_IN == 0 else None

    def _map_next_slot(self) -> bool:
        if self._num_slots == len(self._mappings) * SLOTS_PER_MAPPING:
            try:
                self._mappings.append(memory.map_small_pages(SLOTS_PER_MAPPING * BLOCK_BYTES))
            except OSError:  # The address space is limited, or memory is not overcommitted.
                return False
        return True

    @staticmethod
    def _evict(share: _Share) -> int | None:
        return share.slots.popitem(last=False)[1] if share.slots else None

    def _locate(self, slot: int) -> tuple[mmap.mmap, int]:
        index, position = divmod(slot, SLOTS_PER_MAPPING)
        return self._mappings[index], position * BLOCK_BYTES
