"""Subgroups: membership, creation order, global and group ranks, and device meshes."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

pytestmark = [pytest.mark.integration, pytest.mark.torch]
PLACEMENTS = [[0, 0, 0, 0], [0, 1, 0, 1]]


# -------------------------------------------------------------------- creating groups
def use_overlapping_groups(rank: int, size: int) -> None:
    """Use ten overlapping groups concurrently. The pairs are created with local synchronization.

    torch hashes a rank's number of groups into the name of such a group, so all ranks have equally many here.
    """
    rank_lists = [
        [0, 1],
        [2, 3],
        [0, 2],
        [1, 3],
        [0, 3],
        [1, 2],
        [0, 1, 2],
        [1, 2, 3],
        [0, 1, 3],
        [0, 1, 2, 3],
    ]
    groups = [dist.new_group(ranks, use_local_synchronization=n < 6) for n, ranks in enumerate(rank_lists)]
    works = []
    tensors = []
    for step in range(5):
        for n, (ranks, group) in enumerate(zip(rank_lists, groups, strict=True)):
            if rank not in ranks:
                assert group in (None, dist.GroupMember.NON_GROUP_MEMBER)
                continue
            tensor = torch.full((1000,), float(10 * n + rank + step))
            works.append(dist.all_reduce(tensor, group=group, async_op=True))
            tensors.append((tensor, sum(10 * n + r + step for r in ranks)))
    for work in reversed(works):
        work.wait()
    for tensor, want in tensors:
        assert (tensor == want).all()


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
def test_ten_overlapping_groups_run_concurrently(pool: Pool, placement: list[int]) -> None:
    pool.run(use_overlapping_groups, placement)


def create_groups_in_different_orders(rank: int, size: int, rank_lists: list[list[int]]) -> str:
    """Rank 3 creates the two groups in reverse order. The timeout is an hour, so it cannot end the wait."""
    text = ""
    long_timeout = timedelta(hours=1)
    try:
        groups = [
            dist.new_group(ranks, timeout=long_timeout)
            for ranks in (rank_lists[::-1] if rank == 3 else rank_lists)
        ]
        own_group = next(group for group in groups if group != dist.GroupMember.NON_GROUP_MEMBER)
        dist.all_reduce(torch.ones(2), group=own_group)
    except dist.DistBackendError as error:
        text = str(error)
    return text


def test_creating_groups_in_different_orders_raises_an_error_that_names_both(pool: Pool) -> None:
    texts = pool.run(create_groups_in_different_orders, [0, 1, 0, 1], [[0, 1], [2, 3]])
    assert texts[:2] == ["", ""]
    for rank, other, text in ((2, 3, texts[2]), (3, 2, texts[3])):
        assert f"different orders. Rank {rank} is waiting in group" in text
        assert f"for rank {other}, which is waiting in group" in text
        assert "of ranks [2, 3] for rank " in text


# -------------------------------------------------------------------- global and group ranks
def check_rooted_calls(rank: int, size: int) -> None:
    for ranks in ([1, 3], [3, 1]):
        group = dist.new_group(ranks)  # torch sorts the ranks, so group rank 0 is global rank 1.
        if rank not in ranks:
            continue
        members = dist.get_process_group_ranks(group)
        assert members == [1, 3]
        for root, group_root in ((members[1], 1), (members[0], 0)):
            for numbering in ({"global": root}, {"local": group_root}):
                every_rooted_call(rank, group, members, root, numbering)


def every_rooted_call(rank: int, group, members: list[int], root: int, numbering: dict[str, int]) -> None:
    scope = "global" if "global" in numbering else "local"

    def rank_kwarg(name: str, chosen: int = root) -> dict[str, int]:
        if scope == "global":
            return {name: chosen}
        return {f"group_{name}": members.index(chosen)}

    other = next(r for r in members if r != root)
    tensor = torch.tensor([float(rank)])
    dist.broadcast(tensor, group=group, **rank_kwarg("src"))
    assert tensor.item() == root
    tensor = torch.tensor([float(rank)])
    dist.reduce(tensor, group=group, **rank_kwarg("dst"))
    assert tensor.item() == (sum(members) if rank == root else rank)
    outs = [torch.zeros(1) for _ in members] if rank == root else None
    dist.gather(torch.tensor([float(rank)]), outs, group=group, **rank_kwarg("dst"))
    assert outs is None or [int(t) for t in outs] == members
    dist.scatter(
        tensor,
        [torch.tensor([10.0 * r]) for r in members] if rank == root else None,
        group=group,
        **rank_kwarg("src"),
    )
    assert tensor.item() == 10 * rank
    objects: list[object] = [rank, "of", rank]
    dist.broadcast_object_list(objects, group=group, **rank_kwarg("src"))
    assert objects == [root, "of", root]
    got: list[object] | None = [None] * len(members) if rank == root else None
    dist.gather_object(f"from {rank}", got, group=group, **rank_kwarg("dst"))
    assert got is None or got == [f"from {r}" for r in members]
    received: list[object] = [None]
    dist.scatter_object_list(
        received, [f"to {r}" for r in members] if rank == root else None, group=group, **rank_kwarg("src")
    )
    assert received == [f"to {rank}"]
    if rank == root:
        dist.send(torch.tensor([7.0]), group=group, **rank_kwarg("dst", other))
        dist.send_object_list(["seven"], group=group, **rank_kwarg("dst", other))
        assert dist.recv(tensor, group=group) == other  # recv from any source returns a global rank.
    else:
        assert dist.recv(tensor, group=group, **rank_kwarg("src")) == root
        assert tensor.item() == 7
        dist.recv_object_list(received, group=group, **rank_kwarg("src"))
        assert received == ["seven"]
        dist.send(tensor, group=group, **rank_kwarg("dst"))
    dist.barrier(group=group)


def check_root_outside_group(rank: int, size: int) -> None:
    group = dist.new_group([1, 3])
    if rank in (1, 3):
        with pytest.raises(ValueError, match="not part of group"):
            dist.broadcast(torch.zeros(1), src=0, group=group)
        with pytest.raises(RuntimeError, match="invalid root rank 2"):
            dist.broadcast(torch.zeros(1), group_src=2, group=group)
        dist.barrier(group=group)


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
@pytest.mark.parametrize("check", [check_rooted_calls, check_root_outside_group])
def test_rooted_calls_with_global_and_group_ranks(pool: Pool, check, placement: list[int]) -> None:
    pool.run(check, placement)


# -------------------------------------------------------------------- meshes, subgroups and destruction
def check_device_mesh(rank: int, size: int) -> None:
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    for name, want in (("inner", [0, 1] if rank < 2 else [2, 3]), ("outer", [rank % 2, rank % 2 + 2])):
        group = mesh.get_group(name)
        assert dist.get_process_group_ranks(group) == want
        assert dist.get_backend(group) == "frogzmq"
        tensor = torch.tensor([2.0**rank])
        dist.all_reduce(tensor, group=group)
        assert tensor.item() == sum(2.0**r for r in want)
    flat = mesh["outer", "inner"]._flatten("both")
    tensor = torch.ones(1)
    dist.all_reduce(tensor, group=flat.get_group())
    assert tensor.item() == 4


def check_new_subgroups(rank: int, size: int) -> None:
    own_group, all_groups = dist.new_subgroups(2)
    assert len(all_groups) == 2
    tensor = torch.tensor([float(rank)])
    dist.all_reduce(tensor, group=own_group)
    assert tensor.item() == (1 if rank < 2 else 5)
    own_group, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    dist.all_reduce(tensor, group=own_group)
    assert tensor.item() == 6


def check_destroy_in_any_order(rank: int, size: int) -> None:
    groups = [dist.new_group(timeout=timedelta(seconds=20 + n)) for n in range(4)]
    tensor = torch.ones(100_000)
    works = [dist.all_reduce(tensor.clone(), group=group, async_op=True) for group in groups]
    for work in works:
        work.wait()
    order = [2, 0, 3, 1] if rank % 2 else [1, 3, 0, 2]
    for index in order:
        dist.destroy_process_group(groups[index])
    dist.all_reduce(tensor)
    assert tensor[0] == size
    last = dist.new_group()
    dist.all_reduce(tensor, group=last)
    last.abort()
    last.abort()
    last.shutdown()
    with pytest.raises(RuntimeError):
        dist.all_reduce(tensor, group=last)
    dist.barrier()


@pytest.mark.parametrize("check", [check_device_mesh, check_new_subgroups, check_destroy_in_any_order])
def test_subgroups_can_be_created_used_and_destroyed(pool: Pool, check) -> None:
    pool.run(check, [0, 1, 1, 0])
