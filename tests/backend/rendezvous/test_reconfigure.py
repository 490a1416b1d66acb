"""Changing a group's members in place: ``reconfigure``, ``frogzmq://JOB?size=2:8``, ``num_nodes_waiting``."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.peers.processes import Fleet
from support.ranks.pool import Pool
from support.running.waiting import wait_until

from frogzmq import errors
from frogzmq.backend.rendezvous.init_method import num_nodes_waiting
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.config import store_variable
from frogzmq.fabric.wire.messages.jobs import JobJoin

pytestmark = [pytest.mark.integration, pytest.mark.torch]

TIMEOUT = timedelta(seconds=40)
HAS_RECONFIGURE = hasattr(dist, "_reconfigure")


def side_store(directory: Path) -> Any:
    """Return a store through which the test's processes communicate outside any group."""
    store = dist.FileStore(os.fspath(directory / "board"))
    store.set_timeout(TIMEOUT)
    return store


def exchange_handles(directory: Path, uuid: int, me: int, members: list[int], group: Any = None) -> list[str]:
    store = side_store(directory)
    store.set(f"{uuid}/{me}", (group or dist.group.WORLD).get_reconfigure_handle())
    return [store.get(f"{uuid}/{member}").decode() for member in members]


def reconfigure(uuid: int, handles: Any, group: Any = None, timeout: timedelta | None = None) -> None:
    if HAS_RECONFIGURE:
        work = dist._reconfigure(uuid, handles, group, timeout)
    else:
        work = (group or dist.group.WORLD).reconfigure(uuid=uuid, handles=handles, timeout=timeout)
    assert work.wait()
    assert work.get_future().wait() == []


def check_group(me: int, members: list[int], group: Any = None) -> None:
    assert (dist.get_rank(group), dist.get_world_size(group)) == (members.index(me), len(members))
    tensors = [torch.zeros(1) for _ in members]
    dist.all_gather(tensors, torch.tensor([float(me)]), group)
    assert torch.cat(tensors).tolist() == members
    last = torch.tensor([me])
    dist.broadcast(last, dist.get_process_group_ranks(group)[-1], group)
    assert last.item() == members[-1]
    dist.monitored_barrier(group, TIMEOUT)


def reconfigure_to(directory: Path, uuid: int, me: int, members: list[int], group: Any = None) -> None:
    reconfigure(uuid, exchange_handles(directory, uuid, me, members, group), group)
    check_group(me, members, group)


def init_single_rank() -> None:
    dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1, timeout=TIMEOUT)


def check_cpp_users(me: int, members: list[int]) -> None:
    """Check DDP's reducer and functional collectives, which read the group's rank and size in C++."""
    world: Any = dist.group.WORLD
    assert (dist.ProcessGroup.rank(world), dist.ProcessGroup.size(world)) == (members.index(me), len(members))
    net = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(net.weight, me)
    ddp = torch.nn.parallel.DistributedDataParallel(net)
    assert net.weight.item() == members[0]
    for _ in range(2):  # the second step rebuilds the buckets
        net.zero_grad()
        ddp(torch.tensor([6.0 * me])).backward()
        assert net.weight.grad.item() == pytest.approx(6 * sum(members) / len(members))
    ops = torch.ops._c10d_functional
    gathered = ops.all_gather_into_tensor(torch.tensor([me]), len(members), world.group_name)
    assert ops.wait_tensor(gathered).tolist() == members


def grows_and_shrinks(me: int, size: int, directory: Path) -> None:
    init_single_rank()
    if me < 2:
        reconfigure_to(directory, 1, me, [0, 1])
        pair = dist.new_group()
    reconfigure_to(directory, 2, me, [2, 1, 0])
    check_cpp_users(me, [2, 1, 0])
    # The ranks share no store, and have created different numbers of groups.
    check_group(me, [2, 1, 0], dist.new_group())
    if me < 2:
        assert dist.get_process_group_ranks(pair) == [2, 1]
        check_group(me, [0, 1], pair)
        reconfigure_to(directory, 1, me + 10, [11, 10], pair)
        assert dist.get_process_group_ranks(pair) == [1, 2]
        reconfigure(3, set(exchange_handles(directory, 3, me, [0, 1])))
        check_group(me, [1, 0])
        check_cpp_users(me, [1, 0])


@pytest.mark.end_to_end
def test_a_group_grows_and_shrinks(pool: Pool, tmp_path: Path) -> None:
    pool.run(grows_and_shrinks, [0, 0, 1], tmp_path, init=False, deadline_s=110)


def survives(me: int, size: int, directory: Path) -> None:
    check_group(me, [0, 1, 2])
    if me == 0:
        side_store(directory).wait(["ready 1", "ready 2"])
        os.kill(os.getpid(), signal.SIGKILL)
    side_store(directory).set(f"ready {me}", "1")
    with pytest.raises(errors.RankLost):
        dist.all_reduce(torch.ones(1))
    if me == 1:
        dist.group.WORLD.abort()
    reconfigure_to(directory, 1, me, [1, 2])
    assert dist.group.WORLD.get_error().name == "SUCCESS"
    side_store(directory).add("survivors", 1)


def test_survivors_continue_after_a_member_is_killed(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="rank 0 of 3: the process died") as raised:
        pool.run(survives, [0, 0, 1], tmp_path)
    assert side_store(tmp_path).add("survivors", 0) == 2, raised.value


def loses_its_peer(me: int, size: int, directory: Path, machine: Path, pid: int) -> None:
    if me == 0:
        os.environ["FROGZMQ_RUNTIME_DIR"] = os.fspath(machine)
    init_single_rank()
    reconfigure_to(directory, 1, me, [0, 1])
    stale = exchange_handles(directory, 2, me, [0, 1])
    if me == 0:
        os.kill(pid, signal.SIGKILL)
    with pytest.raises(errors.FrogError):
        dist.all_reduce(torch.ones(1))
    if me == 0:
        with pytest.raises(errors.ConfigError, match="peer on this machine has restarted"):
            reconfigure(2, stale)
    reconfigure_to(directory, 3, me, [1, 0])


def test_group_continues_after_a_peer_is_killed(pool: Pool, fleet: Fleet, tmp_path: Path) -> None:
    peer = fleet.start(name="doomed")
    pool.run(loses_its_peer, [0, 1], tmp_path, peer.runtime_dir, peer.pid, init=False)
    wait_until(lambda: not peer.shared_memory.exists())  # The replacement peer exits after its last rank.


def invalid_calls(me: int, size: int, directory: Path) -> None:
    handles = exchange_handles(directory, 1, me, [0, 1])
    own_handle = handles[me]
    other_handle = handles[1 - me]
    for invalid, text in [
        ([], "got 0 handles"),
        ([own_handle, "gloo:1:-1:1:"], "Handle 1 .* was not returned by get_reconfigure_handle"),
        ([own_handle, other_handle[:-9]], "Handle 1 is truncated"),
        ([own_handle, own_handle], "must be unique"),
        ([other_handle], "This process's handle .* is not among"),
        ([own_handle, "frogzmq:9999:{}"], "protocol.* 9999"),
    ]:
        with pytest.raises(dist.DistBackendError, match=text):
            reconfigure(1, invalid)
    check_group(me, [0, 1])  # The rejected calls left the group intact.
    with pytest.raises(errors.Mismatch):
        reconfigure(1, [own_handle, other_handle])
    with pytest.raises(errors.ConfigError, match="already used"):
        reconfigure(1, handles)
    if me == 0:
        with pytest.raises(errors.DeadlineExceeded, match=r"missing.*rank 1"):
            reconfigure(2, handles, timeout=timedelta(seconds=1))
    with pytest.raises(errors.GroupBroken, match="reconfigure"):
        dist.barrier()
    reconfigure_to(directory, 3, me, [1, 0])
    world: Any = dist.group.WORLD
    dist.destroy_process_group()
    with pytest.raises(errors.GroupBroken, match="destroyed"):
        world.get_reconfigure_handle()


def test_invalid_calls_are_explained_and_a_retry_succeeds(pool: Pool, tmp_path: Path) -> None:
    pool.run(invalid_calls, [0, 1], tmp_path)


def init_reconfigurable(me: int, size: int, directory: Path, backend: str) -> None:
    dist.init_process_group(
        backend, store=side_store(directory), rank=me, world_size=5, enable_reconfigure=True
    )
    assert dist._supports_reconfigure()
    assert (dist.get_rank(), dist.get_world_size()) == (me, 5)
    with pytest.raises(RuntimeError, match="reconfigure"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(RuntimeError, match="reconfigure"):
        dist.send(torch.ones(1), 1 - me)
    assert dist._reconfigure(1, exchange_handles(directory, 1, me, [1, 0])).is_completed()
    total = torch.ones(1)
    dist.all_reduce(total)
    assert (dist.get_rank(), dist.get_world_size(), total.item()) == (1 - me, 2, 2)


@pytest.mark.skipif(not HAS_RECONFIGURE, reason="this torch has no enable_reconfigure")
@pytest.mark.parametrize("backend", ["frogzmq", "gloo"])
def test_enable_reconfigure_initializes_without_waiting(pool: Pool, tmp_path: Path, backend: str) -> None:
    pool.run(init_reconfigurable, [0, 1], tmp_path, backend, init=False)


# ---------------------------------------------------------------------------- rounds of a job


def next_round() -> int:
    if dist.is_initialized():
        dist.destroy_process_group()
    dist.init_process_group("frogzmq", init_method="frogzmq://rounds?size=2:3", timeout=TIMEOUT)
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total.item() == dist.get_world_size()
    return dist.get_world_size()


def rounds(me: int, size: int, directory: Path) -> list[int]:
    assert num_nodes_waiting() == 0  # The pool's default group is not part of a job.
    sizes = []
    if me < 2:
        sizes.append(next_round())
        assert num_nodes_waiting() == 0
        side_store(directory).set(f"started {me}", "1")
        wait_until(lambda: num_nodes_waiting() == 1)
        dist.barrier()
    else:
        side_store(directory).wait(["started 0", "started 1"])
    sizes.append(next_round())
    if me > 0:
        with pytest.raises(errors.GroupBroken):
            dist.barrier()
        sizes.append(next_round())
    return sizes


def test_each_round_includes_the_survivors_and_the_waiting_processes(
    paired_pool: Pool, tmp_path: Path
) -> None:
    assert paired_pool.run(rounds, [0, 1, 1], tmp_path) == [[2, 3], [2, 3, 2], [3, 2]]


def under_a_launcher(me: int, size: int) -> None:
    join = JobJoin(
        job="launched", num_ranks=1, node_rank=-1, min_size=1, max_size=2, last_call_s=0.0, timeout_s=40.0
    )
    first = Client()
    second = Client()
    store = store_variable(first.jobs.join(join).round, 1, "127.0.0.1", 1)
    env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "RANK": "0", "WORLD_SIZE": "1"}
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as threads:
        for name, value in (env | {"FROGZMQ_STORE": store}).items():
            patch.setenv(name, value)
        dist.init_process_group("frogzmq")
        assert num_nodes_waiting() == 0
        threads.submit(second.jobs.join, join)
        wait_until(lambda: num_nodes_waiting() == 1)
        first.close()
    second.close()


def test_ranks_under_a_launcher_see_waiting_nodes(pool: Pool) -> None:
    pool.run(under_a_launcher, [0], init=False)


def invalid_ranges(me: int, size: int) -> None:
    for query, text in [
        ("size=3:2", "size"),
        ("size=0:2", "size"),
        ("size=1:x", "size"),
        ("size=1:99999999", "size"),
        ("size=1:2&rank=0", "Do not specify a rank"),
        ("size=1:2&world_size=2", "Do not specify world_size"),
        ("size=1:2&last_call=soon", "must be a number of seconds"),
        ("size=1:2&last_call=inf", "must be a number of seconds"),
    ]:
        with pytest.raises(errors.ConfigError, match=f": .*{text}"):
            dist.init_process_group("frogzmq", init_method=f"frogzmq://bad?{query}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FROGZMQ_NNODES", "1:8")
        patch.delenv("RANK", raising=False)
        with pytest.raises(errors.ConfigError, match=r"--nnodes 1:8.*frogzmq\.Team.*a single number"):
            dist.init_process_group("frogzmq")


def test_invalid_use_of_a_size_range_is_rejected(pool: Pool) -> None:
    pool.run(invalid_ranges, [0], init=False)
