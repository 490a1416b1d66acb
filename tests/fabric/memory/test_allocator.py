"""Tests of the arena's allocator, including a stateful comparison with a plain dict of leases."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, rule

from frogzmq.fabric.memory.allocator import PAGE_BYTES, SPLIT_FACTOR, Allocator, Extent, round_up

SEGMENTS = (16 * PAGE_BYTES, 24 * PAGE_BYTES)
LIMIT = 32 * PAGE_BYTES
OWNERS = ("a", "b", "c")


def assert_consistent(allocator: Allocator) -> None:
    """Assert that the allocator's internal bookkeeping is consistent."""
    for seg, segment in enumerate(allocator._segments):
        assert segment.starts == sorted(segment.blocks)
        expected_offset = leased = idle = 0
        previous_is_cold = False
        for off in segment.starts:
            block = segment.blocks[off]
            assert block.off == off == expected_offset
            assert block.size == round_up(block.size)
            expected_offset += block.size
            if block.owner is not None:
                assert Extent(seg, off, block.size) in allocator._owned[block.owner]
                leased += block.size
            elif block.warm:
                idle += block.size
            else:
                assert not previous_is_cold, "adjacent cold blocks must be merged"
            previous_is_cold = block.owner is None and not block.warm
        assert (expected_offset, leased, idle) == (segment.size, segment.leased, segment.idle)
    assert allocator.committed <= allocator.limit
    assert sum(allocator.by_owner().values()) == allocator.leased


class AllocatorStateMachine(RuleBasedStateMachine):
    """Applies leases, releases, pins, reclaims and trims in any order."""

    pinned = Bundle("pinned")

    def __init__(self) -> None:
        super().__init__()
        self.allocator = Allocator(LIMIT)
        self.segments = [self.allocator.add_segment(size) for size in SEGMENTS]
        self.leases: dict[Extent, str] = {}
        self.pins: dict[Extent, int] = {}
        self.pending_release: set[Extent] = set()  # released, but still pinned
        self.warm: set[tuple[int, int]] = set()  # (segment, page number) of pages that were allocated

    def pages(self, extent: Extent) -> set[tuple[int, int]]:
        first = extent.off // PAGE_BYTES
        return {(extent.seg, page) for page in range(first, first + extent.size // PAGE_BYTES)}

    def leased_pages(self) -> set[tuple[int, int]]:
        return {page for extent in self.leases for page in self.pages(extent)}

    @rule(owner=st.sampled_from(OWNERS), size=st.integers(0, 20 * PAGE_BYTES), fails=st.booleans())
    def lease(self, owner: str, size: int, fails: bool) -> None:
        extent = self.allocator.find(size, self.segments, LIMIT)
        if extent is None:
            self.assert_nothing_fits(round_up(size))
            return
        assert extent.size == round_up(size)
        assert 0 <= extent.off <= SEGMENTS[extent.seg] - extent.size
        assert not self.pages(extent) & self.leased_pages(), "an extent is leased twice"
        cold = {
            (extent.seg, page)
            for off, length in self.allocator.cold_ranges(extent)
            for page in range(off // PAGE_BYTES, (off + length) // PAGE_BYTES)
        }
        assert cold == self.pages(extent) - self.warm
        if fails:  # The file system allocation failed, so the allocator's state must be unchanged.
            return
        self.allocator.take(owner, extent)
        self.leases[extent] = owner
        self.warm |= self.pages(extent)

    def assert_nothing_fits(self, size: int) -> None:
        held = self.leased_pages()
        for seg, total in enumerate(SEGMENTS):
            for off in range(0, total - size + 1, PAGE_BYTES):
                pages = self.pages(Extent(seg, off, size))
                # In a mix of warm and cold pages, the allocator tries only placements at the end of a
                # free block. If the pages are all warm or all cold, it must not miss a placement.
                uniform = pages <= self.warm or not pages & self.warm
                if uniform and not pages & held:
                    assert len(self.warm) + len(pages - self.warm) > LIMIT // PAGE_BYTES

    @rule(data=st.data())
    def release(self, data: st.DataObject) -> None:
        live = sorted(set(self.leases) - self.pending_release)
        if not live:
            return
        extent = data.draw(st.sampled_from(live))
        self.allocator.release(extent)
        self.record_release(extent)
        with pytest.raises(ValueError, match="not leased"):
            self.allocator.release(extent)

    def record_release(self, extent: Extent) -> None:
        if extent in self.pins:
            self.pending_release.add(extent)
        else:
            del self.leases[extent]

    @rule(owner=st.sampled_from(OWNERS))
    def reclaim(self, owner: str) -> None:
        owned = [e for e, holder in self.leases.items() if holder == owner and e not in self.pending_release]
        self.allocator.reclaim(owner)
        for extent in owned:
            self.record_release(extent)

    @rule(data=st.data(), target=pinned)
    def pin(self, data: st.DataObject) -> Extent | None:
        live = sorted(set(self.leases) - self.pending_release)
        if not live:
            return None
        extent = data.draw(st.sampled_from(live))
        inside = data.draw(st.integers(extent.off, extent.off + extent.size - 1))
        assert self.allocator.pin(extent.seg, inside) == extent
        self.pins[extent] = self.pins.get(extent, 0) + 1
        return extent

    @rule(extent=pinned)
    def unpin(self, extent: Extent | None) -> None:
        if extent is None or extent not in self.pins:
            return
        self.pins[extent] -= 1
        last = self.pins[extent] == 0
        if last:
            del self.pins[extent]
        frees = last and extent in self.pending_release
        assert self.allocator.unpin(extent) == frees
        if frees:
            self.pending_release.discard(extent)
            del self.leases[extent]

    @rule(keep=st.integers(0, LIMIT))
    def trim(self, keep: int) -> None:
        for extent in self.allocator.oldest_idle(keep):
            assert not self.pages(extent) & self.leased_pages()
            self.allocator.mark_cold(extent)
            self.warm -= self.pages(extent)
        assert self.allocator.idle <= keep

    @invariant()
    def allocator_matches_model(self) -> None:
        assert_consistent(self.allocator)
        assert self.allocator.leased == sum(extent.size for extent in self.leases)
        assert self.allocator.committed == len(self.warm) * PAGE_BYTES <= LIMIT
        for owner in OWNERS:
            owned = sum(e.size for e, holder in self.leases.items() if holder == owner)
            assert self.allocator.by_owner().get(owner, 0) == owned
        for extent, owner in self.leases.items():
            assert self.allocator.owner_of(*extent) == owner

    def teardown(self) -> None:
        """After any sequence of steps, each segment can be leased again as a single extent."""
        for extent, count in list(self.pins.items()):
            for _ in range(count):
                self.allocator.unpin(extent)
        for owner in OWNERS:
            self.allocator.reclaim(owner)
        assert self.allocator.leased == 0
        assert self.allocator.by_owner() == {}
        for extent in self.allocator.oldest_idle(0):
            self.allocator.mark_cold(extent)
        for seg, size in zip(self.segments, SEGMENTS, strict=True):
            assert self.allocator.find(size, [seg], LIMIT) == Extent(seg, 0, size)


TestAllocatorStateMachine = AllocatorStateMachine.TestCase
TestAllocatorStateMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def make_allocator(size: int = 64 * PAGE_BYTES, limit: int | None = None) -> tuple[Allocator, list[int]]:
    allocator = Allocator(size if limit is None else limit)
    return allocator, [allocator.add_segment(size)]


def lease(allocator: Allocator, segments: list[int], size: int, owner: str = "a") -> Extent:
    extent = allocator.find(size, segments, 1 << 40)
    assert extent is not None
    allocator.take(owner, extent)
    return extent


def test_most_recently_freed_block_is_leased_first() -> None:
    allocator, segments = make_allocator()
    blocks = [lease(allocator, segments, PAGE_BYTES) for _ in range(4)]
    for block in (blocks[2], blocks[0], blocks[3]):
        allocator.release(block)
    assert [lease(allocator, segments, PAGE_BYTES) for _ in range(3)] == [blocks[3], blocks[0], blocks[2]]


def test_large_warm_block_is_not_split_while_cold_space_remains() -> None:
    allocator, segments = make_allocator()
    large = lease(allocator, segments, (SPLIT_FACTOR + 1) * PAGE_BYTES)
    allocator.release(large)
    small = lease(allocator, segments, PAGE_BYTES)
    assert small.off >= large.off + large.size
    assert allocator.find(large.size, segments, 0) == large


def test_adjacent_warm_blocks_serve_a_larger_lease_without_allocating() -> None:
    allocator, segments = make_allocator()
    blocks = [lease(allocator, segments, PAGE_BYTES) for _ in range(3)]
    for block in blocks:
        allocator.release(block)
    merged = allocator.find(3 * PAGE_BYTES, segments, 0)
    assert merged == Extent(0, 0, 3 * PAGE_BYTES)
    assert allocator.cold_ranges(merged) == []


def test_smallest_gap_that_fits_is_used() -> None:
    allocator, segments = make_allocator()
    sizes = (5, 1, 3, 1, 4, 1)
    blocks = [lease(allocator, segments, n * PAGE_BYTES) for n in sizes]
    for block in blocks[::2]:
        allocator.release(block)
    assert allocator.find(2 * PAGE_BYTES, segments, 0) == Extent(0, blocks[2].off, 2 * PAGE_BYTES)


def test_idle_bytes_count_toward_the_limit() -> None:
    allocator, segments = make_allocator(64 * PAGE_BYTES, limit=8 * PAGE_BYTES)
    allocator.release(lease(allocator, segments, 6 * PAGE_BYTES))
    lease(allocator, segments, 6 * PAGE_BYTES)
    assert allocator.find(3 * PAGE_BYTES, segments, 1 << 40) is None
    assert allocator.find(2 * PAGE_BYTES, segments, 1 << 40) is not None
    assert allocator.find(2 * PAGE_BYTES, segments, PAGE_BYTES) is None, (
        "newly allocated bytes must not exceed the caller's limit"
    )


def test_addresses_outside_leases_have_no_owner() -> None:
    allocator, segments = make_allocator()
    extent = lease(allocator, segments, 2 * PAGE_BYTES)
    assert allocator.owner_of(0, 5, PAGE_BYTES) == "a"
    for seg, off, size in (
        (0, 0, extent.size + 1),
        (0, extent.size, 1),
        (1, 0, 1),
        (0, -1, 1),
        (0, 0, -1),
        (-1, 0, 1),
        (0, 1 << 60, 1),
    ):
        assert allocator.owner_of(seg, off, size) is None
    for seg, off in ((0, extent.size), (3, 0), (0, -1)):
        with pytest.raises(ValueError, match="no lease"):
            allocator.pin(seg, off)
