"""Invalid arguments of ``Team``, and mistakes in the training loop, raise errors that say what to change."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from frogzmq import Checkpoint, ConfigError, Team

pytestmark = pytest.mark.usefixtures("in_process")
ROWS = torch.ones(8, 2)


def make_team(*args: Any, **options: Any) -> Team:
    model = nn.Linear(2, 1)
    return Team(model, torch.optim.SGD(model.parameters()), *args, **options)


class Unserializable:
    load_state_dict = None

    def state_dict(self) -> Any:
        return {"where": [Path()]}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda: make_team(alone="halt"), "must be 'continue' or 'wait'"),
        (lambda: make_team(nnodes="3:2"), "such as 2:8"),
        (lambda: make_team(checkpiont="here"), "checkpiont (str) must have state_dict"),
        (lambda: make_team(log=Unserializable()), "log.state_dict()['where'][0] is a PosixPath"),
        (lambda: make_team(torch.optim.SGD(nn.Linear(1, 1).parameters())), "not part of the model"),
        (lambda: make_team().batches(ROWS, 0), "global_batch_size=0"),
        (lambda: make_team().batches(torch.utils.data.DataLoader(ROWS), 2), "not a DataLoader"),
        (lambda: make_team().batches(iter(ROWS), 2), "more than once"),
        (lambda: make_team().batches({1, 2}, 2, num_workers=2), "reads the whole stream"),
        (lambda: next(make_team(checkpoint=__file__).batches(ROWS, 2)), "Cannot store checkpoints in"),
        (lambda: make_team(resume="framework"), "must be 'always', 'never'"),
        (lambda: make_team(resume_settings="script"), "resume_settings"),
        (lambda: make_team(config=nn.Linear(1, 1)), "would be neither shared nor saved"),
        (lambda: make_team(follow="no"), "follow='no' is not allowed. It must be True or False"),
        (lambda: make_team(frozen=nn.Linear(1, 1)), "must be 'share' or 'verify'"),
        (lambda: make_team().batches(ROWS), "global_batch_size is missing"),
        (lambda: make_team().batches(ROWS, 2, micro_batch_size=0), "micro_batch_size=0"),
        (lambda: make_team().backward(torch.ones(2)), "has the shape [2]"),
        (lambda: make_team().backward(1.0), "is a float"),
        (lambda: make_team().backward(torch.ones(())), "has not joined the team yet"),
        (lambda: make_team().rank, "has not joined the team yet"),
        (lambda: Checkpoint("here", steps=0), "greater than 0"),
    ],
)
def test_invalid_arguments_are_rejected(call: Any, expected: str) -> None:
    with pytest.raises(ConfigError) as raised:
        call()
    assert expected in str(raised.value)


def test_each_batch_needs_one_backward_pass() -> None:
    team = make_team()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    team.model.zero_grad()
    with pytest.raises(ConfigError, match=r"backward\(\) was called a second time"):
        team.model(ROWS).mean().backward()
    assert len(list(batches)) == 3  # These batches are skipped.
    with pytest.raises(ConfigError, match="called only once"):
        team.batches(ROWS, 2)
    team.model(ROWS).mean().backward()  # The team has removed its hooks from the model.


def test_gradients_are_not_carried_into_the_next_step() -> None:
    team = make_team()
    batches = team.batches(ROWS, 2)
    team.model(next(batches)).mean().backward()
    with pytest.raises(ConfigError, match="Call optimizer.zero_grad"):
        team.model(next(batches)).mean().backward()
    team.leave()
    assert list(batches) == []


def loss_of(team: Team, x: torch.Tensor) -> torch.Tensor:
    return team.model(x).mean()


def forgets_the_inner_loop(team: Team, optimizer: Any, step: Any) -> None:
    team.backward(loss_of(team, ROWS))


def steps_after_each_micro_batch(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        team.backward(loss_of(team, x))
        optimizer.step()


def clears_before_each_micro_batch(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        optimizer.zero_grad()
        loss_of(team, x).backward()


def zeroes_before_each_micro_batch(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        optimizer.zero_grad(set_to_none=False)
        team.backward(loss_of(team, x))


def clears_after_each_micro_batch(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        team.backward(loss_of(team, x))
        optimizer.zero_grad()


def weights_only_one_micro_batch(team: Team, optimizer: Any, step: Any) -> None:
    for x, weight in zip(step, (3, None), strict=True):
        team.backward(loss_of(team, x), weight)


def passes_a_negative_weight(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        team.backward(loss_of(team, x), weight=-1)


def reads_the_loss_after_a_plain_backward(team: Team, optimizer: Any, step: Any) -> None:
    for x in step:
        loss_of(team, x).backward()
    print(team.loss)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (forgets_the_inner_loop, "Iterate over them"),
        (steps_after_each_micro_batch, "before the last backward"),
        (clears_before_each_micro_batch, "cleared between two micro-batches"),
        (zeroes_before_each_micro_batch, "cleared between two micro-batches"),
        (clears_after_each_micro_batch, "cleared between two micro-batches"),
        (weights_only_one_micro_batch, "for all micro-batches of a step, or for none"),
        (passes_a_negative_weight, "at least 0"),
        (reads_the_loss_after_a_plain_backward, "instead of team.backward"),
    ],
)
def test_mistakes_with_micro_batches_are_explained(body: Any, expected: str) -> None:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    team = Team(model, optimizer)
    with (
        closing(team.batches(ROWS, 4, micro_batch_size=2)) as steps,
        pytest.raises(ConfigError, match=expected),
    ):
        body(team, optimizer, next(steps))


def test_micro_batches_cannot_be_kept_for_a_later_step() -> None:
    with closing(make_team().batches(ROWS, 2, micro_batch_size=1)) as steps:
        earlier, _ = next(steps), next(steps)
        with pytest.raises(ConfigError, match="belong to an earlier step"):
            next(iter(earlier))


def test_a_step_needs_a_backward_pass_outside_no_sync() -> None:
    team = make_team()
    batches = team.batches(ROWS, 2)
    x = next(batches)
    with team.no_sync():
        loss_of(team, x).backward()
    with pytest.raises(ConfigError, match="Step 0 had no backward"):
        next(batches)
    with pytest.raises(ConfigError, match="inside the `team.batches"):
        team.backward(loss_of(team, x))


def test_a_trainer_that_iterates_over_the_batches_is_pointed_to_its_integration():
    from frogzmq.team.batches import Batches

    batches = Batches((each for each in [1, 2]), 2, lambda: False, lambda: 0)
    with pytest.raises(ConfigError, match=r"prepare_trainer\(trainer\)"):
        eval("list(batches)", {"__name__": "transformers.trainer", "batches": batches})
