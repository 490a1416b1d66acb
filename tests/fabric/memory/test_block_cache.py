"""The gather cache keeps groups apart, shares one limit, and gives way to the kernel."""

import mmap
import sys

import pytest

from frogzmq.fabric.memory import block_cache
from frogzmq.fabric.memory.block_cache import BlockCache, default_limit
from frogzmq.fabric.wire.blocks import BLOCK_BYTES

MADV_PAGEOUT = 21  # Linux reclaims the pages as it would under pressure.


@pytest.fixture(autouse=True)
def no_reclaim(monkeypatch):
    """Some kernels reclaim pages without any pressure, which would change the counts."""
    monkeypatch.setattr("frogzmq.base.platform.memory.mark_reclaimable", lambda *_: True)


def fill(cache, gid, count):
    cache.open_group(gid)
    for number in range(1, count + 1):
        cache.write(gid, bytes([number]), memoryview(bytes([number]) * BLOCK_BYTES), was_missed=True)


def count_intact(cache, gid):
    target = memoryview(bytearray(BLOCK_BYTES))
    digests = [bytes([number]) for number in range(256)]
    return sum(cache.read(gid, digest, target) and target == digest * BLOCK_BYTES for digest in digests)


def test_group_does_not_find_the_blocks_of_another():
    cache = BlockCache(1 << 30)
    fill(cache, b"a", 4)
    cache.open_group(b"b")
    assert (count_intact(cache, b"a"), count_intact(cache, b"b")) == (4, 0)


def test_second_group_gets_half_of_a_full_cache_and_all_once_the_first_has_closed():
    cache = BlockCache(10 * BLOCK_BYTES)
    fill(cache, b"a", 20)
    fill(cache, b"b", 20)
    assert (count_intact(cache, b"a"), count_intact(cache, b"b")) == (5, 5)
    cache.close_group(b"a")
    fill(cache, b"b", 20)
    assert (count_intact(cache, b"b"), cache.used_bytes) == (10, 10 * BLOCK_BYTES)
    cache.close_group(b"b")
    cache.write(b"b", b"late", memoryview(b"x"), was_missed=True)
    assert not cache._mappings


def test_cache_that_cannot_be_mapped_stays_empty(monkeypatch):
    def refuse(size):
        raise OSError("Cannot allocate memory")

    monkeypatch.setattr(block_cache.memory, "map_small_pages", refuse)
    cache = BlockCache(1 << 30)
    fill(cache, b"a", 20)
    assert cache.used_bytes == 0


def test_cache_is_off_by_default_if_the_kernel_cannot_reclaim_it(monkeypatch):
    monkeypatch.undo()
    monkeypatch.delattr(mmap, "MADV_FREE", raising=False)
    assert default_limit() == 0


@pytest.mark.skipif(sys.platform != "linux" or not default_limit(), reason="needs Linux with MADV_FREE")
def test_kernel_discards_the_blocks_instead_of_keeping_or_swapping_them(monkeypatch):
    monkeypatch.undo()
    cache = BlockCache(1 << 30)
    fill(cache, b"a", 200)
    assert cache.used_bytes == 200 * BLOCK_BYTES
    cache._mappings[0].madvise(MADV_PAGEOUT)
    assert count_intact(cache, b"a") < 100
