"""Comparing the machines' digests for one operation finds the machine or rank that diverged, if any."""

from __future__ import annotations

from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.digests import CHUNK_BYTES, TensorHasher, digest_chunk, tensor_root
from frogzmq.fabric.core.collectives.receipts import compare, describe, digest_parts, receipt_digest
from frogzmq.fabric.wire.messages.collectives import OpDigests


def digest_of(text: str) -> str:
    return digest_chunk(text.encode()).hex()


def replace(report: OpDigests, **changes: object) -> OpDigests:
    return report.model_copy(update=changes)


OP = digest_of("op")
SUM = digest_of("sum")
PARTS = dict(enumerate(map(digest_of, "abc")))
PLACEMENT = (((0, 1), (2,), (3,)), 3)
AGREEING = {
    host: OpDigests(descriptor=OP, contributed=[(host, root)], all_parts=digest_parts(PARTS), result=SUM)
    for host, root in PARTS.items()
}
NAMES = ["machine ada (ranks 0, 1)", "machine bob (rank 2)", "machine cyd (rank 3)"]


def test_no_divergence_if_all_machines_agree() -> None:
    assert compare(*PLACEMENT, AGREEING) is None
    assert (
        compare(*PLACEMENT, {host: replace(digests, all_parts="") for host, digests in AGREEING.items()})
        is None
    )


def test_divergent_result_is_attributed_to_its_machine_and_ranks() -> None:
    divergence = compare(*PLACEMENT, {**AGREEING, 1: replace(AGREEING[1], result=digest_of("bad"))})
    assert divergence is not None
    assert (divergence.aspect, divergence.hosts, divergence.ranks, divergence.certain) == (
        "result",
        (1,),
        (2,),
        True,
    )
    assert describe(divergence, NAMES) == "machine bob (rank 2) has an incorrect result"


def test_rank_that_received_different_bytes_is_reported_without_its_machine() -> None:
    divergence = compare(
        *PLACEMENT, {**AGREEING, 0: replace(AGREEING[0], deviating_ranks=[(1, digest_of("bad"))])}
    )
    assert divergence is not None
    assert (divergence.aspect, divergence.hosts, divergence.ranks) == ("rank", (), (1,))
    assert describe(divergence, NAMES) == "the bytes received by rank 1 differ from the result on its machine"


def test_both_machines_are_reported_if_there_is_no_majority() -> None:
    placement = (((0,), (1,)), 2)
    reports = {0: OpDigests(descriptor=OP, result=SUM), 1: OpDigests(descriptor=OP, result=digest_of("bad"))}
    divergence = compare(*placement, reports)
    assert divergence is not None
    assert (divergence.ranks, divergence.certain) == ((0, 1), False)
    assert "no majority" in describe(divergence, NAMES)
    source = compare(*placement, reports, source=1)
    assert source is not None
    assert (source.hosts, source.certain) == ((0,), True)


def test_machine_is_reported_if_all_of_its_ranks_disagree_with_it() -> None:
    """This happens if the machine's copy of the result changes after the ranks have read it."""
    placement = (((0, 1, 2),), 3)
    deviating = [(rank, SUM) for rank in range(3)]
    divergence = compare(
        *placement, {0: OpDigests(descriptor=OP, result=digest_of("bad"), deviating_ranks=deviating)}
    )
    assert divergence is not None
    assert (divergence.aspect, divergence.hosts) == ("result", (0,))


def test_receipt_digest_is_stable_and_depends_on_every_input() -> None:
    """Machines compare receipts with each other, so changing this digest requires a new protocol version."""
    op, total, unrelated, *parts = (
        digest_chunk(text) for text in (b"op", b"sum", b"other", b"a", b"b", b"c")
    )
    digest = receipt_digest(7, op, parts, total)
    assert digest.hex() == "223196fd42add2e60756fe55de965c395315fc0cf4706f7883ddf3ddb11e1fbe"
    others = [
        (8, op, parts, total),
        (7, unrelated, parts, total),
        (7, op, parts[:2], total),
        (7, op, parts, op),
        (7, op, [parts[0], op, parts[2]], total),
    ]
    assert len({digest, *(receipt_digest(*other) for other in others)}) == 6


def test_machine_that_reduced_the_wrong_contributions_is_reported() -> None:
    wrong = replace(AGREEING[2], all_parts=digest_parts(PARTS | {0: digest_of("A")}), result=digest_of("bad"))
    divergence = compare(*PLACEMENT, {**AGREEING, 2: wrong})
    assert divergence is not None
    assert (divergence.aspect, divergence.hosts) == ("parts", (2,))


@given(st.integers(0, 2), st.sampled_from(["descriptor", "result"]))
def test_one_divergent_machine_among_three_is_always_identified(host: int, field: str) -> None:
    divergence = compare(
        *PLACEMENT, {**AGREEING, host: replace(AGREEING[host], **{field: digest_of("other")})}
    )
    assert divergence is not None
    assert divergence.aspect == field
    assert divergence.hosts == (host,)


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES])
def test_incremental_hash_equals_the_tensor_root_however_the_data_is_split(size: int) -> None:
    data = np.random.default_rng(size).integers(0, 256, size, np.uint8)
    boundaries = sorted({0, size, size // 3, min(size, CHUNK_BYTES), size - size // 7})
    hasher = TensorHasher()
    for start, stop in pairwise(boundaries):
        hasher.feed(data[start:stop])
    assert hasher.root() == tensor_root(data)
