"""Other members in the same processes: ``reconfigure``, ``frogzmq://JOB?size=2:8`` and ``waiting``."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.fleet import Fleet
from support.pool import Pool

from frogzmq import errors
from frogzmq.backend.rendezvous.init_method import waiting
from frogzmq.client.client import Client
from frogzmq.config import store_variable
from frogzmq.wire.local import JobJoin

pytestmark = pytest.mark.torch

PATIENCE = timedelta(seconds=40)
HAS_RECONFIGURE = hasattr(dist, "_reconfigure")


def board(folder: Path) -> Any:
    """Where the processes of a test tell each other things, beside any group."""
    store = dist.FileStore(os.fspath(folder / "board"))
    store.set_timeout(PATIENCE)
    return store


def exchange(folder: Path, uuid: int, me: int, members: list[int], group: Any = None) -> list[str]:
    store = board(folder)
    store.set(f"{uuid}/{me}", (group or dist.group.WORLD).get_reconfigure_handle())
    return [store.get(f"{uuid}/{member}").decode() for member in members]


def reconfigure(uuid: int, handles: Any, group: Any = None, timeout: timedelta | None = None) -> None:
    if HAS_RECONFIGURE:
        work = dist._reconfigure(uuid, handles, group, timeout)
    else:
        work = (group or dist.group.WORLD).reconfigure(uuid=uuid, handles=handles, timeout=timeout)
    assert work.wait()
    assert work.get_future().wait() == []


def check(me: int, members: list[int], group: Any = None) -> None:
    assert (dist.get_rank(group), dist.get_world_size(group)) == (members.index(me), len(members))
    got = [torch.zeros(1) for _ in members]
    dist.all_gather(got, torch.tensor([float(me)]), group)
    assert torch.cat(got).tolist() == members
    last = torch.tensor([me])
    dist.broadcast(last, dist.get_process_group_ranks(group)[-1], group)
    assert last.item() == members[-1]
    dist.monitored_barrier(group, PATIENCE)


def become(folder: Path, uuid: int, me: int, members: list[int], group: Any = None) -> None:
    reconfigure(uuid, exchange(folder, uuid, me, members, group), group)
    check(me, members, group)


def alone() -> None:
    dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1, timeout=PATIENCE)


def through_cpp(me: int, members: list[int]) -> None:
    """DDP's reducer and functional collectives ask the group for its rank and size in C++."""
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


def grows_and_shrinks(me: int, size: int, folder: Path) -> None:
    alone()
    if me < 2:
        become(folder, 1, me, [0, 1])
        pair = dist.new_group()
    become(folder, 2, me, [2, 1, 0])
    through_cpp(me, [2, 1, 0])
    check(me, [2, 1, 0], dist.new_group())  # with no store in common, and unlike counts of groups
    if me < 2:
        assert dist.get_process_group_ranks(pair) == [2, 1]
        check(me, [0, 1], pair)
        become(folder, 1, me + 10, [11, 10], pair)
        assert dist.get_process_group_ranks(pair) == [1, 2]
        reconfigure(3, set(exchange(folder, 3, me, [0, 1])))
        check(me, [1, 0])
        through_cpp(me, [1, 0])


def test_a_group_grows_and_shrinks(pool: Pool, tmp_path: Path) -> None:
    pool.run(grows_and_shrinks, [0, 0, 1], tmp_path, init=False, deadline_s=110)


def survives(me: int, size: int, folder: Path) -> None:
    check(me, [0, 1, 2])
    if me == 0:
        board(folder).wait(["ready 1", "ready 2"])
        os.kill(os.getpid(), signal.SIGKILL)
    board(folder).set(f"ready {me}", "1")
    with pytest.raises(errors.RankLost):
        dist.all_reduce(torch.ones(1))
    if me == 1:
        dist.group.WORLD.abort()
    become(folder, 1, me, [1, 2])
    assert dist.group.WORLD.get_error().name == "SUCCESS"
    board(folder).add("survivors", 1)


def test_survivors_go_on_after_a_member_was_killed(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="rank 0 of 3: the process died") as told:
        pool.run(survives, [0, 0, 1], tmp_path)
    assert board(tmp_path).add("survivors", 0) == 2, told.value


def loses_its_peer(me: int, size: int, folder: Path, machine: Path, pid: int) -> None:
    if me == 0:
        os.environ["FROGZMQ_RUNTIME_DIR"] = os.fspath(machine)
    alone()
    become(folder, 1, me, [0, 1])
    stale = exchange(folder, 2, me, [0, 1])
    if me == 0:
        os.kill(pid, signal.SIGKILL)
    with pytest.raises(errors.FrogError):
        dist.all_reduce(torch.ones(1))
    if me == 0:
        with pytest.raises(errors.ConfigError, match="peer has restarted"):
            reconfigure(2, stale)
    become(folder, 3, me, [1, 0])


def test_a_group_goes_on_after_a_peer_was_killed(pool: Pool, fleet: Fleet, tmp_path: Path) -> None:
    peer = fleet.start(name="doomed")
    pool.run(loses_its_peer, [0, 1], tmp_path, peer.runtime_dir, peer.pid, init=False)
    until(lambda: not peer.shared_memory.exists())  # its successor ends with its last rank


def mistakes(me: int, size: int, folder: Path) -> None:
    handles = exchange(folder, 1, me, [0, 1])
    mine = handles[me]
    other = handles[1 - me]
    for given, text in [
        ([], "got 0 handles"),
        ([mine, "gloo:1:-1:1:"], "handle 1 is not what"),
        ([mine, other[:-9]], "cut short"),
        ([mine, mine], "must be unique"),
        ([other], "own handle"),
        ([mine, "frogzmq:9999:{}"], "protocol.* 9999"),
    ]:
        with pytest.raises(dist.DistBackendError, match=text):
            reconfigure(1, given)
    check(me, [0, 1])  # nothing has changed
    with pytest.raises(errors.Mismatch):
        reconfigure(1, [mine, other])
    with pytest.raises(errors.ConfigError, match="already used"):
        reconfigure(1, handles)
    if me == 0:
        with pytest.raises(errors.DeadlineExceeded, match=r"missing.*rank 1"):
            reconfigure(2, handles, timeout=timedelta(seconds=1))
    with pytest.raises(errors.GroupBroken, match="reconfigure"):
        dist.barrier()
    become(folder, 3, me, [1, 0])
    world: Any = dist.group.WORLD
    dist.destroy_process_group()
    with pytest.raises(errors.GroupBroken, match="destroyed"):
        world.get_reconfigure_handle()


def test_mistakes_are_named_and_the_next_try_works(pool: Pool, tmp_path: Path) -> None:
    pool.run(mistakes, [0, 1], tmp_path)


def enabled(me: int, size: int, folder: Path, backend: str) -> None:
    dist.init_process_group(backend, store=board(folder), rank=me, world_size=5, enable_reconfigure=True)
    assert dist._supports_reconfigure()
    assert (dist.get_rank(), dist.get_world_size()) == (me, 5)
    with pytest.raises(RuntimeError, match="reconfigure"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(RuntimeError, match="reconfigure"):
        dist.send(torch.ones(1), 1 - me)
    assert dist._reconfigure(1, exchange(folder, 1, me, [1, 0])).is_completed()
    total = torch.ones(1)
    dist.all_reduce(total)
    assert (dist.get_rank(), dist.get_world_size(), total.item()) == (1 - me, 2, 2)


@pytest.mark.skipif(not HAS_RECONFIGURE, reason="this torch has no enable_reconfigure")
@pytest.mark.parametrize("backend", ["frogzmq", "gloo"])
def test_enable_reconfigure_waits_for_nobody(pool: Pool, tmp_path: Path, backend: str) -> None:
    pool.run(enabled, [0, 1], tmp_path, backend, init=False)


# ---------------------------------------------------------------------------- rounds of a job
def until(condition: Any) -> None:
    deadline = time.monotonic() + PATIENCE.total_seconds()
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def next_round() -> int:
    if dist.is_initialized():
        dist.destroy_process_group()
    dist.init_process_group("frogzmq", init_method="frogzmq://rounds?size=2:3", timeout=PATIENCE)
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total.item() == dist.get_world_size()
    return dist.get_world_size()


def rounds(me: int, size: int, folder: Path) -> list[int]:
    assert waiting() == 0  # the pool's world, by which the machines know each other, is of no job
    sizes = []
    if me < 2:
        sizes.append(next_round())
        assert waiting() == 0
        board(folder).set(f"begun {me}", "1")
        until(lambda: waiting() == 1)
        dist.barrier()
    else:
        board(folder).wait(["begun 0", "begun 1"])
    sizes.append(next_round())
    if me > 0:
        with pytest.raises(errors.GroupBroken):
            dist.barrier()
        sizes.append(next_round())
    return sizes


def test_each_round_has_whoever_lives_or_waits(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(rounds, [0, 1, 1], tmp_path) == [[2, 3], [2, 3, 2], [3, 2]]


def under_a_launcher(me: int, size: int) -> None:
    join = JobJoin(job="launched", slots=1, place=-1, low=1, high=2, last_call_s=0.0, timeout_s=40.0)
    first = Client()
    second = Client()
    store = store_variable(first.jobs.join(join).round, 1, "127.0.0.1", 1)
    env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1", "RANK": "0", "WORLD_SIZE": "1"}
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as threads:
        for name, value in (env | {"FROGZMQ_STORE": store}).items():
            patch.setenv(name, value)
        dist.init_process_group("frogzmq")
        assert waiting() == 0
        threads.submit(second.jobs.join, join)
        until(lambda: waiting() == 1)
        first.close()
    second.close()


def test_a_launchers_ranks_see_who_waits(pool: Pool) -> None:
    pool.run(under_a_launcher, [0], init=False)


def refusals(me: int, size: int) -> None:
    for query, text in [
        ("size=3:2", "size"),
        ("size=0:2", "size"),
        ("size=1:x", "size"),
        ("size=1:99999999", "size"),
        ("size=1:2&rank=0", "give no rank"),
        ("size=1:2&world_size=2", "give no world_size"),
        ("size=1:2&last_call=soon", "must be seconds"),
        ("size=1:2&last_call=inf", "must be seconds"),
    ]:
        with pytest.raises(errors.ConfigError, match=f": .*{text}"):
            dist.init_process_group("frogzmq", init_method=f"frogzmq://bad?{query}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FROGZMQ_NNODES", "1:8")
        patch.delenv("RANK", raising=False)
        with pytest.raises(errors.ConfigError, match=r"--nnodes 1:8.*frogzmq\.Team.*one number"):
            dist.init_process_group("frogzmq")


def test_what_does_not_go_with_a_range_is_refused(pool: Pool) -> None:
    pool.run(refusals, [0], init=False)
