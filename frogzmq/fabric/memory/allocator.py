"""The arena's allocator. It tracks which owner holds which bytes, and performs no I/O.

A *segment* is one of the arena's files, and an *extent* is a byte range in a segment. An *owner* is a rank's
connection or the peer itself. Each segment is divided into contiguous blocks, each of which is in one of
three states:

* **leased**: held by an owner.
* **warm** (also called *idle*): free, but still allocated in the file system, so reusing it costs nothing.
* **cold**: free, and not allocated in the file system, so it uses no memory.

A *run* is a sequence of adjacent free blocks. *Pinning* an extent keeps it from being reused after its lease
ends, and is unrelated to CUDA's pinned memory.

Changes that involve the file system take two steps, so that a failed system call leaves nothing to undo. To
lease, call ``find``, allocate the ``cold_ranges`` and call ``take``. To return idle memory to the system,
call ``oldest_idle``, deallocate the returned extents and call ``mark_cold`` on each.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

PAGE_BYTES = 4096  # Extents are whole pages, because file systems allocate and deallocate in pages.
SPLIT_FACTOR = 32
"""A warm run larger than this multiple of the requested size is split only if no cold block is available.

Cutting small extents off large warm blocks would force the next large lease to allocate new pages. The
factor is high enough for DDP's gradient buckets to reuse the pages of its initial broadcast.
"""


class Extent(NamedTuple):
    """A range of the arena: ``size`` bytes at offset ``off`` of segment number ``seg``."""

    seg: int
    off: int
    size: int


@dataclass(slots=True)
class _Block:
    off: int
    size: int
    owner: str | None = None  # None if the block is free.
    warm: bool = False
    freed_tick: int = 0  # The logical time at which the block was last freed.
    pins: int = 0
    free_on_unpin: bool = False  # The lease has ended, and the last unpin frees the block.


@dataclass(slots=True)
class _Segment:
    size: int
    starts: list[int]  # The offsets of all blocks, sorted.
    blocks: dict[int, _Block]  # By offset.
    recently_freed: dict[int, list[int]] = field(default_factory=dict)
    """Maps a size to a stack of offsets of warm blocks, most recently freed last. Entries may be stale."""
    leased: int = 0
    idle: int = 0  # Bytes in free, warm blocks.

    def block_at(self, off: int) -> _Block:
        """Return the block that contains the byte at ``off``."""
        return self.blocks[self.starts[bisect_right(self.starts, off) - 1]]

    def insert(self, block: _Block) -> None:
        insort(self.starts, block.off)
        self.blocks[block.off] = block
        if block.warm and block.owner is None:
            self.recently_freed.setdefault(block.size, []).append(block.off)

    def remove(self, block: _Block) -> None:
        del self.starts[bisect_left(self.starts, block.off)]
        del self.blocks[block.off]

    def overlapping(self, start: int, stop: int) -> list[_Block]:
        """Return the blocks that overlap ``start:stop``, in order of offset."""
        first = bisect_right(self.starts, start) - 1
        last = bisect_left(self.starts, stop)
        return [self.blocks[off] for off in self.starts[first:last]]


def round_up(size: int) -> int:
    return max(1, -(-size // PAGE_BYTES)) * PAGE_BYTES


class Allocator:
    """Leases extents from several segments. Leased and warm bytes together never exceed ``limit``."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._segments: list[_Segment] = []
        self._owned: dict[str, set[Extent]] = {}
        self._tick = 0

    @property
    def leased(self) -> int:
        return sum(segment.leased for segment in self._segments)

    @property
    def idle(self) -> int:
        return sum(segment.idle for segment in self._segments)

    @property
    def committed(self) -> int:
        """The bytes allocated in the file system, whether leased or idle."""
        return self.leased + self.idle

    def committed_in(self, segments: Iterable[int]) -> int:
        return sum(self._segments[seg].leased + self._segments[seg].idle for seg in segments)

    def leased_in(self, seg: int) -> int:
        return self._segments[seg].leased

    def by_owner(self) -> dict[str, int]:
        return {owner: sum(e.size for e in extents) for owner, extents in self._owned.items()}

    # ----------------------------------------------------------------- leases
    def add_segment(self, size: int) -> int:
        """Add an entirely cold segment and return its number."""
        assert size == round_up(size), size
        self._segments.append(_Segment(size, [0], {0: _Block(0, size)}))
        return len(self._segments) - 1

    def find(self, size: int, segments: Sequence[int], budget: int) -> Extent | None:
        """Find a free extent of ``size`` bytes in ``segments``, of which at most ``budget`` bytes are cold.

        Returns None if there is none. The order of preference is:

        1. The most recently freed block of exactly that size. Its pages are the most likely to be in the CPU
           caches and page tables.
        2. The smallest warm run that is at most ``SPLIT_FACTOR`` times that size.
        3. The smallest cold block.
        4. The smallest warm run that is too large for rule 2.
        5. Any run of free blocks that fits.
        """
        size = round_up(size)
        for seg in segments:
            if (off := self._last_freed(self._segments[seg], size)) is not None:
                return Extent(seg, off, size)
        budget = min(budget, self.limit - self.committed)
        best = min(
            (choice for seg in segments for choice in self._candidates(seg, size, budget)), default=None
        )
        return None if best is None else Extent(best[2], best[3], size)

    def cold_ranges(self, extent: Extent) -> list[tuple[int, int]]:
        """Return (offset, size) of each cold part of a free extent. Allocate these before ``take``."""
        seg, off, size = extent
        segment = self._segments[seg]
        exact_block = segment.blocks.get(off)
        if exact_block is not None and exact_block.size == size and exact_block.warm:
            assert exact_block.owner is None, f"{extent} is leased by {exact_block.owner}"
            return []
        ranges = []
        for block in segment.overlapping(off, off + size):
            assert block.owner is None, f"{extent} is leased by {block.owner}"
            if not block.warm:
                start = max(off, block.off)
                stop = min(off + size, block.off + block.size)
                ranges.append((start, stop - start))
        return ranges

    def take(self, owner: str, extent: Extent) -> None:
        """Lease an extent that ``find`` returned. Its cold ranges must already be allocated."""
        seg, off, size = extent
        segment = self._segments[seg]
        exact_block = segment.blocks.get(off)
        if (
            exact_block is not None
            and exact_block.size == size
            and exact_block.warm
            and exact_block.owner is None
        ):
            exact_block.owner = owner  # The common case: a freed block is reused unchanged.
            segment.idle -= size
        else:
            cold_bytes = sum(size for _, size in self.cold_ranges(extent))
            assert self.committed + cold_bytes <= self.limit, (
                "The extent exceeds the limit. Call find() first."
            )
            for block in segment.overlapping(off, off + size):
                segment.remove(block)
                segment.idle -= block.size if block.warm else 0
                for start, stop in ((block.off, off), (off + size, block.off + block.size)):
                    if start < stop:
                        segment.insert(
                            _Block(start, stop - start, warm=block.warm, freed_tick=block.freed_tick)
                        )
                        segment.idle += (stop - start) if block.warm else 0
            segment.insert(_Block(off, size, owner=owner, warm=True))
        segment.leased += size
        self._owned.setdefault(owner, set()).add(extent)

    def release(self, extent: Extent) -> None:
        """End a lease, or raise ``ValueError`` if there is none. A pinned extent is freed when unpinned."""
        block = self._segments[extent.seg].blocks.get(extent.off) if self._has_segment(extent.seg) else None
        if block is None or block.owner is None or block.size != extent.size or block.free_on_unpin:
            raise ValueError(f"{extent} is not leased.")
        if block.pins:
            block.free_on_unpin = True
        else:
            self._free(extent.seg, block)

    def reclaim(self, owner: str) -> None:
        """End all leases of ``owner``. Pinned extents are freed when unpinned."""
        for extent in sorted(self._owned.get(owner, ())):
            if not self._segments[extent.seg].blocks[extent.off].free_on_unpin:
                self.release(extent)

    def pin(self, seg: int, off: int) -> Extent:
        """Keep the leased extent that contains ``off`` from being reused, even if its lease ends.

        Returns the extent. Raises ``ValueError`` if no lease contains ``off``.
        """
        block = self._segments[seg].block_at(off) if self._has_segment(seg) and off >= 0 else None
        if block is None or block.owner is None or block.free_on_unpin or off >= block.off + block.size:
            raise ValueError(f"There is no lease at segment {seg}, offset {off}.")
        block.pins += 1
        return Extent(seg, block.off, block.size)

    def unpin(self, extent: Extent) -> bool:
        """Undo one ``pin``. Return True if that freed the extent."""
        block = self._segments[extent.seg].blocks[extent.off]
        if block.pins <= 0:
            raise ValueError(f"{extent} is not pinned.")
        block.pins -= 1
        if block.pins or not block.free_on_unpin:
            return False
        self._free(extent.seg, block)
        return True

    def owner_of(self, seg: int, off: int, size: int) -> str | None:
        """Return the owner of the lease that contains the whole range, or None if no single lease does."""
        if not self._has_segment(seg) or off < 0 or size < 0 or off + size > self._segments[seg].size:
            return None
        block = self._segments[seg].block_at(min(off, self._segments[seg].size - 1))
        return block.owner if off + size <= block.off + block.size else None

    # ------------------------------------------------------------------- trim
    def oldest_idle(self, keep: int, segments: Sequence[int] | None = None) -> list[Extent]:
        """Choose warm blocks to deallocate, least recently used first, leaving at most ``keep`` bytes."""
        segment_numbers = range(len(self._segments)) if segments is None else segments
        warm = sorted(
            (block.freed_tick, seg, block.off, block.size)
            for seg in segment_numbers
            for block in self._segments[seg].blocks.values()
            if block.warm and block.owner is None
        )
        excess = sum(size for *_, size in warm) - keep
        extents = []
        for _, seg, off, size in warm:
            if excess <= 0:
                break
            extents.append(Extent(seg, off, size))
            excess -= size
        return extents

    def mark_cold(self, extent: Extent) -> None:
        """Mark a warm block as cold after it was deallocated, and merge it with its cold neighbors."""
        segment = self._segments[extent.seg]
        block = segment.blocks[extent.off]
        assert (block.owner, block.warm, block.size) == (None, True, extent.size), extent
        segment.idle -= block.size
        start = block.off
        stop = block.off + block.size
        segment.remove(block)
        for neighbor in (segment.block_at(start - 1) if start else None, segment.blocks.get(stop)):
            if neighbor is not None and neighbor.owner is None and not neighbor.warm:
                segment.remove(neighbor)
                start = min(start, neighbor.off)
                stop = max(stop, neighbor.off + neighbor.size)
        segment.insert(_Block(start, stop - start))

    def _has_segment(self, seg: int) -> bool:
        return 0 <= seg < len(self._segments)

    def _free(self, seg: int, block: _Block) -> None:
        segment = self._segments[seg]
        owner = block.owner
        assert owner is not None
        extents = self._owned[owner]
        extents.discard(Extent(seg, block.off, block.size))
        if not extents:
            del self._owned[owner]
        self._tick += 1
        block.owner = None
        block.freed_tick = self._tick
        block.free_on_unpin = False
        segment.recently_freed.setdefault(block.size, []).append(block.off)
        segment.leased -= block.size
        segment.idle += block.size

    @staticmethod
    def _last_freed(segment: _Segment, size: int) -> int | None:
        """Return the offset of the most recently freed warm block of ``size`` bytes, if there is one."""
        stack = segment.recently_freed.get(size, [])
        while stack:
            block = segment.blocks.get(stack[-1])
            if block is not None and block.owner is None and block.warm and block.size == size:
                return block.off
            stack.pop()
        segment.recently_freed.pop(size, None)
        return None

    def _candidates(self, seg: int, size: int, budget: int) -> Iterator[tuple[int, int, int, int]]:
        """Yield (priority, run size, segment, offset) for each position that fits.

        The smallest tuple is best. Priorities 0 to 3 are rules 2 to 5 of ``find``.
        """
        segment = self._segments[seg]
        free_run = warm_run = cold_bytes = 0
        for off in segment.starts:
            block = segment.blocks[off]
            end = off + block.size
            if block.owner is not None:
                free_run = warm_run = cold_bytes = 0
                continue
            free_run += block.size
            warm_run = warm_run + block.size if block.warm else 0
            if warm_run >= size:
                yield (0 if warm_run <= SPLIT_FACTOR * size else 2), warm_run, seg, end - warm_run
            elif not block.warm and block.size >= size and size <= budget:
                yield 1, block.size, seg, off
            # Offer the last ``size`` bytes of a run of warm and cold blocks. That range has at most as many
            # cold bytes as the whole run, so count them exactly only if the whole run exceeds the budget.
            cold_bytes += 0 if block.warm else block.size
            if free_run >= size and (
                min(cold_bytes, size) <= budget or self._cold_bytes(seg, end - size, size) <= budget
            ):
                yield 3, free_run, seg, end - size

    def _cold_bytes(self, seg: int, off: int, size: int) -> int:
        """Return how many bytes of a free range are cold."""
        return sum(n for _, n in self.cold_ranges(Extent(seg, off, size)))
