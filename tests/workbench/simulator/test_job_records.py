"""Job records on long-lived paired machines: second runs, failures, pauses, full tables and denials."""

from __future__ import annotations

from functools import partial
from itertools import permutations

import pytest
from support.cluster_life import PairedCluster, Process, formed

from frogzmq.core.events import Received
from frogzmq.wire.local import JobFormed, ParticipantGone
from frogzmq.wire.messages import Hello, JobRecordMessage


def holders(cluster: PairedCluster, job: str, owner: str) -> str:
    """The running machines that have a record of that job and owner."""
    key = (job, cluster.peers[owner].id)
    running = [peer for peer in cluster.peers.values() if peer.alive]
    return "".join(peer.name for peer in running if key in peer.core.jobs.directory.records)


def record(cluster: PairedCluster, at: str, job: str, owner: str) -> JobRecordMessage:
    return cluster.peers[at].core.jobs.directory.eligible_records(job)[cluster.peers[owner].id]


def deliver(cluster: PairedCluster, source: str, target: str, row: JobRecordMessage) -> None:
    sender = cluster.peers[source]
    cluster.peers[target].event(Received(sender.id, sender.me.instance, b"", row))


def started(cluster: PairedCluster, job: str, names: str, **options: object) -> list[Process]:
    processes = cluster.launch(job, names, **options)
    cluster.world.run(lambda: formed(processes), limit_s=5)
    cluster.world.advance(2)
    return processes


def assert_idle(cluster: PairedCluster) -> None:
    assert {name: cluster.table_sizes(name) for name in cluster.peers} == {name: {} for name in cluster.peers}


# ---------------------------------------------------------------------------- versions
@pytest.mark.parametrize("gap_s", [1, 58, 59.5, 61, 80, 400])
def test_a_job_runs_again_after_any_idle_gap(gap_s: float) -> None:
    cluster = PairedCluster(3)
    versions = []
    for _ in range(3):
        cluster.run_job("train", "ABC")
        versions.append(record(cluster, "A", "train", "A").version)
        cluster.world.advance(gap_s)
    assert versions == sorted(set(versions))


@pytest.mark.parametrize("down_s", [0.5, 30])
def test_a_machine_that_restarts_with_its_clock_set_back_takes_part_at_once(down_s: float) -> None:
    cluster = PairedCluster(10)
    cluster.world.advance(60)
    processes = started(cluster, "train", "AB")
    before = record(cluster, "A", "train", "A").version
    cluster.crash("A")
    cluster.end(processes)
    cluster.world.advance(down_s)
    cluster.peers["A"].wall_clock_error_s = -86_400.0
    cluster.boot("A")
    cluster.world.advance(1)
    cluster.run_job("train", "AB")
    cluster.world.advance(20)
    new = cluster.peers["A"].me
    for name, peer in cluster.peers.items():
        assert peer.core.membership.members.records[new.peer].who == new, name
        assert record(cluster, name, "train", "A").who == new
    if down_s < 1:  # the old record was still around, so the new ones had to exceed it
        assert record(cluster, "A", "train", "A").version > before


def test_the_owner_refutes_a_stale_record_that_it_has_long_dropped() -> None:
    cluster = PairedCluster(4)
    processes = started(cluster, "train", "AB")
    stale = record(cluster, "C", "train", "A")
    cluster.end(processes)
    cluster.world.advance(100)
    assert not holders(cluster, "train", "A")
    deliver(cluster, "D", "C", stale)  # as if D had been suspended since then
    assert record(cluster, "C", "train", "A").parties
    cluster.world.advance(1)
    assert not record(cluster, "C", "train", "A").parties
    cluster.run_job("train", "CD")


def test_a_waiting_job_names_paired_machines_that_are_off_or_run_another_release() -> None:
    cluster = PairedCluster(3)

    def answer_in_another_protocol(event: object) -> None:
        if isinstance(event, Received) and isinstance(event.message, Hello):
            link = event.route.decode().split()[1]
            cluster.call("A", partial(cluster.peers["A"].core.on_version_mismatch, link, 2))

    cluster.crash("C")
    cluster.peers["B"].pause()
    cluster.peers["B"].event = answer_in_another_protocol
    cluster.disconnect("A", "B")
    cluster.world.advance(30)
    (process,) = cluster.launch("train", "A", size=3)
    cluster.world.advance(3)
    assert process.notes() == [
        "job 'train': 1 of 3 here: A; another frogzmq release runs on B: install the same one; "
        "not connected to C (`frogzmq doctor C` shows why)"
    ]


# --------------------------------------------------------------------------- lifetimes
def test_a_machine_that_boots_late_does_not_prolong_a_record() -> None:
    cluster = PairedCluster(4)
    cluster.crash("D")
    cluster.run_job("train", "AB")
    cluster.world.advance(45)
    cluster.boot("D")
    cluster.world.advance(5)
    assert holders(cluster, "train", "A") == "ABCD"
    cluster.world.advance(15)
    assert not holders(cluster, "train", "A")


def test_the_records_of_a_running_job_outlive_their_lifetime() -> None:
    cluster = PairedCluster(3)
    processes = started(cluster, "train", "AB")
    for _ in range(100):
        cluster.world.advance(10)
        assert holders(cluster, "train", "A") == "ABC"
    assert not any(process.received(ParticipantGone) for process in processes)


@pytest.mark.parametrize("power_cut", [False, True])
def test_a_crashed_machine_frees_its_job_name_on_machines_without_a_link_to_it(power_cut: bool) -> None:
    cluster = PairedCluster(10)
    cluster.world.advance(60)
    assert not cluster.peers["B"].core.peers.is_up(cluster.peers["A"].id)
    started(cluster, "train", "ADF")
    assert holders(cluster, "train", "A") == "ABCDEFGHIJ"
    cluster.crash("A", power_cut=power_cut)
    cluster.world.advance(30)
    assert not holders(cluster, "train", "A")
    cluster.run_job("train", "BC")
    cluster.boot("A")
    cluster.run_job("train", "DF")


@pytest.mark.parametrize("pause_s", [20, 70, 400, 4000])
@pytest.mark.parametrize("clock_stopped", [False, True])
def test_a_team_reunites_after_a_pause(pause_s: float, clock_stopped: bool) -> None:
    cluster = PairedCluster(2)
    members = cluster.launch("team", "AB", member=True)
    cluster.world.advance(1)
    cluster.peers["B"].pause()
    cluster.world.advance(pause_s)
    cluster.peers["B"].resume(clock_stopped=clock_stopped)
    cluster.world.advance(10)
    assert cluster.heartbeats(members) == {"A": {"A", "B"}, "B": {"A", "B"}}


def test_a_job_survives_when_all_its_machines_are_paused_for_longer_than_any_lifetime() -> None:
    cluster = PairedCluster(2)
    processes = started(cluster, "train", "AB")
    for peer in cluster.peers.values():
        peer.pause()
    cluster.world.advance(1000)
    for peer in cluster.peers.values():
        peer.resume()
        cluster.world.advance(0.3)
    cluster.world.advance(30)
    assert not any(process.received(ParticipantGone) for process in processes)
    cluster.end(processes)
    cluster.world.advance(80)
    assert_idle(cluster)


def test_halves_that_have_forgotten_each_other_run_a_job_together_again() -> None:
    cluster = PairedCluster(4)
    members = cluster.launch("team", "AC", member=True)
    pairs = [(one, other) for one in "AB" for other in "CD"]
    for pair in pairs:
        cluster.network.partition(*pair)
        cluster.disconnect(*pair)
    cluster.world.advance(4000)
    assert len(cluster.peers["A"].core.membership.members.records) == 2
    for pair in pairs:
        cluster.network.heal(*pair)
    cluster.run_job("train", "ABCD", limit_s=40)
    assert cluster.heartbeats(members) == {"A": {"A", "C"}, "C": {"A", "C"}}


# -------------------------------------------------------------------------- full tables
def test_a_sweep_that_overflows_the_table_evicts_finished_jobs_and_is_reported_once() -> None:
    cluster = PairedCluster(4)
    for peer in cluster.peers.values():
        peer.core.jobs.directory.capacity = 40
    started(cluster, "long", "AB")
    for number in range(30):
        cluster.run_job(f"lr-{number}", "ABCD")
        assert all(len(peer.core.jobs.directory.records) <= 40 for peer in cluster.peers.values())
    assert holders(cluster, "long", "A") == "ABCD"
    for name, warnings in cluster.warnings.items():
        (warning,) = warnings
        assert warning.startswith(f"The job table of {name} is full (40 records")
    cluster.end(list(cluster.processes.values()))
    cluster.world.advance(80)
    assert_idle(cluster)


def test_a_table_full_of_running_jobs_says_so_and_still_starts_this_machines_job() -> None:
    cluster = PairedCluster(3)
    for name in "AB":
        cluster.peers[name].core.jobs.directory.capacity = 10
    for number in range(15):
        cluster.launch(f"job-{number}", "C")
    cluster.run_job("train", "AB")
    assert "records of running jobs were dropped" in cluster.warnings["A"][0]
    cluster.world.advance(120)
    before = cluster.network.sent_bytes["C", "A"]
    cluster.world.advance(60)
    assert cluster.network.sent_bytes["C", "A"] - before < 60_000, "the difference is retried with backoff"


# ------------------------------------------------------------------------------ denials
def deny(cluster: PairedCluster, by: str, whom: str, *, denied: bool = True) -> None:
    cluster.call(by, partial(cluster.peers[by].core.deny, cluster.peers[whom].id, denied=denied))
    cluster.world.advance(1)


@pytest.mark.parametrize(("denier", "denied", "third"), list(permutations("ABC")))
@pytest.mark.parametrize("same_rank", [False, True])
def test_a_denied_machine_does_not_displace_the_one_that_denied_it(
    denier: str, denied: str, third: str, same_rank: bool
) -> None:
    cluster = PairedCluster(3)
    deny(cluster, denier, denied)
    place = 0 if same_rank else -1
    outsider, wanted = cluster.launch("train", [denied, denier], size=2, place=place)
    cluster.world.advance(3)
    (other,) = cluster.launch("train", [third], size=2)
    cluster.world.advance(8)
    assert formed([wanted, other])
    assert not outsider.received(JobFormed)
    assert f"because {denier} has denied it (`frogzmq allow {denied}` on {denier}" in outsider.notes()[-1]


def test_a_job_that_a_denied_machine_runs_does_not_block_the_name() -> None:
    cluster = PairedCluster(3)
    deny(cluster, "A", "C")
    started(cluster, "train", "C")
    cluster.run_job("train", "AB")


def test_a_team_logs_on_every_side_why_a_denied_machine_is_not_in_it_until_it_is_allowed() -> None:
    cluster = PairedCluster(3)
    members = cluster.launch("team", "ABC", member=True)
    for _ in range(30):
        cluster.heartbeats(members)
    assert not any(member.notes() for member in members)
    deny(cluster, "A", "C")
    for _ in range(60):
        heard = cluster.heartbeats(members)
    assert heard == {"A": {"A", "B"}, "B": {"A", "B"}, "C": {"C"}}
    reason = "is not in this team: C is kept out of the job because A has denied it"
    assert [[reason in note for note in member.notes()] for member in members] == [[True], [True], [True] * 2]
    assert reason in cluster.warnings["B"][0]
    deny(cluster, "A", "C", denied=False)
    cluster.world.advance(5)
    assert cluster.heartbeats(members) == {name: set("ABC") for name in "ABC"}


def test_both_sides_log_that_they_have_no_connection_to_each_other() -> None:
    cluster = PairedCluster(3)
    cluster.network.partition("A", "C")
    cluster.disconnect("A", "C")
    cluster.world.advance(30)
    members = cluster.launch("team", "AC", member=True)
    for _ in range(80):
        cluster.heartbeats(members)
    for member, here, there in zip(members, "AC", "CA", strict=True):
        assert member.notes() == [
            f"{there} runs the same job but is not in this team: {here} has no connection to it; "
            f"`frogzmq doctor {there}` checks the connection."
        ]
    before = cluster.peers["A"].core.membership.swim.dissemination.incarnation
    cluster.world.advance(300)
    assert cluster.peers["A"].core.membership.swim.dissemination.incarnation == before, "B vouches for A"
