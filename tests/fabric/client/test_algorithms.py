"""The chunked intranode algorithms give every rank the correct result, for inputs of any size."""

from __future__ import annotations

from itertools import accumulate

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.ranks.plans import descriptors
from support.ranks.reference import results

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp
from frogzmq.fabric.client import intranode
from frogzmq.fabric.client.intranode import make_algorithm, shard_kernel
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.model import Machine

CHUNK = 256


@pytest.fixture(autouse=True, scope="module")
def small_chunks() -> object:
    """Shrink the chunk size, so that small inputs span several chunks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(intranode, "CHUNK_BYTES", CHUNK)
        yield


def run(descriptor: Descriptor, inputs: list[np.ndarray], split_output: bool) -> list[bytes | None]:
    """Run the operation and return each rank's result.

    With ``split_output``, each result is written to one array per source rank instead of a single array.
    """
    world = len(inputs)
    host = Machine(PeerId(""), tuple(range(world)))
    plan = make_plan(descriptor, (host,), Mode.AUTO, Order.MACHINE, chunk_bytes=1 << 18, small_bytes=1 << 16)
    algorithms = [make_algorithm(descriptor, rank, world, shard_kernel(plan)) for rank in range(world)]
    output_sizes = [descriptor.output_bytes(rank, world) for rank in range(world)]
    sinks = [[np.zeros(size, np.uint8)] if size >= 0 else [] for size in output_sizes]
    if split_output:
        total = descriptor.nbytes * (1 if descriptor.splits else world)
        boundaries = list(accumulate(descriptor.input_bytes(rank, world) for rank in range(world)))[:-1]
        sinks = [
            np.split(np.zeros(total, np.uint8), boundaries) if size >= 0 else [] for size in output_sizes
        ]
    outputs = [algorithm.output_views(sink) for algorithm, sink in zip(algorithms, sinks, strict=True)]
    assert len({algorithm.steps for algorithm in algorithms}) == 1
    buffers = np.zeros((2, world, CHUNK), np.uint8)
    for step in range(-1, algorithms[0].steps):
        for algorithm, src, buffer in zip(algorithms, inputs, buffers[(step + 1) % 2], strict=True):
            algorithm.write_chunk(src, step + 1, buffer)
        if step >= 0:
            chunks = list(buffers[step % 2])
            for algorithm, src in zip(algorithms, inputs, strict=True):
                algorithm.reduce(src, step, chunks)
            for algorithm, src, output in zip(algorithms, inputs, outputs, strict=True):
                algorithm.read_chunk(src, step, chunks, output)
    return [b"".join(part.tobytes() for part in sink) if sink else None for sink in sinks]


@given(st.data())
def test_every_rank_gets_its_result(data: st.DataObject) -> None:
    world = data.draw(st.integers(2, 5))
    kinds = [kind for kind in OpKind if kind != OpKind.BARRIER]
    descriptor = data.draw(descriptors(data.draw(st.sampled_from(kinds)), world))
    inputs = [
        np.random.default_rng(rank)
        .integers(0, 99, descriptor.input_bytes(rank, world) // 4)
        .astype(np.float32)
        for rank in range(world)
    ]
    split_output = descriptor.kind in (OpKind.ALL_GATHER, OpKind.GATHER) and data.draw(st.booleans())
    actual = run(descriptor, [array.view(np.uint8) for array in inputs], split_output)
    assert actual == results(descriptor, inputs, [range(world)])


def test_output_buffers_of_the_wrong_size_are_rejected() -> None:
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (5,))
    algorithm = make_algorithm(descriptor, 0, 2, lambda out, inputs: None)
    assert algorithm.output_views([np.zeros(9, np.uint8)]) is None
    assert algorithm.output_views([np.zeros(4, np.uint8), np.zeros(6, np.uint8)]) is None
    assert algorithm.output_views([np.zeros(10, np.uint8)]) is not None


def test_only_ranks_that_receive_a_result_accept_an_output_buffer() -> None:
    for kind, receiver in ((OpKind.REDUCE, 1), (OpKind.GATHER, 1), (OpKind.BROADCAST, 0)):
        for rank in (0, 1):
            algorithm = make_algorithm(
                Descriptor(kind, ReduceOp.NONE, "uint8", (9,), 1), rank, 2, lambda out, inputs: None
            )
            output = np.zeros(18 if kind == OpKind.GATHER else 9, np.uint8)
            assert (algorithm.output_views([output]) is not None) == (rank == receiver)
            assert (algorithm.output_views([]) is not None) == (rank != receiver)
