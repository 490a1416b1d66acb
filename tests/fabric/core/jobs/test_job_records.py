"""Tests of job records on long-running peers: reruns, failures, pauses, full tables and denied machines."""

from __future__ import annotations

from functools import partial
from itertools import permutations

import pytest
from support.simulation.cluster_life import PairedCluster, Process, formed

from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.events import Received
from frogzmq.fabric.wire.messages.connections import Hello
from frogzmq.fabric.wire.messages.jobs import JobFormed, JobRecordMessage, ParticipantGone

pytestmark = pytest.mark.integration


def holders(cluster: PairedCluster, job: str, owner: str) -> str:
    """Return the names of the running machines that hold the owner's record of the job."""
    key = (job, cluster.peers[owner].id)
    running = [peer for peer in cluster.peers.values() if peer.alive]
    return "".join(peer.name for peer in running if key in peer.core.jobs.directory.records)


def record(cluster: PairedCluster, at: str, job: str, owner: str) -> JobRecordMessage:
    return cluster.peers[at].core.jobs.directory.eligible_records(job)[cluster.peers[owner].id]


def deliver(cluster: PairedCluster, source: str, target: str, message: JobRecordMessage) -> None:
    sender = cluster.peers[source]
    cluster.peers[target].event(Received(sender.id, sender.me.instance, b"", message))


def start_job(cluster: PairedCluster, job: str, names: str, **options: object) -> list[Process]:
    processes = cluster.launch(job, names, **options)
    cluster.world.run(lambda: formed(processes), limit_s=5)
    cluster.world.advance(2)
    return processes


def assert_idle(cluster: PairedCluster) -> None:
    assert {name: cluster.table_sizes(name) for name in cluster.peers} == {name: {} for name in cluster.peers}


# ---------------------------------------------------------------------------- versions
@pytest.mark.parametrize("gap_s", [1, 58, 59.5, 61, 80, 400])
def test_job_can_be_rerun_after_any_idle_period(gap_s: float) -> None:
    cluster = PairedCluster(3)
    versions = []
    for _ in range(3):
        cluster.run_job("train", "ABC")
        versions.append(record(cluster, "A", "train", "A").version)
        cluster.world.advance(gap_s)
    assert versions == sorted(set(versions))


@pytest.mark.parametrize("down_s", [0.5, 30])
def test_machine_that_restarts_with_its_clock_set_back_can_join_immediately(down_s: float) -> None:
    cluster = PairedCluster(10)
    cluster.become_guests()
    cluster.world.advance(60)
    processes = start_job(cluster, "train", "AB")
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
    if down_s < 1:  # The old record had not expired, so the new version had to exceed it.
        assert record(cluster, "A", "train", "A").version > before


def test_owner_refutes_a_stale_record_that_it_dropped_long_ago() -> None:
    cluster = PairedCluster(4)
    processes = start_job(cluster, "train", "AB")
    stale = record(cluster, "C", "train", "A")
    cluster.end(processes)
    cluster.world.advance(100)
    assert not holders(cluster, "train", "A")
    deliver(cluster, "D", "C", stale)  # Simulate D having been suspended in the meantime.
    assert record(cluster, "C", "train", "A").participants
    cluster.world.advance(1)
    assert not record(cluster, "C", "train", "A").participants
    cluster.run_job("train", "CD")


def test_waiting_job_reports_paired_machines_that_are_offline_or_run_another_version() -> None:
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
        "Job 'train' has 1 of 3 participants: A. "
        f"{other_protocol_text(2, 'B')} "
        "This machine is not connected to C. Run `frogzmq doctor C` to find out why."
    ]


# --------------------------------------------------------------------------- lifetimes
def test_machine_that_boots_late_does_not_extend_the_lifetime_of_a_record() -> None:
    cluster = PairedCluster(4)
    cluster.crash("D")
    cluster.run_job("train", "AB")
    cluster.world.advance(45)
    cluster.boot("D")
    cluster.world.advance(5)
    assert holders(cluster, "train", "A") == "ABCD"
    cluster.world.advance(15)
    assert not holders(cluster, "train", "A")


def test_records_of_a_running_job_do_not_expire() -> None:
    cluster = PairedCluster(3)
    processes = start_job(cluster, "train", "AB")
    for _ in range(100):
        cluster.world.advance(10)
        assert holders(cluster, "train", "A") == "ABC"
    assert not any(process.received(ParticipantGone) for process in processes)


@pytest.mark.parametrize("power_cut", [False, True])
def test_crash_frees_the_job_name_on_machines_without_a_direct_connection(power_cut: bool) -> None:
    cluster = PairedCluster(10)
    cluster.become_guests()
    cluster.world.advance(60)
    assert not cluster.peers["B"].core.peers.is_up(cluster.peers["A"].id)
    start_job(cluster, "train", "ADF")
    assert holders(cluster, "train", "A") == "ABCDEFGHIJ"
    cluster.crash("A", power_cut=power_cut)
    cluster.world.advance(30)
    assert not holders(cluster, "train", "A")
    cluster.run_job("train", "BC")
    cluster.boot("A")
    cluster.run_job("train", "DF")


@pytest.mark.parametrize("pause_s", [20, 70, 400, 4000])
@pytest.mark.parametrize("clock_stopped", [False, True])
def test_team_members_reconnect_after_a_pause(pause_s: float, clock_stopped: bool) -> None:
    cluster = PairedCluster(2)
    members = cluster.launch("team", "AB", member=True)
    cluster.world.advance(1)
    cluster.peers["B"].pause()
    cluster.world.advance(pause_s)
    cluster.peers["B"].resume(clock_stopped=clock_stopped)
    cluster.world.advance(10)
    assert cluster.heartbeats(members) == {"A": {"A", "B"}, "B": {"A", "B"}}


def test_job_survives_a_pause_of_all_machines_longer_than_any_record_lifetime() -> None:
    cluster = PairedCluster(2)
    processes = start_job(cluster, "train", "AB")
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


def test_job_forms_after_a_partition_so_long_that_both_sides_dropped_each_other() -> None:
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
def test_sweep_that_overflows_the_table_evicts_finished_jobs_and_warns_once() -> None:
    cluster = PairedCluster(4)
    for peer in cluster.peers.values():
        peer.core.jobs.directory.capacity = 40
    start_job(cluster, "long", "AB")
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


def test_table_full_of_running_jobs_warns_and_still_starts_a_local_job() -> None:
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
    assert cluster.network.sent_bytes["C", "A"] - before < 60_000, "anti-entropy must back off"


# ------------------------------------------------------------------------------ denials
def deny(cluster: PairedCluster, by: str, target: str, *, denied: bool = True) -> None:
    cluster.call(by, partial(cluster.peers[by].core.deny, cluster.peers[target].id, denied=denied))
    cluster.world.advance(1)


@pytest.mark.parametrize(("denier", "denied", "third"), list(permutations("ABC")))
@pytest.mark.parametrize("same_rank", [False, True])
def test_denied_machine_does_not_displace_the_machine_that_denied_it(
    denier: str, denied: str, third: str, same_rank: bool
) -> None:
    cluster = PairedCluster(3)
    deny(cluster, denier, denied)
    requested_rank = 0 if same_rank else -1
    excluded, admitted = cluster.launch("train", [denied, denier], size=2, node_rank=requested_rank)
    cluster.world.advance(3)
    (other,) = cluster.launch("train", [third], size=2)
    cluster.world.advance(8)
    assert formed([admitted, other])
    assert not excluded.received(JobFormed)
    reason = f"because {denier} has denied it. To undo this, run `frogzmq allow {denied}` on {denier}"
    assert reason in excluded.notes()[-1]


def test_job_on_a_denied_machine_does_not_block_the_job_name() -> None:
    cluster = PairedCluster(3)
    deny(cluster, "A", "C")
    start_job(cluster, "train", "C")
    cluster.run_job("train", "AB")


def test_denied_machine_is_excluded_from_a_team_until_allowed_and_all_members_log_why() -> None:
    cluster = PairedCluster(3)
    members = cluster.launch("team", "ABC", member=True)
    for _ in range(30):
        cluster.heartbeats(members)
    assert not any(member.notes() for member in members)
    deny(cluster, "A", "C")
    for _ in range(60):
        senders = cluster.heartbeats(members)
    assert senders == {"A": {"A", "B"}, "B": {"A", "B"}, "C": {"C"}}
    reason = "is not in this team. C is excluded from the job because A has denied it"
    assert [[reason in note for note in member.notes()] for member in members] == [[True], [True], [True] * 2]
    assert reason in cluster.warnings["B"][0]
    deny(cluster, "A", "C", denied=False)
    cluster.world.advance(5)
    assert cluster.heartbeats(members) == {name: set("ABC") for name in "ABC"}


def test_team_members_without_a_connection_to_each_other_both_log_it() -> None:
    cluster = PairedCluster(3)
    cluster.network.partition("A", "C")
    cluster.disconnect("A", "C")
    cluster.world.advance(30)
    members = cluster.launch("team", "AC", member=True)
    for _ in range(80):
        cluster.heartbeats(members)
    for member, local, remote in zip(members, "AC", "CA", strict=True):
        assert member.notes() == [
            f"{remote} runs the same job but is not in this team. {local} has no connection to it. "
            f"Run `frogzmq doctor {remote}` to check the connection."
        ]
    before = cluster.peers["A"].core.membership.swim.dissemination.incarnation
    cluster.world.advance(300)
    assert cluster.peers["A"].core.membership.swim.dissemination.incarnation == before, (
        "indirect probes through B must keep A from being suspected"
    )
