"""Point-to-point communication through ``torch.distributed``, on one machine and across two."""

from __future__ import annotations

import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from support.running.waiting import HOUR_S

pytestmark = [pytest.mark.integration, pytest.mark.torch]
PLACEMENTS = {"one machine": [0, 0, 0, 0], "two machines": [0, 0, 1, 1]}
four_ranks = pytest.mark.parametrize("placement", PLACEMENTS.values(), ids=PLACEMENTS.keys())
two_ranks = pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=PLACEMENTS.keys())


def round_trips(rank: int, size: int) -> None:
    other = 1 - rank
    for numel in (0, 1, 1000, 8192, 8193, 100_000, 16 << 20):
        want = torch.arange(numel, dtype=torch.float32)
        if rank == 0:
            dist.send(want, 1, tag=numel % 97)
            got = torch.full((numel,), -1.0)
            assert dist.recv(got, 1) == 1
            assert torch.equal(got, want + 1)
        else:
            got = torch.full((numel,), -1.0)
            assert dist.recv(got, other, tag=numel % 97) == 0
            assert torch.equal(got, want)
            dist.send(got + 1, other)


@two_ranks
@pytest.mark.soak
def test_round_trips_of_up_to_64_mib(pool: Pool, placement: list[int]) -> None:
    pool.run(round_trips, placement)


def send_every_dtype(rank: int, size: int) -> None:
    names = ["bool", "uint8", "int8", "int16", "int32", "int64", "float16", "bfloat16", "float32", "float64"]
    names += ["complex64", "complex128", "float8_e4m3fn", "float8_e5m2"]
    for number, name in enumerate(names):
        dtype = getattr(torch, name)
        want = (torch.arange(12).reshape(3, 4) % 7).to(dtype)
        if rank == 0:
            dist.send(want, 1, tag=number)
            dist.send(want.t(), 1, tag=number)
            dist.send(want.reshape(-1)[0], 1, tag=number)
        else:
            raw = torch.uint8 if name.startswith("float8") else dtype
            got = torch.zeros(3, 4, dtype=dtype)
            transposed = torch.zeros(3, 4, dtype=dtype).t()
            scalar = torch.ones((), dtype=dtype)
            for tensor in (got, transposed, scalar):
                dist.recv(tensor, 0, tag=number)
            assert torch.equal(got.view(raw), want.view(raw))
            assert torch.equal(transposed.contiguous().view(raw), want.t().contiguous().view(raw))
            assert scalar.view(raw) == want.reshape(-1)[0].view(raw)


@two_ranks
def test_every_dtype_and_stride(pool: Pool, placement: list[int]) -> None:
    pool.run(send_every_dtype, placement)


def send_with_tags(rank: int, size: int) -> None:
    if rank == 0:
        dist.send(torch.ones(25 << 20), 1, tag=1)  # 100 MiB, for which no recv is posted yet.
        dist.send(torch.full((1,), 2.0), 1, tag=2)
        generator = torch.Generator().manual_seed(1)
        for number in range(100):
            numel = int(torch.randint(0, 50_000, (1,), generator=generator))
            dist.send(torch.full((numel,), float(number)), 1, tag=3)
    elif rank == 1:
        small = torch.zeros(1)
        large = torch.zeros(25 << 20)
        dist.recv(small, 0, tag=2)
        assert small == 2
        dist.recv(large, 0, tag=1)
        assert bool((large == 1).all())
        generator = torch.Generator().manual_seed(1)
        for number in range(100):
            numel = int(torch.randint(0, 50_000, (1,), generator=generator))
            got = torch.zeros(numel)
            dist.recv(got, 0, tag=3)
            assert bool((got == number).all())
    dist.barrier()
    if rank == 3:
        senders = []
        for _ in range(6):
            got = torch.zeros(2)
            senders.append(dist.recv(got, tag=9))
            assert got.tolist() == [senders[-1], senders.count(senders[-1])]
        assert sorted(senders) == [0, 0, 1, 1, 2, 2]
    else:
        for number in (1.0, 2.0):
            dist.send(torch.tensor([float(rank), number]), 3, tag=9)


@four_ranks
def test_tags_are_independent_and_recv_from_any_source_returns_the_sender(
    pool: Pool, placement: list[int]
) -> None:
    pool.run(send_with_tags, placement)


def send_around_ring(rank: int, size: int) -> None:
    left = (rank - 1) % size
    right = (rank + 1) % size
    for numel in (1, 300_000):
        out = torch.full((numel,), float(rank))
        received = torch.zeros(numel)
        dist.send(out, right)  # Every rank sends before it receives.
        dist.recv(received, left)
        assert bool((received == left).all())
        works = dist.batch_isend_irecv(
            [dist.P2POp(dist.isend, out, left), dist.P2POp(dist.irecv, received, right)]
        )
        for work in works:
            work.wait()
            assert work.is_completed()
        assert bool((received == right).all())
        # A message from a rank to itself, with the recv posted before the send.
        from_self = torch.zeros(numel)
        receiving = dist.irecv(from_self, rank)
        dist.isend(out, rank).wait()
        receiving.wait()
        assert torch.equal(from_self, out)
    futures = [dist.irecv(torch.zeros(2), right).get_future(), dist.isend(torch.ones(2), left).get_future()]
    assert futures[0].wait()[0].tolist() == [1, 1]
    assert futures[1].wait()[0].tolist() == [1, 1]


@pytest.mark.end_to_end
@four_ranks
def test_ring_exchange_and_batch_isend_irecv(pool: Pool, placement: list[int]) -> None:
    pool.run(send_around_ring, placement)


def send_many_messages(rank: int, size: int) -> None:
    count = 1500
    if rank == 0:
        works = [dist.isend(torch.full((n % 9000,), float(n)), 1, tag=n) for n in range(count)]
        for work in works:
            work.wait()
    else:
        got = [torch.zeros(n % 9000) for n in range(count)]
        dist.recv(got[-1], 0, tag=count - 1)  # Receive the last message first.
        works = [dist.irecv(got[n], 0, tag=n) for n in reversed(range(count - 1))]
        for work in works:
            work.wait()
        assert all(bool((tensor == n).all()) for n, tensor in enumerate(got))


@two_ranks
def test_many_outstanding_messages_are_received_in_reverse_order(pool: Pool, placement: list[int]) -> None:
    pool.run(send_many_messages, placement)


def send_large_messages(rank: int, size: int) -> None:
    # Each message has 64 MiB, so together they exceed the limit for eager sends.
    count = 6
    numel = 16 << 20
    if rank == 0:
        works = [dist.isend(torch.full((numel,), float(n)), 1, tag=n) for n in range(count)]
        for work in works:
            work.wait()
    else:
        for n in reversed(range(count)):
            got = torch.zeros(numel)
            dist.recv(got, 0, tag=n)
            assert bool((got == n).all())


@two_ranks
def test_large_messages_beyond_the_eager_limit_are_delivered(pool: Pool, placement: list[int]) -> None:
    pool.run(send_large_messages, placement)


def send_in_subgroup_and_objects(rank: int, size: int) -> None:
    members = [1, 3]
    group = dist.new_group(members)
    if rank in members:
        other = members[1 - members.index(rank)]
        got = torch.zeros(1)
        dist.send(torch.tensor([float(rank)]), other, group=group)
        assert dist.recv(got, other, group=group) == other
        dist.isend(torch.tensor([float(rank)]), group=group, group_dst=members.index(other)).wait()
        assert dist.recv(got, group=group) == other
        assert got.item() == other
    objects: list[object] = [{"from": rank}, "x" * 50_000] if rank == 0 else [None, None]
    if rank == 0:
        dist.send_object_list(objects, 2)
    elif rank == 2:
        assert dist.recv_object_list(objects, 0) == 0
        assert objects == [{"from": 0}, "x" * 50_000]


@four_ranks
def test_send_in_a_subgroup_and_send_object_list(pool: Pool, placement: list[int]) -> None:
    pool.run(send_in_subgroup_and_objects, placement)


def send_from_threads(rank: int, size: int) -> None:
    errors: list[BaseException] = []

    def exchange(tag: int) -> None:
        try:
            for number in range(20):
                numel = 1 + number * 1000 * tag
                got = torch.zeros(numel)
                work = dist.irecv(got, 1 - rank, tag=tag)
                dist.send(torch.full((numel,), float(rank + number)), 1 - rank, tag=tag)
                work.wait()
                assert bool((got == 1 - rank + number).all())
        except BaseException as error:
            errors.append(error)

    workers = [threading.Thread(target=exchange, args=(tag,)) for tag in range(1, 4)]
    for worker in workers:
        worker.start()
    for number in range(30):
        tensor = torch.full((1 + number * 5000,), float(rank))
        dist.all_reduce(tensor)
        assert bool((tensor == 1).all())
    for worker in workers:
        worker.join(60)
    assert not errors, errors


@two_ranks
def test_threads_exchange_messages_while_collectives_run(pool: Pool, placement: list[int]) -> None:
    pool.run(send_from_threads, placement)


def send_mismatched(rank: int, size: int, sent: int, dtype: str, received: int) -> list[str]:
    texts = []
    got = torch.full((received,), 7.0)
    try:
        if rank == 0:
            dist.send(torch.ones(sent, dtype=getattr(torch, dtype)), 1, tag=4)
            dist.recv(got, 1)
        else:
            dist.recv(got, 0, tag=4)
    except dist.DistBackendError as error:
        texts = [type(error).__name__, str(error)]
    assert bool((got == 7).all()), "the output must not be modified"
    return texts


@two_ranks
@pytest.mark.parametrize(
    ("sent", "dtype", "received"),
    [(4, "float32", 2), (2, "float32", 4), (4, "int32", 4), (9000, "float32", 1)],
)
def test_size_or_dtype_mismatch_raises_on_both_ranks(
    pool: Pool, placement: list[int], sent: int, dtype: str, received: int
) -> None:
    for name, text in pool.run(send_mismatched, placement, sent, dtype, received):
        assert name == "Mismatch"
        assert f"rank 0 sent {4 * sent} bytes of {dtype}, but rank 1 called recv for {4 * received}" in text


def time_out_receiving(rank: int, size: int) -> list[str]:
    if rank == 1:
        wait_for_flags("wait 0")
        dist.send(torch.ones(1), 0, tag=77)
        dist.send(torch.ones(1), 0, tag=5)
        wait_for_flags("wait 2")
        return []

    def receive_unsent_tag() -> None:
        dist.group.WORLD.set_timeout(timedelta(seconds=0.3))
        dist.recv(torch.zeros(1), 1, tag=6)

    work = dist.irecv(torch.zeros(1), 1, tag=5)
    texts = []
    for number, wait in enumerate((lambda: work.wait(timedelta(seconds=0.3)), work.wait, receive_unsent_tag)):
        try:
            wait()
            texts.append("done")
        except dist.DistBackendError as error:
            texts.append(f"{type(error).__name__}: {error}")
        set_flag(f"wait {number}")
    return texts


@two_ranks
def test_recv_timeout_describes_the_awaited_message(pool: Pool, placement: list[int]) -> None:
    (first, second, third), _ = pool.run(time_out_receiving, placement, timeout_s=HOUR_S)
    assert (
        "DeadlineExceeded: Timed out after 0.3 s: rank 0 reached its timeout while waiting for "
        "the recv of 4 bytes of float32" in first
    )
    assert "with tag 5 from rank 1 (process" in first
    assert second == "done", "the receive must stay posted after a shorter wait times out"
    assert "waiting for the recv of 4 bytes of float32 with tag 6 from rank 1 (process" in third
    assert "tag 77 from rank 1 (4 bytes)" in third
    assert "rank 0 reached its timeout" in third


def send_and_leave(rank: int, size: int, numel: int) -> None:
    if rank == 0:
        dist.send(torch.ones(numel), 1)
        return  # The pool now destroys this rank's group.
    time.sleep(1.0)
    got = torch.zeros(numel)
    dist.recv(got, 0)
    assert bool((got == 1).all())
    with pytest.raises(dist.DistBackendError, match=r"rank 0 .* has left the group"):
        dist.recv(got, 0)


@two_ranks
@pytest.mark.parametrize("numel", [1, 1_000_000])
def test_message_arrives_after_its_sender_has_left(pool: Pool, placement: list[int], numel: int) -> None:
    pool.run(send_and_leave, placement, numel)


def pipeline(rank: int, size: int, kind: str) -> None:
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

    torch.manual_seed(0)
    layers = [torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.Tanh()) for _ in range(size)]
    stage = PipelineStage(layers[rank], rank, size, torch.device("cpu"))
    schedule = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}[kind]
    runner = schedule(stage, 4, loss_fn=torch.nn.functional.mse_loss)
    x = torch.randn(16, 32)
    y = torch.randn(16, 32)
    for _ in range(3):
        layers[rank].zero_grad()
        inputs = {0: [x], size - 1: []}.get(rank, [])
        runner.step(*inputs, **({"target": y, "losses": []} if rank == size - 1 else {}))
    got = [parameter.grad.clone() for parameter in layers[rank].parameters()]
    for layer in layers:
        layer.zero_grad()
    full_model = torch.nn.Sequential(*layers)
    for microbatch, target in zip(x.chunk(4), y.chunk(4), strict=True):
        (torch.nn.functional.mse_loss(full_model(microbatch), target) / 4).backward()
    torch.testing.assert_close(got, [parameter.grad for parameter in layers[rank].parameters()])


@pytest.mark.parametrize("kind", ["gpipe", "1f1b"])
def test_pipeline_parallel_gradients_match_a_single_process(pool: Pool, kind: str) -> None:
    pool.run(pipeline, [0, 0, 1], kind)


def make_invalid_calls(rank: int, size: int) -> None:
    group = dist.new_group()
    dist.destroy_process_group(group)
    backend = dist.group.WORLD
    with pytest.raises(ValueError, match="Invalid rank|group"):
        dist.send(torch.ones(1), 1 - rank, group=group)
    with pytest.raises(dist.DistBackendError, match="invalid destination rank 7"):
        backend.send([torch.ones(1)], 7, 0)
    with pytest.raises(dist.DistBackendError, match="Tag must be nonnegative"):
        dist.recv(torch.ones(1), 1 - rank, tag=-1)
    with pytest.raises(dist.DistBackendError, match="share memory"):
        dist.recv(torch.ones(1).expand(3), 1 - rank)
    got = torch.zeros(1)
    work = dist.irecv(got, 1 - rank)
    with pytest.raises(dist.DistBackendError, match="before the message arrived|is not defined"):
        backend.recv_anysource([torch.zeros(1)], 5)._source_rank()
    dist.send(torch.ones(1), 1 - rank)
    work.wait()
    assert got.item() == 1
    dist.send(torch.ones(1), 1 - rank, tag=5)  # Matches the recv_anysource above.
    dist.barrier()


@two_ranks
def test_invalid_calls_are_rejected_and_the_group_stays_usable(pool: Pool, placement: list[int]) -> None:
    pool.run(make_invalid_calls, placement)


def send_to_departed_rank(rank: int, size: int) -> None:
    if rank == 0:
        return  # The pool now destroys this rank's group.
    for call in (dist.recv, dist.send):  # The receive waits until rank 0 has left.
        with pytest.raises(dist.DistBackendError, match=r"rank 0 .* has left the group"):
            call(torch.ones(1_000_000), 0)


@two_ranks
def test_large_send_to_a_rank_that_has_left_fails(pool: Pool, placement: list[int]) -> None:
    pool.run(send_to_departed_rank, placement, timeout_s=HOUR_S)
