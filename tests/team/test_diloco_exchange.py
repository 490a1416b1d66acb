"""A team's DiLoCo exchanges in one fixed view: stopping, resuming, retrying, and recovering from NaN."""

from __future__ import annotations

import copy
import math
import threading
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from support.running.waiting import wait_until
from torch import nn

from frogzmq.algorithms.diloco.fragment import Update
from frogzmq.algorithms.diloco.non_finite import clear_non_finite_state
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.algorithms.diloco.state import OuterState
from frogzmq.algorithms.quantize import BLOCK, decode, encode
from frogzmq.algorithms.report import Report
from frogzmq.errors import FrogError, RankLost
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat
from frogzmq.fabric.wire.team import Position
from frogzmq.team.diloco.exchange import DiLoCoExchange
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.schedule import name_of

pytestmark = pytest.mark.torch
BATCHES = 40
# The anchor is a weighted mean of the members' parameters. With mixing, they keep a part of the progress that
# they make during an exchange, so every trained batch leaves a trace.
SETTINGS = OuterSettings(4, 2, 32, None, None, 0.5, outer_lr=1.0, outer_momentum=0.0, nesterov=False)


def _model() -> nn.Module:
    model = nn.Module()
    model.weight = nn.Parameter(torch.zeros(2, BATCHES))  # a row per fragment, and a column per batch
    model.register_buffer("statistic", torch.zeros(1))
    model.register_buffer("mask", torch.tensor([-math.inf]))
    return model


class Member:
    """Runs the exchanges on a thread, as a team's member does."""

    def __init__(self, checkpoint: tuple[dict[str, Any], Position] | None = None) -> None:
        self.model = _model()
        self.state = OuterState(self.model, SETTINGS)
        self.resets: list[list[int]] = []
        self.exchange = DiLoCoExchange(
            self.state, Report(), timeout_s=30, batches=BATCHES, on_reset=self.resets.append
        )
        if checkpoint is not None:
            self.state.load(checkpoint[0], "the checkpoint")
            self.exchange.position = checkpoint[1]
        self.trained: list[int] = []

    @property
    def position(self) -> Position:
        return self.exchange.position

    def _run_exchange(self, group: Any, view: View, first: bool) -> Any:
        return self.exchange.run(group, view, self.position, first_in_view=first, keep_waiting=lambda: True)

    def _run_exchanges(self, group: Any) -> None:
        beats = [Heartbeat(id=f"{rank:016x}", pid=rank) for rank in range(group.size)]
        view = View(name_of(), [MemberInfo(SimpleNamespace(name="a"), beat) for beat in beats], group.rank)
        first = True
        try:
            while not self.exchange.is_over(self.position):
                try:
                    outcome = self._run_exchange(group, view, first)
                except RankLost:
                    first = True
                    continue
                self.exchange.apply(outcome, beats[group.rank].id)
                first = False
        except Exception as error:
            self.exchange.streaming.end(error)
        else:
            self.exchange.streaming.end()

    def train(self, after_batch: Callable[[int], object] = lambda count: None) -> None:
        process_group = dist.new_group()
        thread = threading.Thread(target=self._run_exchanges, args=[process_group._group], daemon=True)
        thread.start()
        try:
            while (number := self.exchange.next_batch()) is not None:
                self.model.weight.data[:, number] += 1
                self.trained.append(number)
                after_batch(len(self.trained))
                self.exchange.step()
            self.exchange.streaming.finish()
        finally:
            thread.join(30)
            dist.destroy_process_group(process_group)

    def merged_batches(self) -> list[int]:
        return self.model.weight.ne(0).all(0).nonzero().view(-1).tolist()


def stop_and_resume(rank: int, size: int) -> tuple[Any, ...]:
    stopped = Member()
    stopped.train(lambda count: count >= 3 + 4 * rank and stopped.exchange.request_stop())
    pool = [number for start, stop in stopped.position.pool for number in range(start, min(stop, BATCHES))]
    resumed = Member((copy.deepcopy(stopped.state.read()), stopped.position))
    assert not resumed.exchange.is_over(resumed.position)
    resumed.train()
    return stopped.trained, stopped.merged_batches(), pool, resumed.trained, resumed.model.weight.tolist()


@pytest.mark.integration
@pytest.mark.parametrize("placement", [[0], [0, 1]])
def test_stop_merges_all_trained_batches_and_leaves_the_rest_for_a_resume(pool: Pool, placement: list[int]):
    before, merged, remaining, after, weights = zip(*pool.run(stop_and_resume, placement), strict=True)
    assert [len(batches) for batches in before] == [3, 7][: len(placement)]
    trained = sorted(number for batches in before for number in batches)
    untrained = sorted(set(range(BATCHES)) - set(trained))
    assert merged == (trained,) * len(placement)
    assert remaining == (untrained,) * len(placement)
    assert sorted(number for batches in after for number in batches) == untrained
    assert weights[0] == weights[-1]
    assert torch.tensor(weights[0]).ne(0).all()


def stop_before_the_first_batch(rank: int, size: int) -> tuple[list[int], bool]:
    member = Member()
    member.exchange.request_stop()
    member.train()
    return member.trained, member.position.pool == Position().pool


@pytest.mark.integration
def test_stop_before_the_first_batch_trains_nothing(pool: Pool) -> None:
    assert pool.run(stop_before_the_first_batch, [0, 1]) == [([], True)] * 2


def stop_during_a_failed_exchange(rank: int, size: int, replays: bool) -> tuple[list[int], list[int]]:
    """The first fragment is sent after two batches, and its exchange fails three batches later.

    With ``replays``, the retry fails too, and the outcome of the first attempt turns up after all.
    """
    member = Member()
    run = member._run_exchange
    sent = threading.Event()
    missed = []

    def run_and_fail(*args: Any) -> Any:
        outcome = run(*args)
        if outcome.value["rows"] is not None and not sent.is_set():
            sent.set()
            wait_until(lambda: member.exchange.streaming.is_idle)
            missed.extend([outcome] * replays)
            raise RankLost("the last chunk did not arrive")
        return missed.pop() if missed else outcome

    def after_batch(count: int) -> None:
        if count == 3:
            assert sent.wait(30)
        if count == 5:
            member.exchange.request_stop()

    member._run_exchange = run_and_fail
    member.train(after_batch)
    return member.trained, member.merged_batches()


@pytest.mark.integration
@pytest.mark.parametrize("replays", [False, True])
def test_steps_taken_during_a_failed_exchange_are_merged(pool: Pool, replays: bool) -> None:
    assert pool.run(stop_during_a_failed_exchange, [0], replays) == [([0, 1, 2, 3, 4],) * 2]


def test_a_failed_exchange_leaves_no_trace_in_the_error_feedback() -> None:
    def send(fails: bool) -> torch.Tensor:
        torch.manual_seed(0)
        model = _model()
        fragment = OuterState(model, replace(SETTINGS, bits=4)).fragments[0]
        fragment.all_reduce.input.normal_(std=0.1)
        for step in (1, 2):
            model.weight.data.normal_()
            fragment.take_snapshot(step, due=True)
            fragment.lock()
            if step == 1 and fails:
                rows = fragment.quantized_pseudo_gradient()
                fragment.unlock()
                fragment.lock()
                assert torch.equal(fragment.quantized_pseudo_gradient(), rows)
            fragment.unlock()
        return decode(fragment.quantized_pseudo_gradient(), 4)

    torch.testing.assert_close(send(fails=True), send(fails=False))


def corrupt_once(rank: int, size: int, name: str) -> tuple[Any, ...]:
    member = Member()
    member.train(lambda count: (rank, count) == (1, 3) and getattr(member.model, name).data.fill_(math.nan))
    return member.trained, member.resets, {key: t.tolist() for key, t in member.model.state_dict().items()}


@pytest.mark.integration
def test_non_finite_parameters_are_left_out_and_their_batches_are_named(pool: Pool) -> None:
    (_, no_resets, healthy), (trained, resets, recovered) = pool.run(corrupt_once, [0, 1], "weight")
    assert healthy == recovered
    assert torch.tensor(healthy["weight"]).isfinite().all()
    assert no_resets == []
    (suspects,) = resets
    assert trained[2] in suspects
    assert set(suspects) <= set(trained)


@pytest.mark.integration
def test_non_finite_buffers_are_not_shared_unless_they_are_so_on_purpose(pool: Pool) -> None:
    for _, resets, state in pool.run(corrupt_once, [0, 1], "statistic"):
        assert (resets, state["statistic"], state["mask"]) == ([], [0.0], [-math.inf])


def corrupt_always(rank: int, size: int) -> int:
    member = Member()

    def corrupt(count: int) -> None:
        member.model.weight.data.fill_(math.nan)
        threading.Event().wait(0.01)  # Let the exchange thread request a snapshot.

    with pytest.raises(FrogError, match="contain NaN or infinity"):
        member.train(corrupt)
    assert member.state.read()["model"]["weight"].isfinite().all()
    return len(member.resets)


@pytest.mark.integration
def test_parameters_that_are_non_finite_three_times_in_a_row_are_an_error(pool: Pool) -> None:
    assert pool.run(corrupt_always, [0]) == [2]


def test_fragment_that_is_reset_during_its_exchange_ends_at_the_new_anchor() -> None:
    model = _model()
    fragment = OuterState(model, SETTINGS).fragments[0]
    fragment.lock()
    model.weight.data.fill_(math.nan)
    fragment.update_anchor(encode(torch.ones(1, BLOCK), 32), contributed=False, final=False)
    fragment.reset(1)
    assert model.weight[0].isfinite().all()
    fragment.complete(Update.SHIFT)
    fragment.apply_update(1)
    assert model.weight[0].tolist() == [-1.0] * BATCHES


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop])
def test_only_non_finite_optimizer_state_is_cleared(kind: Any) -> None:
    healthy, corrupted = parameters = [nn.Parameter(torch.ones(2)) for _ in range(2)]
    optimizer = kind(parameters)
    healthy.grad = torch.ones(2)
    corrupted.grad = torch.full((2,), math.inf)
    optimizer.step()
    clear_non_finite_state(optimizer)
    corrupted.data.fill_(1)
    corrupted.grad.fill_(1)
    optimizer.step()
    assert corrupted.isfinite().all()
    assert [int(optimizer.state[each]["step"]) for each in parameters] == [2, 1]
