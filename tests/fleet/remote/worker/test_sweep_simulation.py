"""Every line with enough retries ends with exactly one result, whatever happens during the sweep."""

from collections import Counter

import pytest
from support.workers.sweep_simulation import SweepSimulation

from frogzmq.base.platform.files import remove_tree
from frogzmq.fleet.remote.launcher import attempts, recording
from frogzmq.fleet.remote.worker.queue.entries import Losses
from frogzmq.fleet.remote.worker.queue.roster import Roster
from frogzmq.fleet.remote.worker.records import JobRecord

SITUATIONS = [
    *(f"loss of {name}" for name in "abcd"),
    "reboot",
    "partition",
    "pause",
    "stop",
    "worker set aside",
    "assignment by a backup",
    "offer for lost results",
    "two attempts finished",
    "finished without retries",
]
RARE_SITUATIONS = ["resumed attempt", "canceled attempt", "forwarded stop", "failed with retries"]


def simulate(directory, seed):
    directory = directory / "run"
    directory.mkdir()
    try:
        world = SweepSimulation(directory, seed)
        world.run()
    except AssertionError as error:
        raise AssertionError(f"Seed {seed}: {error}") from error
    finally:
        remove_tree(directory)
    return world


@pytest.mark.integration
def test_the_invariants_hold_in_every_situation(tmp_path):
    seen = Counter()
    for seed in range(40):
        seen += simulate(tmp_path, seed).seen
        if not (missing := [situation for situation in SITUATIONS if not seen[situation]]):
            break
    assert missing == []


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first_seed", range(0, 1000, 250))
def test_the_invariants_hold_in_1000_sweeps(tmp_path, first_seed):
    """With ``-s``, this prints how often each situation was reached."""
    seen, failures = Counter(), []
    for seed in range(first_seed, first_seed + 250):
        try:
            seen += simulate(tmp_path, seed).seen
        except AssertionError as error:
            failures.append(str(error))
    print(*(f"{count:7,} {situation}" for situation, count in sorted(seen.items())), sep="\n")
    assert not failures, "\n".join(failures)
    assert [situation for situation in SITUATIONS + RARE_SITUATIONS if not seen[situation]] == []


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("mutations", "error"),
    [
        ([(Roster, "is_keeping", lambda *_: True)], "have no result"),
        ([(Roster, "losses", lambda *_: Losses())], "have no result"),
        ([(JobRecord, "forget_variables", lambda _: None)], "are left on the workers"),
        (
            [
                (attempts, "_RESULTS_ORDER", attempts._RESULTS_ORDER[::-1]),
                (recording, "superseded_attempts", lambda _: []),
            ],
            "two results",
        ),
    ],
)
def test_the_checks_notice_a_broken_rule(tmp_path, monkeypatch, mutations, error):
    for target, name, value in mutations:
        monkeypatch.setattr(target, name, value)
    with pytest.raises(AssertionError, match=error):
        [simulate(tmp_path, seed) for seed in range(100)]
