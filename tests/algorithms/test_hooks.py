"""The DDP hooks and DiLoCo on real ranks, compared with simple single-process references."""

from __future__ import annotations

import pickle
import time

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from support.running.waiting import HOUR_S
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.torch


def _model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).double()


def _batch(rank: int, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(1000 * rank + step)
    x = torch.randn(5, 6, generator=generator, dtype=torch.float64)
    return x, x.sum(1, keepdim=True)


def _loss(model: nn.Module, rank: int, step: int) -> torch.Tensor:
    x, y = _batch(rank, step)
    return nn.functional.mse_loss(model(x), y)


def _values(model: nn.Module) -> list[float]:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).tolist()


def _equal_on_all_ranks(model: nn.Module) -> bool:
    local = torch.tensor(_values(model), dtype=torch.float64)
    gathered = [torch.empty_like(local) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, local)
    return all(torch.equal(each, local) for each in gathered)


def every_k_run(rank: int, size: int, k: int, steps: int) -> tuple[list[float], list[int], str]:
    from frogzmq.hooks import EveryKState, every_k

    ddp = DistributedDataParallel(_model(), bucket_cap_mb=0.0001)
    state = EveryKState(k)
    ddp.register_comm_hook(state, every_k)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05, momentum=0.9)
    stepped = []
    for step in range(steps):
        optimizer.zero_grad()
        _loss(ddp, rank, step).backward()
        if state.step(optimizer):
            stepped.append(step)
        else:
            assert all(not p.grad.any() for p in ddp.parameters())
        assert _equal_on_all_ranks(ddp)
    return _values(ddp), stepped, str(state.report)


@pytest.mark.end_to_end
def test_every_k_equals_one_step_with_a_larger_batch(pool: Pool):
    k = 3
    steps = 9
    placement = [0, 0, 1]
    model = _model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    for start in range(0, steps, k):
        optimizer.zero_grad()
        losses = [_loss(model, r, s) for r in range(3) for s in range(start, start + k)]
        torch.stack(losses).mean().backward()
        optimizer.step()
    for values, stepped, text in pool.run(every_k_run, placement, k, steps):
        torch.testing.assert_close(torch.tensor(values), torch.tensor(_values(model)))
        assert stepped == [2, 5, 8]
        assert text.startswith("9 steps: ")
        assert text.endswith(", 0 skipped")


class _Branch(nn.Module):
    """A model whose second layer is used only in some passes, and whose third layer is never used."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.a, self.b, self.c = (nn.Linear(6, 1).double() for _ in range(3))

    def forward(self, x: torch.Tensor, both: bool) -> torch.Tensor:
        return self.a(x) + self.b(x) if both else self.a(x)


def every_k_unused_run(rank: int, size: int, bucket_view: bool, set_to_none: bool) -> list[float]:
    from frogzmq.hooks import EveryKState, every_k

    ddp = DistributedDataParallel(
        _Branch(), find_unused_parameters=True, bucket_cap_mb=0.00001, gradient_as_bucket_view=bucket_view
    )
    state = EveryKState(2)
    ddp.register_comm_hook(state, every_k)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05, momentum=0.9, weight_decay=0.1)
    for step in range(8):
        optimizer.zero_grad(set_to_none=set_to_none)
        ddp(_batch(rank, step)[0], step % 4 in (0, 3)).square().mean().backward()
        state.step(optimizer)
    return _values(ddp)


@pytest.mark.integration
@pytest.mark.parametrize(("bucket_view", "set_to_none"), [(False, True), (True, False)])
def test_every_k_keeps_gradients_of_parameters_unused_in_the_last_pass(
    pool: Pool, bucket_view: bool, set_to_none: bool
):
    model = _Branch()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.1)
    for start in range(0, 8, 2):
        optimizer.zero_grad()
        pairs = [(r, s) for r in range(2) for s in (start, start + 1)]
        losses = [model(_batch(r, s)[0], s % 4 in (0, 3)).square().mean() for r, s in pairs]
        torch.stack(losses).mean().backward()
        optimizer.step()
    for values in pool.run(every_k_unused_run, [0, 1], bucket_view, set_to_none):
        torch.testing.assert_close(torch.tensor(values), torch.tensor(_values(model)))


def join_run(rank: int, size: int) -> tuple[int, bool]:
    from torch.distributed.algorithms.join import Join

    from frogzmq.hooks import EveryKState, every_k

    ddp = DistributedDataParallel(_model(), bucket_cap_mb=0.0001)
    state = EveryKState(2)
    ddp.register_comm_hook(state, every_k)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05)
    with Join([ddp]):
        for step in range(2 + 2 * rank):
            optimizer.zero_grad()
            _loss(ddp, rank, step).backward()
            state.step(optimizer)
    return state.report.count, _equal_on_all_ranks(ddp)


@pytest.mark.integration
def test_every_k_under_join(pool: Pool):
    assert pool.run(join_run, [0, 1]) == [(4, True)] * 2


def fresh_run(rank: int, size: int, slow_rank: int, steps: int) -> tuple[list[tuple], list[float], bool]:
    from frogzmq.hooks import FreshState, fresh_only

    model = _model()
    ddp = DistributedDataParallel(model)
    state = FreshState(grace_s=0.0 if slow_rank >= 0 else HOUR_S, max_behind=3)
    ddp.register_comm_hook(state, fresh_only)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05)
    first_gradient: list[float] = []
    for step in range(steps):
        optimizer.zero_grad()
        loss = _loss(ddp, rank, step)
        if rank == slow_rank and step == 0:
            wait_for_flags(*(f"stepped {other}" for other in range(size) if other != rank))
        elif rank == slow_rank:
            time.sleep(0.4)
        loss.backward()
        set_flag(f"stepped {rank}")
        if not first_gradient:
            first_gradient = torch.cat([p.grad.reshape(-1) for p in ddp.parameters()]).tolist()
        optimizer.step()
    state.resync(model)
    return list(state.report.steps), first_gradient, _equal_on_all_ranks(model)


def _gradient(ranks: list[int]) -> torch.Tensor:
    model = _model()
    torch.stack([_loss(model, r, 0) for r in ranks]).mean().backward()
    return torch.cat([p.grad.reshape(-1) for p in model.parameters()])


@pytest.mark.integration
def test_fresh_only_with_a_long_grace_period_averages_all_ranks(pool: Pool):
    for steps, first, same in pool.run(fresh_run, [0, 1, 1], -1, 4):
        assert [(s.used, s.skipped, s.missing) for s in steps] == [(3, 0, ())] * 4
        torch.testing.assert_close(torch.tensor(first, dtype=torch.float64), _gradient([0, 1, 2]))
        assert same


@pytest.mark.integration
def test_fresh_only_skips_a_straggler_and_averages_the_rest(pool: Pool):
    slow_rank = 2
    outcomes = pool.run(fresh_run, [0, 0, 1], slow_rank, 6)
    for rank, (steps, first, same) in enumerate(outcomes):
        assert same, "resync must make the parameters equal on all ranks"
        assert len(steps) == 6
        assert all(s.used + s.skipped == 3 and s.used >= 1 for s in steps)
        assert all(rank not in s.missing for s in steps), "a rank must always use its own contribution"
        ranks = [r for r in range(3) if r not in steps[0].missing]
        torch.testing.assert_close(torch.tensor(first, dtype=torch.float64), _gradient(ranks))
    for rank in (0, 1):
        assert slow_rank in outcomes[rank][0][0].missing, "the fast ranks must not wait for the straggler"


def diloco_run(rank: int, size: int, options: dict, steps: int) -> tuple[list[float], int, bool]:
    from frogzmq.diloco import DiLoCo

    model = _model()
    if rank:  # DiLoCo must overwrite these changes with the parameters of rank 0.
        with torch.no_grad():
            for p in model.parameters():
                p.add_(rank)
    inner = torch.optim.SGD(model.parameters(), lr=0.05)
    outer = DiLoCo(model, **options)
    for step in range(steps):
        inner.zero_grad()
        _loss(model, rank, step).backward()
        inner.step()
        outer.step()
    outer.finish()
    final_values = _values(model)
    outer.finish()  # Without new inner steps, this must not change the parameters.
    assert _values(model) == final_values
    return final_values, outer.report.count, _equal_on_all_ranks(model)


def _diloco_reference(size: int, steps: int, every: int, lr: float, momentum: float) -> torch.Tensor:
    anchor = torch.tensor(_values(_model()), dtype=torch.float64)
    velocity = torch.zeros_like(anchor)
    rounds = [range(a, min(a + every, steps)) for a in range(0, steps, every)]
    for inner_steps in rounds:
        local_params = []
        for rank in range(size):
            model = _model()
            nn.utils.vector_to_parameters(anchor.clone(), model.parameters())
            inner = torch.optim.SGD(model.parameters(), lr=0.05)
            for step in inner_steps:
                inner.zero_grad()
                _loss(model, rank, step).backward()
                inner.step()
            local_params.append(torch.tensor(_values(model), dtype=torch.float64))
        gradient = anchor - torch.stack(local_params).mean(0)
        velocity = momentum * velocity + gradient
        anchor = anchor - lr * (gradient + momentum * velocity)
    return anchor


@pytest.mark.end_to_end
@pytest.mark.parametrize("steps", [7, 9])  # With 7 steps, finish() completes a partial last round.
def test_diloco_matches_the_reference(pool: Pool, steps: int):
    options = {"every": 3, "outer_lr": 0.7, "outer_momentum": 0.9}
    expected = _diloco_reference(3, steps, 3, 0.7, 0.9)
    for values, rounds, same in pool.run(diloco_run, [0, 1, 1], options, steps):
        torch.testing.assert_close(torch.tensor(values, dtype=torch.float64), expected)
        assert rounds == 3
        assert same


@pytest.mark.integration
def test_diloco_with_one_inner_step_and_no_momentum_equals_gradient_averaging(pool: Pool):
    model = _model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    for step in range(5):
        optimizer.zero_grad()
        torch.stack([_loss(model, r, step) for r in range(2)]).mean().backward()
        optimizer.step()
    options = {"every": 1, "outer_lr": 1.0, "outer_momentum": 0.0}
    for values, _, same in pool.run(diloco_run, [0, 1], options, 5):
        torch.testing.assert_close(torch.tensor(values), torch.tensor(_values(model)))
        assert same


def diloco_with_assigned_lr(rank: int, size: int) -> list[float]:
    from frogzmq.diloco import DiLoCo

    outer = DiLoCo(nn.ParameterList([torch.zeros(())]), every=1, outer_momentum=0.0)
    values = []
    for lr in (1.0, 0.25):
        outer.lr = lr
        outer = pickle.loads(pickle.dumps(outer))
        outer.model[0].data += 1
        outer.step()
        values.append(outer.model[0].item())
    assert (outer.lr, outer.inner_steps, outer.report.count) == (0.25, 2, 2)
    return values


@pytest.mark.integration
def test_diloco_uses_an_assigned_lr_and_continues_from_a_pickle(pool: Pool):
    assert pool.run(diloco_with_assigned_lr, [0, 0]) == [[1.0, 1.25]] * 2


@pytest.mark.integration
def test_overlapped_diloco_converges_and_ends_with_equal_parameters(pool: Pool):
    start = sum(float(_loss(_model(), r, 99).detach()) for r in range(2))
    for values, rounds, same in pool.run(diloco_run, [0, 1], {"every": 4, "overlap": True}, 40):
        assert same
        assert rounds == 10
        model = _model()
        nn.utils.vector_to_parameters(torch.tensor(values, dtype=torch.float64), model.parameters())
        assert sum(float(_loss(model, r, 99).detach()) for r in range(2)) < start / 2


def test_invalid_settings_are_rejected_with_their_values():
    from frogzmq.diloco import DiLoCo
    from frogzmq.hooks import EveryKState, FreshState

    with pytest.raises(ValueError, match="but got 0"):
        EveryKState(0)
    with pytest.raises(ValueError, match="but got grace_s=-1 and max_behind=4"):
        FreshState(object(), grace_s=-1)
    with pytest.raises(ValueError, match=r"but got every=0, outer_lr=0\.7 and outer_momentum=0\.9"):
        DiLoCo(nn.Linear(1, 1), every=0, outer_lr=0.7)


def every_k_across_a_pickle(rank: int, size: int, interrupt: bool) -> list[float]:
    from frogzmq.hooks import EveryKState, every_k

    model = _model()
    state = EveryKState(2)
    for step in range(2):
        if interrupt:
            model, state = pickle.loads(pickle.dumps((model, state)))
        if interrupt or not step:
            ddp = DistributedDataParallel(model)
            ddp.register_comm_hook(state, every_k)
        ddp.zero_grad()
        _loss(ddp, rank, step).backward()
    assert state.exchanged
    return [value for parameter in model.parameters() for value in parameter.grad.reshape(-1).tolist()]


@pytest.mark.integration
def test_every_k_state_keeps_its_accumulated_gradients_in_a_pickle(pool: Pool) -> None:
    assert pool.run(every_k_across_a_pickle, [0, 0], True) == pool.run(every_k_across_a_pickle, [0, 0], False)


def checkpointed_steps(rank: int, size: int, name: str, reentrant: bool) -> list[list[float]]:
    """Return the gradients of five steps, with activation checkpointing on all layers but the first."""
    from torch.utils.checkpoint import checkpoint

    from frogzmq import hooks

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList([nn.Linear(4, 4) for _ in range(4)])

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            for number, layer in enumerate(self.layers):
                x = checkpoint(layer, x, use_reentrant=reentrant) if number else layer(x)
            return x

    torch.manual_seed(0)
    ddp = DistributedDataParallel(Net(), bucket_cap_mb=1e-5)
    state, hook = {
        "every_k": (hooks.EveryKState(2), hooks.every_k),
        "fresh_only": (hooks.FreshState(grace_s=20.0), hooks.fresh_only),
        "quantized": (hooks.QuantizedState(), hooks.quantized),
    }[name]
    ddp.register_comm_hook(state, hook)  # type: ignore[arg-type]
    history = []
    for _ in range(5):
        ddp.zero_grad()
        ddp(torch.full((2, 4), 1.0 + rank)).square().sum().backward()
        gradients = [parameter.grad for parameter in ddp.parameters() if parameter.grad is not None]
        history.append(torch.cat([gradient.reshape(-1) for gradient in gradients]).tolist())
    return history


@pytest.mark.integration
@pytest.mark.parametrize("name", ["every_k", "fresh_only", "quantized"])
def test_reentrant_checkpointing_counts_as_one_backward_pass(pool: Pool, name: str) -> None:
    reentrant = pool.run(checkpointed_steps, [0, 0], name, True)
    assert reentrant == pool.run(checkpointed_steps, [0, 0], name, False)
    assert any(reentrant[0][1])
