"""Testimonies of machines about one op: nobody is odd where all agree, and the right one where not."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.core.collectives.receipts import OpDigests as Said
from frogzmq.core.collectives.receipts import compare, describe, digest_parts, receipt_digest
from frogzmq.digests import CHUNK_BYTES, TensorHasher, digest_chunk, tensor_root
from frogzmq.types import Digest


def named(text: str) -> Digest:
    return digest_chunk(text.encode())


OP = named("op")
SUM = named("sum")
PARTS = [named(text) for text in "abc"]
CASE = (((0, 1), (2,), (3,)), 3)
GOOD = {host: Said(OP, ((host, PARTS[host]),), digest_parts(PARTS), SUM) for host in range(3)}
NAMES = ["machine ada (ranks 0, 1)", "machine bob (rank 2)", "machine cyd (rank 3)"]


def test_all_agree() -> None:
    assert compare(*CASE, GOOD) is None
    assert compare(*CASE, {host: replace(each, all_parts=None) for host, each in GOOD.items()}) is None


def test_a_result_of_its_own_names_the_machine_and_its_ranks() -> None:
    found = compare(*CASE, {**GOOD, 1: replace(GOOD[1], result=named("bad"))})
    assert found is not None
    assert (found.aspect, found.hosts, found.ranks, found.certain) == ("result", (1,), (2,), True)
    assert describe(found, NAMES) == "machine bob (rank 2) has another result than it should"


def test_a_rank_that_got_something_else_is_named_alone() -> None:
    found = compare(*CASE, {**GOOD, 0: replace(GOOD[0], deviating_ranks=((1, named("bad")),))})
    assert found is not None
    assert (found.aspect, found.hosts, found.ranks) == ("rank", (), (1,))
    assert "rank 1 got other bytes" in describe(found, NAMES)


def test_two_results_without_a_majority_name_both() -> None:
    case = (((0,), (1,)), 2)
    heard = {0: Said(OP, result=SUM), 1: Said(OP, result=named("bad"))}
    found = compare(*case, heard)
    assert found is not None
    assert (found.ranks, found.certain) == ((0, 1), False)
    assert "no majority" in describe(found, NAMES)
    source = compare(*case, heard, source=1)
    assert source is not None
    assert (source.hosts, source.certain) == ((0,), True)


def test_a_machine_whose_ranks_all_got_something_else_is_odd_itself() -> None:
    """Its memory changed after the ranks had read it."""
    case = (((0, 1, 2),), 3)
    odd = tuple((rank, SUM) for rank in range(3))
    found = compare(*case, {0: Said(OP, result=named("bad"), deviating_ranks=odd)})
    assert found is not None
    assert (found.aspect, found.hosts) == ("result", (0,))


def test_golden_receipt() -> None:
    """Receipts are compared between machines: a change is a new protocol version."""
    digest = receipt_digest(7, OP, PARTS, SUM)
    assert digest.hex() == "223196fd42add2e60756fe55de965c395315fc0cf4706f7883ddf3ddb11e1fbe"
    others = [
        (8, OP, PARTS, SUM),
        (7, named("other"), PARTS, SUM),
        (7, OP, PARTS[:2], SUM),
        (7, OP, PARTS, OP),
        (7, OP, [PARTS[0], OP, PARTS[2]], SUM),
    ]
    assert len({digest, *(receipt_digest(*other) for other in others)}) == 6


def test_who_reduced_other_contributions_than_were_given() -> None:
    wrong = replace(GOOD[2], all_parts=digest_parts([named("A"), *PARTS[1:]]), result=named("bad"))
    found = compare(*CASE, {**GOOD, 2: wrong})
    assert found is not None
    assert (found.aspect, found.hosts) == ("parts", (2,))


@given(st.integers(0, 2), st.sampled_from(["descriptor", "result"]))
def test_one_of_three_is_always_found(host: int, field: str) -> None:
    found = compare(*CASE, {**GOOD, host: replace(GOOD[host], **{field: named("other")})})
    assert found is not None
    assert found.aspect == field
    assert found.hosts == (host,)


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_a_tally_is_the_root_of_the_whole_however_it_is_cut(size: int) -> None:
    data = np.random.default_rng(size).integers(0, 256, size, np.uint8)
    cuts = sorted({0, size, size // 3, min(size, CHUNK_BYTES), size - size // 7})
    tally = TensorHasher()
    for start, stop in pairwise(cuts):
        tally.feed(data[start:stop])
    assert tally.root() == tensor_root(data)
