"""Despite failures and joins, a team computes the same result as one process on the same samples."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch.distributed.checkpoint as dcp
from support.team.scripted import ScriptedMember, ScriptedTeam
from support.team.teams import (
    Learner,
    Script,
    check_diloco_training,
    check_training,
    loss_of,
    single_process_result,
    steps_of,
    train,
)

import frogzmq

pytestmark = pytest.mark.usefixtures("small_buckets")
SHORT = Script(epochs=2)  # Its last step is number 13.


def start(scripted: ScriptedTeam, *scripts: Script, speeds: tuple[float, ...] = ()) -> list[ScriptedMember]:
    return scripted.start(*(partial(train, script) for script in scripts), speeds=speeds)


def run(scripted: ScriptedTeam, *scripts: Script) -> list[ScriptedMember]:
    return scripted.run(*(partial(train, script) for script in scripts))


def sizes_of(member: ScriptedMember) -> list[int]:
    """Return the number of members in each of this member's steps, or 0 for a step that it replayed."""
    return [row["members"] for row in steps_of(member).values()]


KINDS = {
    "plain": Script(),
    "accumulated": Script(micro_batches=True),
    "checkpointed": Script(reentrant=True),
    "stream": Script(stream=True),
    "batch norm": Script(norm=True),
}


@pytest.mark.parametrize("kind", KINDS)
def test_one_member_crashes_in_backward_and_another_joins(scripted: ScriptedTeam, kind: str) -> None:
    script = replace(KINDS[kind], epochs=2)
    a, b, crashed = start(scripted, script, script, replace(script, kill_at=2), speeds=(4, 3, 1))
    scripted.run_to(2)  # all have their shares of the step
    scripted.run_to(9)
    new = scripted.join(partial(train, replace(script, seed=7)))
    scripted.finish()
    check_training(a, b, new, epochs=2, exact=not script.norm)
    assert list(steps_of(a)) == list(steps_of(b)) == [*range(len(steps_of(a)))]
    assert [steps_of(each)[2]["batch_size"] for each in (a, b)] == [8, 6]
    assert len(steps_of(a)[2]["indices"]) == 14
    assert sizes_of(a)[:12] == [3] * 2 + [2] * 8 + [3] * 2
    assert sizes_of(new) == [0] + [3] * (len(steps_of(a)) - 10)
    assert f"{crashed} was lost at step 2" in a.log
    assert f"{new} joined at step 10" in a.log


@pytest.mark.parametrize("step", [0, 4, 13])
def test_the_survivor_finishes_the_step_in_which_the_leader_is_killed(
    scripted: ScriptedTeam, step: int
) -> None:
    leader, survivor = start(scripted, SHORT, SHORT)
    scripted.run_to(step)
    leader.kill()
    scripted.finish()
    check_training(survivor, epochs=2)
    assert sizes_of(survivor).index(1) == step


def test_member_that_missed_the_result_of_a_step_fetches_it(scripted: ScriptedTeam) -> None:
    _, b, c = team = start(scripted, SHORT, SHORT, SHORT)
    for member, step in ((b, 4), (c, 13)):
        scripted.run_to(step)
        member.lose_next_result()
    scripted.finish()
    check_training(*team, epochs=2)
    assert not any(member.sessions[0].loses_result for member in team)
    assert [len(steps_of(member)) for member in team] == [14] * 3
    assert not any("has the state" in member.log for member in team)


def test_members_with_different_seeds_start_from_the_same_state(scripted: ScriptedTeam) -> None:
    team = run(scripted, *(Script(epochs=1, seed=seed) for seed in (1, 2, 3)))
    check_training(*team, epochs=1, exact=False)
    assert [steps_of(member)[0]["members"] for member in team] == [3] * 3


def test_shares_follow_the_speeds(scripted: ScriptedTeam) -> None:
    a, b = start(scripted, SHORT, SHORT, speeds=(3, 1))
    scripted.run_to(7)
    a.speed, b.speed = 1, 7
    scripted.finish()
    check_training(a, b, epochs=2)
    # The speeds are unknown in the first step, and a change counts once it has lasted for two steps.
    assert [steps_of(a)[step]["batch_size"] for step in (0, 1, 7, 8, 9)] == [9, 12, 12, 12, 2]


@pytest.mark.parametrize("step", [3, 13])
def test_diverged_parameters_are_repaired(scripted: ScriptedTeam, step: int) -> None:
    a, b, outlier = run(scripted, SHORT, SHORT, replace(SHORT, diverge_at=step))
    check_training(a, b, epochs=2, exact=step == 13)
    assert outlier.value == a.value
    assert (f"{outlier} differ from the team's at step 10" in a.log) == (step == 3)


def test_suspended_member_is_dropped_and_rejoins(scripted: ScriptedTeam) -> None:
    a, b = start(scripted, SHORT, SHORT)
    scripted.run_to(2)
    b.suspend()
    scripted.advance(9)
    assert "no heartbeat" not in a.log
    scripted.advance(2)
    assert f"{b} was lost at step 2: no heartbeat for 10 s" in a.log
    scripted.run_to(8, a)
    b.resume()
    scripted.run_until(lambda: "has the state of step 8" in b.log, b)
    scripted.catch_up(b)
    scripted.finish()
    check_training(a, b, epochs=2)
    assert sizes_of(a)[:10] == [2] * 2 + [1] * 7 + [2]


def test_alone_wait_blocks_after_a_crash_but_not_after_a_clean_exit(scripted: ScriptedTeam) -> None:
    waits = Script(team={"alone": "wait", "timeout": 30})
    a, _ = run(scripted, waits, replace(waits, leave_at=3))
    check_training(a)
    b, crashed = start(scripted, waits, waits)
    scripted.run_to(3)
    crashed.kill()
    scripted.advance_until(lambda: b.has_exited, b)
    assert len(steps_of(b)) == 3
    assert (
        "No step completed within the timeout of 30 s. Waiting for more than half of the 2 members" in b.error
    )


def test_member_with_a_different_setup_is_refused_without_affecting_the_team(scripted: ScriptedTeam) -> None:
    (a,) = start(scripted, Script())
    scripted.run_to(3)
    outlier = scripted.join(partial(train, Script(epochs=5)))
    b = scripted.join(partial(train, Script()))
    scripted.finish()
    check_training(a, b)
    assert all(text in outlier.error for text in ("Mismatch", "epochs is 5 here, but 4 there", "--job"))


@pytest.mark.integration
def test_team_resumes_from_the_newest_checkpoint_after_all_members_crash(
    scripted: ScriptedTeam, tmp_path: Path
) -> None:
    old, new, bad = (Script(team={"checkpoint": frogzmq.Checkpoint(tmp_path / n, steps=4)}) for n in "abc")
    _, last, _ = run(scripted, replace(old, kill_at=9), replace(new, kill_at=19), replace(bad, kill_at=9))
    for chunk in (tmp_path / "c" / "chunks").iterdir():
        chunk.write_bytes(b"torn")
    (refused,) = run(scripted, bad)
    assert refused.error.startswith(f"IntegrityError: All checkpoints in {tmp_path / 'c'} are damaged.")
    team = run(scripted, old, new, bad)
    assert {min(steps_of(member)) for member in team} == {16}
    check_training(*team, before=steps_of(last))
    (done,) = run(scripted, replace(bad, team=bad.team | {"resume": "always"}))
    assert (steps_of(done), done.value) == ({}, team[0].value)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_torch_distributed_checkpoints_can_be_imported_and_exported(
    scripted: ScriptedTeam, tmp_path: Path
) -> None:
    checkpoint = frogzmq.Checkpoint(tmp_path)
    learner = Learner(Script())
    state = {"model": learner.model, "optimizer": learner.optimizer, "part3": learner.schedule}
    dcp.save(state, storage_writer=checkpoint.writer(), no_dist=True)
    team = run(scripted, Script(seed=5, team={"checkpoint": checkpoint}), Script(seed=6))
    check_training(*team)
    dcp.load(
        {"model": learner.model, "scaler": learner.scaler}, storage_reader=checkpoint.reader(), no_dist=True
    )
    assert (learner.flat_state(), learner.scaler.get_scale()) == (team[0].value, 16.0)


# ------------------------------------------------------------------------------ low-bandwidth training
@pytest.mark.integration
def test_4_bit_gradients_survive_a_crash_and_stay_close_to_exact_training(scripted: ScriptedTeam) -> None:
    script = Script(bits=4)
    a, b, _ = run(scripted, script, script, replace(script, kill_at=2))
    check_training(a, b, exact=False)
    exact = single_process_result([row["indices"] for row in steps_of(a).values()])
    assert a.value != pytest.approx(exact, abs=1e-6)
    assert loss_of(a.value, script) == pytest.approx(loss_of(exact, script), rel=0.01)


DILOCO = Script(epochs=14, diloco={"every": 6, "fragments": 3, "bits": 4})


@pytest.mark.integration
@pytest.mark.parametrize("norm", [False, True], ids=["plain", "batch norm"])
def test_diloco_continues_while_one_member_crashes_and_another_joins(
    scripted: ScriptedTeam, norm: bool
) -> None:
    script = replace(DILOCO, norm=norm)
    a, b, crashed = start(scripted, script, script, script)
    scripted.run_to(15)
    crashed.kill()
    scripted.run_to(20)
    new = scripted.join(partial(train, replace(script, seed=7)))
    scripted.finish()
    check_diloco_training([a, b, new], crashed, script)


@pytest.mark.integration
def test_slow_diloco_member_contributes_without_delaying_the_others(scripted: ScriptedTeam) -> None:
    script = replace(DILOCO, epochs=20, diloco={"every": 20, "fragments": 4})
    fast, slow = start(scripted, script, script, speeds=(100, 10))
    for step in range(1, 9):  # The fast member takes ten steps while the slow one is in the middle of one.
        scripted.run_to(step, slow)
        scripted.run_to(10 * step, fast)
    assert (len(fast.notes), len(slow.notes)) == (80, 8)
    scripted.finish()
    assert fast.value == slow.value
    rows = list(steps_of(fast).values())
    assert all(
        inner_step <= row["step"] <= inner_step + len(steps_of(slow)) for inner_step, row in enumerate(rows)
    )
    assert any(
        0 < 3 * min(row["batch_sizes"].values()) < max(row["batch_sizes"].values())
        for row in rows
        if row["batch_sizes"]
    )


def test_diloco_resumes_from_its_checkpoint(scripted: ScriptedTeam, tmp_path: Path) -> None:
    script = replace(DILOCO, epochs=3, norm=True, team={"checkpoint": tmp_path, "resume": "always"})
    for each in (script, replace(script, seed=1), replace(script, epochs=5)):
        run(scripted, each)
    first, resumed, longer = scripted.all
    assert (list(steps_of(first)), list(steps_of(resumed)), list(steps_of(longer))) == (
        [*range(21)],
        [],
        [*range(21, 35)],
    )
    assert first.value == resumed.value != longer.value


def test_diloco_refuses_different_settings_and_lets_a_member_leave(scripted: ScriptedTeam) -> None:
    script = replace(DILOCO, epochs=4)
    stays, leaves = start(scripted, script, replace(script, leave_at=3))
    scripted.run_to(4)
    outlier = scripted.join(partial(train, replace(script, diloco={"every": 7})))
    scripted.finish()
    assert outlier.error.startswith("Mismatch")
    assert len(steps_of(stays) | steps_of(leaves)) == 28
    assert f"{leaves} left" in stays.log
