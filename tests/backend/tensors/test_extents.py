"""Unusual sizes and layouts: stacked outputs, uneven placements of ranks, and large Python objects."""

from __future__ import annotations

import resource
import time

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.torch]


# -------------------------------------------------------------------- stacked and concatenated outputs
def gather_into_layouts(rank: int, size: int) -> None:
    for shape in ((4,), (3, 5), (2, 3, 4), ()):
        inputs = [torch.arange(float(torch.Size(shape).numel())).view(shape) + 100 * r for r in range(size)]
        stacked = torch.empty(size, *shape)
        dist.all_gather_into_tensor(stacked, inputs[rank])
        assert torch.equal(stacked, torch.stack(inputs))
        flat = torch.empty(stacked.numel())
        dist.all_gather_into_tensor(flat, inputs[rank])
        assert torch.equal(flat, stacked.view(-1))
        if shape:
            concatenated = torch.empty(size * shape[0], *shape[1:])
            dist.all_gather_into_tensor(concatenated, inputs[rank])
            assert torch.equal(concatenated, torch.cat(inputs))
    strided = torch.zeros(4, 2 * size)[:, ::2]
    with pytest.raises(ValueError, match=r"must be contiguous.*\(4, 3\).*\(4,\)"):
        dist.all_gather_into_tensor(strided, torch.ones(4))
    too_small = torch.zeros(size, 3)
    with pytest.raises(
        ValueError, match=r"12 elements, but it has 9 \(output shape \(3, 3\), input shape \(4,\)"
    ):
        dist.all_gather_into_tensor(too_small, torch.ones(4))
    assert not strided.any()
    assert not too_small.any()
    dist.barrier()


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 1]], ids=str)
def test_stacked_and_concatenated_outputs(pool: Pool, placement: list[int]) -> None:
    pool.run(gather_into_layouts, placement)


# -------------------------------------------------------------------- 1, 2 and 3 ranks per machine
def everything(rank: int, size: int) -> None:
    """Run every collective on six ranks. ``tests/fabric/networks/test_lan.py`` also calls this function."""
    for count in (1, 1000, 100_003):
        inputs = [torch.arange(float(count)) + r for r in range(size)]
        total = torch.stack(inputs).sum(0)
        tensor = inputs[rank].clone()
        dist.all_reduce(tensor)
        assert torch.equal(tensor, total)
        for root in range(size):
            tensor = inputs[rank].clone()
            dist.broadcast(tensor, root)
            assert torch.equal(tensor, inputs[root])
        tensor = inputs[rank].clone()
        dist.reduce(tensor, 3)
        assert torch.equal(tensor, total if rank == 3 else inputs[rank])
        outs = [torch.empty(count) for _ in range(size)]
        dist.all_gather(outs, inputs[rank])
        assert all(map(torch.equal, outs, inputs))
        at_root = [torch.empty(count) for _ in range(size)] if rank == 1 else None
        dist.gather(inputs[rank], at_root, 1)
        assert at_root is None or all(map(torch.equal, at_root, inputs))
        dist.scatter(tensor, inputs if rank == 5 else None, 5)
        assert torch.equal(tensor, inputs[rank])
        dist.reduce_scatter(tensor, [inputs[rank] + d for d in range(size)])
        assert torch.equal(tensor, total + size * rank)
        dist.all_to_all(outs, [inputs[rank] + 10 * d for d in range(size)])
        assert all(torch.equal(out, inputs[s] + 10 * rank) for s, out in enumerate(outs))
        next_rank = (rank + 1) % size
        previous_rank = (rank - 1) % size
        sent = dist.isend(inputs[rank], next_rank)
        dist.recv(tensor, previous_rank)
        sent.wait()
        assert torch.equal(tensor, inputs[previous_rank])
    dist.barrier()


@pytest.mark.parametrize("placement", [[0, 1, 1, 2, 2, 2], [2, 1, 2, 0, 1, 2]], ids=str)
def test_collectives_with_one_two_and_three_ranks_per_machine(pool: Pool, placement: list[int]) -> None:
    pool.run(everything, placement)


# -------------------------------------------------------------------- large objects
def broadcast_large_object(rank: int, size: int, count: int) -> tuple[float, float, int]:
    """Broadcast a large object.

    Returns the seconds that it took, the seconds for a tensor of the same size, and the growth of peak
    memory.
    """
    content = {f"layer{n}": torch.full((count // 40,), float(n)) for n in range(10)}
    raw = torch.empty(count, dtype=torch.uint8)
    dist.broadcast(raw, 0)
    begin = time.monotonic()
    dist.broadcast(raw, 0)
    tensor_s = time.monotonic() - begin
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    object_list: list[object] = [content if rank == 0 else None]
    dist.barrier()
    begin = time.monotonic()
    dist.broadcast_object_list(object_list, 0)
    seconds = time.monotonic() - begin
    got = object_list[0]
    assert isinstance(got, dict)
    assert all(torch.equal(got[name], tensor) for name, tensor in content.items())
    extra_bytes = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024
    assert extra_bytes < 6 * count, extra_bytes  # torch's pickling and unpickling make several copies.
    sizes = [1, 1000, count][:size]
    gathered: list[object] | None = [None] * size if rank == 0 else None
    dist.gather_object(b"x" * sizes[rank], gathered, 0)
    assert gathered is None or [len(item) for item in gathered] == sizes  # type: ignore[arg-type]
    return seconds, tensor_s, extra_bytes


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 2]], ids=str)
def test_large_objects(pool: Pool, placement: list[int]) -> None:
    pool.run(broadcast_large_object, placement, 20_000_000)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.exhaustive
def test_500_mb_object_uses_about_as_much_memory_as_with_gloo() -> None:
    peak_bytes = {}
    for backend in ("gloo", "frogzmq"):
        pool = Pool()  # Peak memory covers a process's lifetime, so the processes must be new.
        try:
            results = pool.run(
                broadcast_large_object, [0, 0, 0], 500_000_000, backend=backend, deadline_s=300.0
            )
        finally:
            pool.close()
        peak_bytes[backend] = max(extra for _, _, extra in results)
        seconds, tensor_s = max(results)[:2]
        print(
            f"{backend}: {seconds:.2f} s, as a tensor {tensor_s:.2f} s, "
            f"{peak_bytes[backend] / 1e9:.2f} GB extra"
        )
    assert peak_bytes["frogzmq"] <= peak_bytes["gloo"] + 0.7e9
