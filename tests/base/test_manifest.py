"""A manifest's root digest depends on every chunk digest, on their order and on their number."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.base.digests import FANOUT, digest_chunk, root_of
from frogzmq.base.types import Digest
from frogzmq.errors import WireError

GOLDEN = {
    0: "84be1f6839a550f61560866560316d83b6daee54289bec9d9b6e66c55822f178",
    2: "9bdffb7942a103be426c8dbef562e07cf23a9fa8ad0e1b395995fe7e8cf8592b",
    FANOUT + 1: "58002c440d0f52ec3364c43bdbdbead633aff592ad5855c3028a5ca3de2d63c1",
}
"""The root of the digests of b"0", b"1", ..., by the number of digests."""

digests = st.lists(st.binary(min_size=32, max_size=32).map(Digest), max_size=40)


def numbered_digests(count: int) -> list[Digest]:
    return [digest_chunk(str(i).encode()) for i in range(count)]


@pytest.mark.parametrize("count", GOLDEN)
def test_golden_roots(count):
    """These roots are part of the wire protocol. Changing them requires a new protocol version."""
    assert root_of(numbered_digests(count)).hex() == GOLDEN[count]


@given(digests, digests)
def test_roots_are_equal_exactly_when_lists_are(first, second):
    assert (root_of(first) == root_of(second)) == (first == second)
    assert root_of(first) == root_of(tuple(first))


@settings(max_examples=20, deadline=None)
@given(st.sampled_from([FANOUT - 1, FANOUT, FANOUT + 1, 2 * FANOUT, 3 * FANOUT + 7]), st.integers(0, 1 << 20))
def test_nested_roots_detect_changed_removed_and_swapped_digests(count, index):
    leaves = numbered_digests(count)
    root = root_of(leaves)
    index = index % (count - 1)
    changed = [*leaves[:index], digest_chunk(b"other"), *leaves[index + 1 :]]
    swapped = [*leaves[:index], leaves[index + 1], leaves[index], *leaves[index + 2 :]]
    assert (
        len({root, root_of(changed), root_of(swapped), root_of(leaves[:-1]), root_of([*leaves, leaves[-1]])})
        == 5
    )


def test_inner_nodes_cannot_be_confused_with_leaves():
    leaves = numbered_digests(FANOUT + 1)
    assert root_of(leaves) != root_of([root_of(leaves[:FANOUT]), root_of(leaves[FANOUT:])])
    assert root_of(leaves[:1]) != leaves[0]
    assert root_of([root_of(leaves[:1])]) != root_of(leaves[:1])


def test_error_names_the_digest_with_the_wrong_length():
    with pytest.raises(WireError, match="Digest 1 .* 31 bytes"):
        root_of([Digest(bytes(32)), Digest(bytes(31))])
