"""Despite failures and joins, a team computes the same result as one process on the same samples."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.fleet import PeerProcess
from support.members import Member, Members
from support.teams import BATCH, SAMPLES, Learner, Script, X, single_process_result, start, steps_of

import frogzmq
from frogzmq.cli.view import Lenient, _jobs

pytestmark = pytest.mark.torch


def check_training(
    *finished: Member, epochs: int = 4, before: dict[int, Any] | None = None, exact: bool = True
) -> None:
    """Check that the members agree after every step and used each sample once per epoch.

    ``before`` holds the steps of an earlier run. With ``exact``, also compare with single-process training.
    """
    steps: dict[int, Any] = {}
    for member in finished:
        for step, row in steps_of(member).items():
            assert row["state"] == steps.setdefault(step, row)["state"], f"step {step}"
    steps = (before or {}) | steps
    rows = [steps[step] for step in range(len(steps))]
    for epoch in range(epochs):
        assert sorted(i for row in rows if row["epoch"] == epoch for i in row["indices"]) == [*range(SAMPLES)]
    assert max(len(row["indices"]) for row in rows) == BATCH
    assert [member.value for member in finished] == [rows[-1]["state"]] * len(finished)
    if exact:
        assert finished[0].value == pytest.approx(
            single_process_result([row["indices"] for row in rows]), abs=1e-9
        )


KINDS = {
    "plain": Script(),
    "accumulated": Script(micro_batches=True),
    "checkpointed": Script(reentrant=True),
    "stream": Script(stream=True),
    "workers": Script(loader={"num_workers": 1}),
    "batch norm": Script(norm=True),
}


@pytest.mark.parametrize("kind", KINDS)
def test_one_member_crashes_in_backward_and_another_joins(members: Members, kind: str) -> None:
    script = replace(KINDS[kind], epochs=10, throttle=(9, 3))
    a, b, crashed = start(members, script, script, replace(script, kill_at=2))
    members.wait_until(lambda: 8 in steps_of(a))
    (new,) = start(members, replace(script, seed=7))
    members.finish()
    check_training(a, b, new, epochs=10, exact=not script.norm)
    assert list(steps_of(a)) == list(steps_of(b)) == [*range(len(steps_of(a)))]
    assert (
        len(steps_of(a)[2]["indices"]) == steps_of(a)[2]["batch_size"] + steps_of(b)[2]["batch_size"] < BATCH
    )
    assert steps_of(new)[max(steps_of(new))]["members"] == 3
    assert f"(pid {crashed.pid}) was lost at step" in a.log
    assert f"(pid {new.pid}) joined at step" in a.log


def test_member_that_missed_the_result_of_a_step_fetches_it(members: Members) -> None:
    # Step 27 is the last step.
    team = start(members, Script(), Script(miss_result_at=4), Script(miss_result_at=27))
    members.finish()
    check_training(*team)
    assert [len(steps_of(member)) for member in team] == [28] * 3
    assert not any("has the state" in member.log for member in team)


def test_members_with_different_seeds_start_from_the_same_state(members: Members) -> None:
    team = start(members, Script(seed=1), Script(seed=2), Script(seed=3))
    members.finish()
    check_training(*team, exact=False)
    assert [steps_of(member)[0]["members"] for member in team] == [3] * 3


def test_faster_member_gets_a_larger_batch_and_peek_shows_it(members: Members, peer: PeerProcess) -> None:
    fast, slow = start(members, Script(epochs=2, sample_s=0.01), Script(epochs=2, sample_s=0.07))
    snapshot = peer.wait_for(lambda now: sum(row["share"] > 0 for row in now["teams"]) == 2, 60)
    members.finish()
    check_training(fast, slow, epochs=2)
    assert steps_of(fast)[9]["batch_size"] > 2 * steps_of(slow)[9]["batch_size"]
    assert sum("samples per step" in line.plain for line in _jobs(Lenient.of(snapshot))) == 2


@pytest.mark.parametrize("step", [3, 27])
def test_diverged_parameters_are_repaired(members: Members, step: int) -> None:
    a, b, outlier = start(members, Script(), Script(), Script(diverge_at=step))
    members.finish()
    check_training(a, b, exact=step == 27)
    assert outlier.value == a.value
    assert (f"(pid {outlier.pid}) differ from the team's at step 10" in a.log) == (step == 3)


@pytest.mark.soak
def test_suspended_member_is_dropped_and_rejoins(members: Members) -> None:
    a, b = start(members, *[Script(epochs=10, sample_s=0.004, throttle=(0, 2))] * 2)
    members.wait_until(lambda: 1 in steps_of(a))
    os.kill(b.pid, signal.SIGSTOP)
    members.wait_until(lambda: sum(row["members"] == 1 for row in steps_of(a).values()) > 4)
    os.kill(b.pid, signal.SIGCONT)
    members.finish()
    check_training(a, b, epochs=10)
    assert "no heartbeat for 10 s" in a.log


@pytest.mark.soak
def test_alone_wait_blocks_after_a_crash_but_not_after_a_clean_exit(members: Members) -> None:
    waits = Script(team={"alone": "wait", "timeout": 5})
    a, _ = start(members, waits, replace(waits, leave_at=3))
    members.finish()
    check_training(a)
    b, _ = start(members, waits, replace(waits, kill_at=3))
    members.finish()
    assert len(steps_of(b)) <= 3
    assert (
        "No step completed within the timeout of 5 s. Waiting for more than half of the 2 members" in b.error
    )


def test_member_with_a_different_setup_is_refused_without_affecting_the_team(members: Members) -> None:
    (a,) = start(members, Script(epochs=10, throttle=(1, 2)))
    members.wait_until(lambda: 2 in steps_of(a))
    (outlier,) = start(members, Script(epochs=5))
    members.wait_until(lambda: outlier.has_exited)
    start(members, Script(epochs=10))
    members.finish()
    check_training(a, epochs=10)
    assert all(text in outlier.error for text in ("Mismatch", "epochs is 5 here, but 10 there", "--job"))


def test_team_resumes_from_the_newest_checkpoint_after_all_members_crash(
    members: Members, tmp_path: Path
) -> None:
    old, new, bad = (Script(team={"checkpoint": frogzmq.Checkpoint(tmp_path / n, steps=4)}) for n in "abc")
    _, last, _ = start(members, replace(old, kill_at=9), replace(new, kill_at=19), replace(bad, kill_at=9))
    members.finish()
    for chunk in (tmp_path / "c" / "chunks").iterdir():
        chunk.write_bytes(b"torn")
    (refused,) = start(members, bad)
    members.finish()
    assert refused.error.startswith(f"IntegrityError: All checkpoints in {tmp_path / 'c'} are damaged.")
    team = start(members, old, new, bad)
    members.finish()
    assert {min(steps_of(member)) for member in team} == {16}
    check_training(*team, before=steps_of(last))
    (done,) = start(members, bad)
    members.finish()
    assert (steps_of(done), done.value) == ({}, team[0].value)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_torch_distributed_checkpoints_can_be_imported_and_exported(members: Members, tmp_path: Path) -> None:
    checkpoint = frogzmq.Checkpoint(tmp_path)
    learner = Learner(Script())
    state = {"model": learner.model, "optimizer": learner.optimizer, "part3": learner.schedule}
    dcp.save(state, storage_writer=checkpoint.writer(), no_dist=True)
    team = start(members, Script(seed=5, team={"checkpoint": checkpoint}), Script(seed=6))
    members.finish()
    check_training(*team)
    dcp.load(
        {"model": learner.model, "scaler": learner.scaler}, storage_reader=checkpoint.reader(), no_dist=True
    )
    assert (learner.flat_state(), learner.scaler.get_scale()) == (team[0].value, 16.0)


# ------------------------------------------------------------------------------ low-bandwidth training
def loss_of(flat_state: list[float], script: Script) -> float:
    model = Learner(script).model.eval()
    values = iter(flat_state)
    for tensor in model.state_dict().values():
        tensor.view(-1).copy_(torch.tensor([next(values) for _ in range(tensor.numel())]))
    return (model(X) - X.sum(1).sin()).square().mean().item()


def test_4_bit_gradients_survive_a_crash_and_stay_close_to_exact_training(members: Members) -> None:
    script = Script(bits=4)
    a, b, _ = start(members, script, script, replace(script, kill_at=2))
    members.finish()
    check_training(a, b, exact=False)
    exact = single_process_result([row["indices"] for row in steps_of(a).values()])
    assert a.value != pytest.approx(exact, abs=1e-6)
    assert loss_of(a.value, script) == pytest.approx(loss_of(exact, script), rel=0.01)


DILOCO = Script(epochs=24, sample_s=0.001, diloco={"every": 6, "fragments": 3, "bits": 4})


@pytest.mark.parametrize(
    "options", [{"norm": True}, {"loader": {"num_workers": 1}}], ids=["batch norm", "workers"]
)
@pytest.mark.soak
def test_diloco_continues_while_one_member_crashes_and_another_joins(
    members: Members, options: dict[str, Any]
) -> None:
    script = replace(DILOCO, throttle=(16, 3), **options)
    a, b, crashed = start(members, script, script, replace(script, kill_at=15))
    members.wait_until(lambda: crashed.has_exited)
    (new,) = start(members, replace(script, seed=7))
    members.finish()
    assert a.value == b.value == new.value
    assert loss_of(a.value, script) < loss_of(Learner(script).flat_state(), script)
    survivor_steps = steps_of(a) | steps_of(b) | steps_of(new)
    assert (
        len(survivor_steps)
        == len(steps_of(a)) + len(steps_of(b)) + len(steps_of(new))
        > len(steps_of(a)) + len(steps_of(b))
    )
    trained = [
        (row["epoch"], i) for row in (steps_of(crashed) | survivor_steps).values() for i in row["indices"]
    ]
    assert sorted(trained) == [(epoch, i) for epoch in range(script.epochs) for i in range(SAMPLES)]


def test_slow_diloco_member_contributes_without_delaying_the_others(members: Members) -> None:
    script = replace(DILOCO, epochs=20, sample_s=0.002, diloco={"every": 20, "fragments": 4})
    fast, slow = start(members, script, replace(script, sample_s=0.02))
    members.finish()
    assert fast.value == slow.value
    assert len(steps_of(fast)) > 3 * len(steps_of(slow))
    rows = list(steps_of(fast).values())
    assert all(
        inner_step <= row["step"] <= inner_step + len(steps_of(slow)) for inner_step, row in enumerate(rows)
    )
    assert rows[80]["waited_s"] - rows[0]["waited_s"] < 5  # Synchronous training would wait 23 s.
    assert any(
        0 < 3 * min(row["batch_sizes"].values()) < max(row["batch_sizes"].values())
        for row in rows
        if row["batch_sizes"]
    )


def test_diloco_resumes_from_its_checkpoint(members: Members, tmp_path: Path) -> None:
    script = replace(DILOCO, epochs=3, norm=True, team={"checkpoint": tmp_path})
    for each in (script, replace(script, seed=1), replace(script, epochs=5)):
        start(members, each)
        members.finish()
    first, resumed, longer = members.all
    assert (list(steps_of(first)), list(steps_of(resumed)), list(steps_of(longer))) == (
        [*range(21)],
        [],
        [*range(21, 35)],
    )
    assert first.value == resumed.value != longer.value


def test_diloco_refuses_different_settings_and_lets_a_member_leave(members: Members) -> None:
    script = replace(DILOCO, epochs=4, throttle=(4, 3))
    stays, leaves = start(members, script, replace(script, leave_at=3))
    members.wait_until(lambda: leaves.has_exited)
    (outlier,) = start(members, replace(script, diloco={"every": 7}))
    members.finish()
    assert outlier.error.startswith("Mismatch")
    assert len(steps_of(stays) | steps_of(leaves)) == 28
    assert f"(pid {leaves.pid}) left" in stays.log
