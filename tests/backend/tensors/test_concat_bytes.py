"""``concat_bytes`` returns a zero-copy view of adjacent tensors and copies all others."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

from frogzmq.backend.buffers import buffers_for, concat_bytes

pytestmark = pytest.mark.torch


def address(data: object) -> int:
    return int(data.__array_interface__["data"][0])  # type: ignore[attr-defined]


def bytes_of(tensors: list[torch.Tensor]) -> bytes:
    return b"".join(bytes(t.contiguous().view(torch.uint8).flatten().tolist()) for t in tensors)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int64])
@pytest.mark.parametrize("counts", [[2, 2, 2], [1, 0, 5], [6]])
def test_adjacent_views_are_not_copied(dtype: torch.dtype, counts: list[int]) -> None:
    base = torch.arange(8).to(dtype)
    views = list(torch.split(base[1:7], counts))
    data = concat_bytes(views, [torch.empty(2, dtype=dtype)])
    assert address(data) == views[0].data_ptr()
    assert data.tobytes() == bytes_of(views)


def test_view_keeps_tensors_that_require_grad_alive() -> None:
    views = list(torch.arange(6.0, requires_grad=True).reshape(3, 2).unbind())
    expected = bytes_of([view.detach() for view in views])
    data = concat_bytes(views, [torch.empty(2)])
    del views
    assert data.tobytes() == expected


@pytest.mark.parametrize(
    "select_views",
    [
        lambda x: [x[2:4], x[0:2], x[4:6]],  # out of order
        lambda x: [x[0:2], x[3:5], x[6:8]],  # with gaps
        lambda x: [x[0:2], x[0:2], x[2:4]],  # with a duplicate
        lambda x: [x[0:4:2], x[4:8:2]],  # not contiguous
        lambda x: [x[0:2], x[2:4].clone()],  # in different storages
        lambda x: [x[:0], x[0:2], x[2:4]],
        lambda x: [x[0:4].to(torch.complex64).conj()[:2], x[0:2].to(torch.complex64)],
    ],
)
def test_nonadjacent_tensors_are_copied(select_views: object) -> None:
    base = torch.arange(8.0)
    tensors = select_views(base)  # type: ignore[operator]
    data, _, staging = buffers_for(tensors, [torch.empty(2)])
    assert staging is None or staging.read_unless_deferred(waits=False)
    assert data.tobytes() == bytes_of([t.resolve_conj() for t in tensors])
    assert address(data) not in {t.data_ptr() for t in tensors}


def test_inputs_that_overlap_the_output_are_copied() -> None:
    base = torch.arange(6.0)
    views = list(base.chunk(3))
    expected = bytes_of(views)
    data = concat_bytes(views, [views[2]])
    views[2].zero_()
    assert data.tobytes() == expected
    assert address(concat_bytes(list(base.split([3, 3, 0])), [base[4:]])) != base.data_ptr()
    # The overlap is also detected if a different storage refers to the same memory.
    other = torch.from_numpy(base.numpy()[1:])
    assert address(concat_bytes(views, [other])) != base.data_ptr()


def in_place(rank: int, size: int) -> None:
    """Use outputs that overlap the input. Requesting a future lets another thread write the output early."""
    n = 400_000
    inputs = [torch.arange(size * n) + 10_000_000 * r for r in range(size)]
    want = torch.cat([inputs[s].chunk(size)[rank] for s in range(size)])
    for splits in (None, [n] * size):
        tensor = inputs[rank].clone()
        work = dist.all_to_all_single(tensor, tensor, splits, splits, async_op=True)
        work.get_future()
        work.wait()
        assert torch.equal(tensor, want)
    tensor = inputs[rank].clone()
    slot = (rank + 1) % size  # Not the offset of this rank's own slice.
    out = tensor[slot * n : (slot + 1) * n]
    work = dist.reduce_scatter_tensor(out, tensor, async_op=True)
    work.get_future()
    work.wait()
    assert torch.equal(out, sum(w[rank * n : (rank + 1) * n] for w in inputs))
    for input_slot in (rank, slot):  # The input is in this rank's slot of the output, then in another rank's.
        gathered = torch.zeros(size * n, dtype=torch.int64)
        part = gathered[input_slot * n : (input_slot + 1) * n]
        part.copy_(inputs[rank][:n])
        work = dist.all_gather_into_tensor(gathered, part, async_op=True)
        work.get_future()
        work.wait()
        assert torch.equal(gathered, torch.cat([w[:n] for w in inputs]))


@pytest.mark.integration
@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 1]], ids=str)
def test_collectives_are_correct_if_the_output_overlaps_the_input(pool: Pool, placement: list[int]):
    pool.run(in_place, placement)
