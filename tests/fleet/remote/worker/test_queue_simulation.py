"""No queued job is assigned twice, lost or stuck, whatever happens to the workers and the network."""

from collections import Counter

import pytest
from support.workers.queue_simulation import Simulation

from frogzmq.base.platform.files import remove_tree
from frogzmq.fabric.wire.launch import QueueProgress
from frogzmq.fleet.remote.worker import occupancy
from frogzmq.fleet.remote.worker.queue.claims import Claims
from frogzmq.fleet.remote.worker.queue.driver import JobQueue
from frogzmq.fleet.remote.worker.queue.fair_share import FairShare
from frogzmq.fleet.remote.worker.queue.roster import Choice, Roster

KINDS = ["whole-machine job", *(f"job with {count} GPUs" for count in (1, 2, 3))]
KINDS += ["fixed job", "N:N job", "MIN:MAX job"]
SITUATIONS = [
    *(f"{kind} finished" for kind in KINDS),
    *(f"{fate} {message}" for fate in ("lost", "late") for message in ("request", "reply")),
    "one-way partition",
    "clock jump",
    "jobs side by side",
    "join",
    "pause of a running job",
    "start after a pause or crash",
    "restart of a keeper",
    "restart of a busy worker",
    "stop of a waiting job",
    "stop of an assigned job",
    "repeated instruction",
    "instruction for a job that was pruned",
    "failed write of the queue",
    "crash between the write and the queue reply",
]
RARE_SITUATIONS = [
    "job passes one that needs an offline machine",
    "direct launch during a claim",
    "crash between the write and the orders reply",
    "fixed job timed out",
    "N:N job timed out",
    "failed after a fault",
]


def simulate(directory, seed):
    """Every fifth seed has no faults."""
    directory = directory / "run"
    directory.mkdir()
    try:
        simulation = Simulation(directory, seed, is_calm=seed % 5 == 0)
        simulation.run()
    except AssertionError as error:
        raise AssertionError(f"Seed {seed}: {error}") from error
    finally:
        remove_tree(directory)
    return simulation


@pytest.mark.integration
def test_the_invariants_hold_in_every_situation(tmp_path):
    """The crash points depend on the file system and on Python's version, and so does the number of seeds."""
    seen = Counter()
    for seed in range(60):
        seen += simulate(tmp_path, seed).seen
        if not (missing := [situation for situation in SITUATIONS if not seen[situation]]):
            break
    assert missing == []


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_the_invariants_hold_in_1000_schedules(tmp_path):
    """With ``-s``, this prints how often each situation was reached."""
    seen, slowest_start_s, failures = Counter(), 0.0, []
    for seed in range(1000):
        try:
            simulation = simulate(tmp_path, seed)
        except AssertionError as error:
            failures.append(str(error))
            continue
        seen += simulation.seen
        slowest_start_s = max(slowest_start_s, simulation.slowest_start_s)
    print(*(f"{count:7,} {situation}" for situation, count in sorted(seen.items())), sep="\n")
    print(f"Without faults, every job started within {slowest_start_s:.0f} s of its workers being free.")
    assert not failures, "\n".join(failures)
    assert [situation for situation in SITUATIONS + RARE_SITUATIONS if not seen[situation]] == []
    assert seen["timed out"] < 0.02 * seen["queued for several machines, with faults"]


def test_a_seed_determines_the_run(tmp_path):
    assert simulate(tmp_path, 1).trace == simulate(tmp_path, 1).trace


def never_withdraw(self, fits, wanted=Claims._wanted):
    return self._held or wanted(self, fits)


def store_no_assignment(self, batch, entries, write=JobQueue._write):
    write(
        self,
        batch,
        [
            entry.model_copy(update={"progress": QueueProgress()}) if entry.order.ciphertext else entry
            for entry in entries
        ],
    )


def store_nothing(self, batch, entries):
    pass


def share_devices(gpus, total, held, excluded, allocate=occupancy.allocate):
    devices = allocate(gpus, total, held)
    return devices and list(range(gpus))


def rank_the_newest_first(self, owner, offer, rank=FairShare.rank):
    return rank(self, owner, offer)._replace(queued_at=-offer.queued_at)


def ignore_shortages(self, needs, now):
    return Choice(frozenset(peer for peer in needs.workers if not self.obstacle(needs, peer, now)))


@pytest.mark.table("simulations", in_ci=["Claims-has_changed-<lambda>-0-spin"])
@pytest.mark.parametrize(
    ("target", "name", "mutation", "first_seed", "error"),
    [
        (Claims, "_wanted", never_withdraw, 6, "stuck|does not start|overtook"),
        (Claims, "has_changed", lambda *_: True, 0, "spin"),
        (JobQueue, "_write", store_no_assignment, 11, "assigned twice"),
        (JobQueue, "_write", store_nothing, 2, "stuck or lost"),
        (Roster, "choose", ignore_shortages, 20, "does not start"),
        (FairShare, "rank", rank_the_newest_first, 0, "overtook|does not start"),
        (occupancy, "allocate", share_devices, 0, "same device"),
    ],
)
def test_the_checks_notice_a_broken_rule(tmp_path, monkeypatch, target, name, mutation, first_seed, error):
    """The first seed usually fails. If the schedules change, a later one does."""
    monkeypatch.setattr(target, name, mutation)
    with pytest.raises(AssertionError, match=error):
        [simulate(tmp_path, seed) for seed in range(first_seed, first_seed + 100)]
