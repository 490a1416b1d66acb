"""Whatever happens to its members, a team computes what one process would of the samples that counted."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.fleet import Fleet, PeerProcess
from support.teams import BATCH, SAMPLES, Learner, Members, Script, Started, X, alone

import frogzmq
from frogzmq.cli.view import Lenient, _jobs

pytestmark = pytest.mark.torch


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with Fleet(tmp_path_factory.mktemp("team")) as fleet:
        yield fleet.start()


@pytest.fixture
def members(peer: PeerProcess) -> Iterator[Members]:
    with closing(Members(peer.runtime_dir)) as made:
        yield made


def check(*ended: Started, epochs: int = 4, before: dict[int, Any] | None = None, exact: bool = True) -> None:
    steps: dict[int, Any] = {}
    for member in ended:
        for step, row in member.steps.items():
            assert row["numbers"] == steps.setdefault(step, row)["numbers"], f"step {step}"
    steps = (before or {}) | steps
    rows = [steps[step] for step in range(len(steps))]
    for epoch in range(epochs):
        assert sorted(i for row in rows if row["epoch"] == epoch for i in row["counted"]) == [*range(SAMPLES)]
    assert max(len(row["counted"]) for row in rows) == BATCH
    assert [member.end for member in ended] == [rows[-1]["numbers"]] * len(ended)
    if exact:
        assert ended[0].end == pytest.approx(alone([row["counted"] for row in rows]), abs=1e-9)


KINDS = {
    "plain": Script(),
    "accumulated": Script(cut_up=True),
    "checkpointed": Script(reentrant=True),
    "stream": Script(stream=True),
    "workers": Script(loader={"num_workers": 1}),
    "batch norm": Script(norm=True),
}


@pytest.mark.parametrize("kind", KINDS)
def test_one_dies_in_backward_and_another_comes(members: Members, kind: str) -> None:
    script = replace(KINDS[kind], epochs=10, crawl=(9, 3))
    a, b, dead = members.start(script, script, replace(script, die=2))
    members.until(lambda: 8 in a.steps)
    (new,) = members.start(replace(script, seed=7))
    members.finish()
    check(a, b, new, epochs=10, exact=not script.norm)
    assert list(a.steps) == list(b.steps) == [*range(len(a.steps))]
    assert len(a.steps[2]["counted"]) == a.steps[2]["share"] + b.steps[2]["share"] < BATCH
    assert new.steps[max(new.steps)]["members"] == 3
    assert f"(pid {dead.process.pid}) is lost at step" in a.said
    assert f"(pid {new.process.pid}) joins at step" in a.said


def test_who_misses_the_end_of_a_step_gets_it_from_the_others(members: Members) -> None:
    team = members.start(Script(), Script(miss=4), Script(miss=27))  # the last of all
    members.finish()
    check(*team)
    assert [len(member.steps) for member in team] == [28] * 3
    assert not any("has the state" in member.said for member in team)


def test_members_that_were_seeded_differently_begin_with_one_state(members: Members) -> None:
    team = members.start(Script(seed=1), Script(seed=2), Script(seed=3))
    members.finish()
    check(*team, exact=False)
    assert [member.steps[0]["members"] for member in team] == [3] * 3


def test_the_faster_takes_more_and_peek_shows_it(members: Members, peer: PeerProcess) -> None:
    fast, slow = members.start(Script(epochs=2, sample_s=0.01), Script(epochs=2, sample_s=0.07))
    seen = peer.wait_for(lambda now: sum(row["share"] > 0 for row in now["teams"]) == 2, 60)
    members.finish()
    check(fast, slow, epochs=2)
    assert fast.steps[9]["share"] > 2 * slow.steps[9]["share"]
    assert sum("samples of each step" in line.plain for line in _jobs(Lenient.of(seen))) == 2


@pytest.mark.parametrize("step", [3, 27])
def test_parameters_that_go_astray_are_mended(members: Members, step: int) -> None:
    a, b, odd = members.start(Script(), Script(), Script(stray=step))
    members.finish()
    check(a, b, exact=step == 27)
    assert odd.end == a.end
    assert (f"(pid {odd.process.pid}) differ at step 10" in a.said) == (step == 3)


@pytest.mark.soak
def test_a_stopped_process_is_left_out_and_comes_back(members: Members) -> None:
    a, b = members.start(*[Script(epochs=10, sample_s=0.004, crawl=(0, 2))] * 2)
    members.until(lambda: 1 in a.steps)
    os.kill(b.process.pid, signal.SIGSTOP)
    members.until(lambda: sum(row["members"] == 1 for row in a.steps.values()) > 4)
    os.kill(b.process.pid, signal.SIGCONT)
    members.finish()
    check(a, b, epochs=10)
    assert "silent for 10 s" in a.said


@pytest.mark.soak
def test_half_of_a_team_waits_if_told_so_but_not_for_who_left(members: Members) -> None:
    waits = Script(team={"alone": "wait", "timeout": 5})
    a, _ = members.start(waits, replace(waits, leave=3))
    members.finish()
    check(a)
    b, _ = members.start(waits, replace(waits, die=3))
    members.finish()
    assert len(b.steps) <= 3
    assert "no step in 5 s (timeout); it waits for more than half of its 2 members" in b.end


def test_who_trains_something_else_is_told_so_and_harms_nobody(members: Members) -> None:
    (a,) = members.start(Script(epochs=10, crawl=(1, 2)))
    members.until(lambda: 2 in a.steps)
    (odd,) = members.start(Script(epochs=5))
    members.until(lambda: odd.pipe.closed)
    members.start(Script(epochs=10))
    members.finish()
    check(a, epochs=10)
    assert all(words in odd.end for words in ("Mismatch", "epochs=10", "epochs=5", "--job"))


def test_after_a_power_cut_the_newest_checkpoint_counts(members: Members, tmp_path: Path) -> None:
    old, new, bad = (Script(team={"checkpoint": frogzmq.Checkpoint(tmp_path / n, steps=4)}) for n in "abc")
    _, last, _ = members.start(replace(old, die=9), replace(new, die=19), replace(bad, die=9))
    members.finish()
    for chunk in (tmp_path / "c" / "chunks").iterdir():
        chunk.write_bytes(b"torn")
    (refused,) = members.start(bad)
    members.finish()
    assert refused.end.startswith("IntegrityError: no checkpoint in")
    team = members.start(old, new, bad)
    members.finish()
    assert {min(member.steps) for member in team} in ({12}, {16})  # 16 may not have reached the disk
    check(*team, before=last.steps)
    (done,) = members.start(bad)
    members.finish()
    assert (done.steps, done.end) == ({}, team[0].end)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_torchs_checkpoints_go_in_and_out(members: Members, tmp_path: Path) -> None:
    kept = frogzmq.Checkpoint(tmp_path)
    learner = Learner(Script())
    given = {"model": learner.model, "optimizer": learner.optimizer, "part3": learner.schedule}
    dcp.save(given, storage_writer=kept.writer(), no_dist=True)
    team = members.start(Script(seed=5, team={"checkpoint": kept}), Script(seed=6))
    members.finish()
    check(*team)
    dcp.load({"model": learner.model, "scaler": learner.scaler}, storage_reader=kept.reader(), no_dist=True)
    assert (learner.numbers(), learner.scaler.get_scale()) == (team[0].end, 16.0)


# ------------------------------------------------------------------------------ over thin lines
def loss_of(numbers: list[float], script: Script) -> float:
    model = Learner(script).model.eval()
    left = iter(numbers)
    for tensor in model.state_dict().values():
        tensor.view(-1).copy_(torch.tensor([next(left) for _ in range(tensor.numel())]))
    return (model(X) - X.sum(1).sin()).square().mean().item()


def test_gradients_in_four_bits_outlive_a_death_and_stay_near_the_exact_ones(members: Members) -> None:
    script = Script(bits=4)
    a, b, _ = members.start(script, script, replace(script, die=2))
    members.finish()
    check(a, b, exact=False)
    exact = alone([row["counted"] for row in a.steps.values()])
    assert a.end != pytest.approx(exact, abs=1e-6)
    assert loss_of(a.end, script) == pytest.approx(loss_of(exact, script), rel=0.01)


APART = Script(epochs=24, sample_s=0.001, diloco={"every": 6, "fragments": 3, "bits": 4})


@pytest.mark.parametrize(
    "more", [{"norm": True}, {"loader": {"num_workers": 1}}], ids=["batch norm", "workers"]
)
@pytest.mark.soak
def test_diloco_goes_on_while_one_dies_and_another_comes(members: Members, more: dict[str, Any]) -> None:
    script = replace(APART, crawl=(16, 3), **more)
    a, b, dead = members.start(script, script, replace(script, die=15))
    members.until(lambda: dead.pipe.closed)
    (new,) = members.start(replace(script, seed=7))
    members.finish()
    assert a.end == b.end == new.end
    assert loss_of(a.end, script) < loss_of(Learner(script).numbers(), script)
    living = a.steps | b.steps | new.steps
    assert len(living) == len(a.steps) + len(b.steps) + len(new.steps) > len(a.steps) + len(b.steps)
    trained = [(row["epoch"], i) for row in (dead.steps | living).values() for i in row["counted"]]
    assert sorted(trained) == [(epoch, i) for epoch in range(script.epochs) for i in range(SAMPLES)]


def test_with_diloco_a_slow_member_counts_and_nobody_waits_for_it(members: Members) -> None:
    script = replace(APART, epochs=20, sample_s=0.002, diloco={"every": 20, "fragments": 4})
    fast, slow = members.start(script, replace(script, sample_s=0.02))
    members.finish()
    assert fast.end == slow.end
    assert len(fast.steps) > 3 * len(slow.steps)
    rows = list(fast.steps.values())
    assert all(own <= row["step"] <= own + len(slow.steps) for own, row in enumerate(rows))
    assert rows[80]["waited_s"] - rows[0]["waited_s"] < 5  # in step with the other: 23 s
    assert any(
        0 < 3 * min(row["shares"].values()) < max(row["shares"].values()) for row in rows if row["shares"]
    )


def test_diloco_goes_on_from_its_checkpoint(members: Members, tmp_path: Path) -> None:
    script = replace(APART, epochs=3, norm=True, team={"checkpoint": tmp_path})
    for each in (script, replace(script, seed=1), replace(script, epochs=5)):
        members.start(each)
        members.finish()
    first, again, longer = members.all
    assert (list(first.steps), list(again.steps), list(longer.steps)) == ([*range(21)], [], [*range(21, 35)])
    assert first.end == again.end != longer.end


def test_a_member_with_another_diloco_is_refused_and_one_may_leave(members: Members) -> None:
    script = replace(APART, epochs=4, crawl=(4, 3))
    stays, leaves = members.start(script, replace(script, leave=3))
    members.until(lambda: leaves.pipe.closed)
    (odd,) = members.start(replace(script, diloco={"every": 7}))
    members.finish()
    assert odd.end.startswith("Mismatch")
    assert len(stays.steps | leaves.steps) == 28
    assert f"(pid {leaves.process.pid}) left" in stays.said
