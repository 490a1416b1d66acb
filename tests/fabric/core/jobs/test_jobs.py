"""Tests of rendezvous rounds and their key-value stores, with simulated machine and link failures."""

from __future__ import annotations

import random

import pytest
from support.simulation.job_cluster import JobCluster

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.events import PeerDown
from frogzmq.fabric.core.jobs.kv_store import owner_of
from frogzmq.fabric.wire.messages.jobs import JobFailed, JobFormed, JobNote, ParticipantGone
from frogzmq.fabric.wire.messages.key_value import KeyValueOp

CHAIN = [("A", "B"), ("B", "C"), ("C", "D"), ("D", "E")]


def test_round_forms_if_each_machine_knows_only_one_other() -> None:
    jobs = JobCluster(5, CHAIN)
    for name in "EACBD":
        jobs.join(name, min_size=5, max_size=5)
        jobs.world.advance(0.7)
    jobs.world.run(lambda: jobs.in_one_round("ABCDE"), limit_s=15)
    formed = jobs.formed("C")
    assert formed is not None
    assert [participant.name for participant in formed.participants] == list("ABCDE")
    assert formed.node_rank == 2


def test_machine_outside_the_job_forwards_its_records() -> None:
    jobs = JobCluster(3, [("A", "B"), ("C", "B")])
    jobs.join("A", min_size=2, max_size=2)
    jobs.join("C", min_size=2, max_size=2)
    jobs.world.run(lambda: jobs.in_one_round("AC"), limit_s=10)


def test_round_lists_the_new_address_of_a_machine_that_moved() -> None:
    jobs = JobCluster(2, CHAIN[:1])
    jobs.world.advance(1)
    moved = jobs.peers["A"]
    identity = moved.me.model_copy(update={"endpoints": ["tcp://A:2"]})
    moved.run_action(lambda: moved.driver.execute(moved.core.update_identity(identity, jobs.world.now)))
    for name in "AB":
        jobs.join(name, min_size=2, max_size=2)
    jobs.world.run(lambda: jobs.in_one_round("AB"), limit_s=15)
    formed = jobs.formed("B")
    assert formed is not None
    assert formed.participants[0].address == "tcp://A:2"


def test_waiting_participant_is_notified_of_missing_and_mismatched_participants() -> None:
    jobs = JobCluster(3, CHAIN[:2])
    jobs.join("A", min_size=3, max_size=3)
    jobs.join("B", min_size=2, max_size=2)
    jobs.world.advance(8)
    notes = [m.text for m in jobs.messages["A", 1] if isinstance(m, JobNote)]
    assert "1 of 3 participants: A." in notes[-1]
    assert "B was started with a job size of 2, but this machine was started with 3" in notes[-1]


def test_second_process_to_claim_a_rank_is_rejected_and_both_are_named() -> None:
    jobs = JobCluster(2, CHAIN[:1])
    for name, conn, rank in (("A", 1, 0), ("A", 2, 1), ("B", 1, 0), ("B", 2, 1)):
        jobs.join(name, conn, min_size=4, max_size=4, node_rank=rank)
    jobs.world.advance(5)
    failed = {
        key: m.text for key, messages in jobs.messages.items() for m in messages if isinstance(m, JobFailed)
    }
    assert len(failed) == 2
    assert len({name for name, _ in failed}) == 1
    for (name, conn), text in failed.items():
        assert f"process {100 + conn} on {'B' if name == 'A' else 'A'}" in text
        assert f"process {100 + conn} on {name} also requested it" in text
    other = next(key for key in jobs.messages if key not in failed)
    notes = [m.text for m in jobs.messages[other] if isinstance(m, JobNote)]
    assert "Missing ranks or node ranks: 2, 3" in notes[-1]


@pytest.mark.parametrize("order", ["AB", "BA"])
def test_duplicate_ranks_do_not_start_a_round_with_too_few_processes(order: str) -> None:
    jobs = JobCluster(2, CHAIN[:1])
    for name in order:
        jobs.world.advance(1)
        for rank in (0, 1):
            jobs.join(name, rank + 1, min_size=4, max_size=4, node_rank=rank)
    jobs.world.advance(5)
    message_types = [type(message) for messages in jobs.messages.values() for message in messages]
    assert JobFormed not in message_types
    assert message_types.count(JobFailed) == 2


def test_new_rounds_form_after_a_machine_fails_and_after_it_returns() -> None:
    jobs = JobCluster(3, CHAIN[:2])
    for name in "ABC":
        jobs.join(name, min_size=2, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("ABC"), limit_s=10)
    jobs.peers["B"].kill()
    jobs.world.run(lambda: any(isinstance(m, ParticipantGone) for m in jobs.messages["A", 1]), limit_s=5)
    for name in "AC":  # torchrun leaves and rejoins when its workers fail.
        jobs.leave(name)
        jobs.join(name, min_size=2, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("AC"), limit_s=5)
    jobs.restart("B")
    jobs.join("B", min_size=2, max_size=3)
    jobs.world.advance(6)
    assert not jobs.in_one_round("ABC")  # A joining machine does not interrupt a running round.
    for name in "AC":
        jobs.leave(name)
        jobs.join(name, min_size=2, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("ABC"), limit_s=10)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(12))
def test_survivors_agree_on_their_rounds_after_a_failure_during_rendezvous(seed: int) -> None:
    rng = random.Random(seed)
    jobs = JobCluster(5, CHAIN, str(seed))
    for name in rng.sample("ABCDE", 5):
        jobs.join(name, min_size=3, max_size=5)
        jobs.world.advance(rng.uniform(0, 0.5))
    jobs.world.advance(rng.uniform(0, 3.5))
    victim = rng.choice("ABCDE")
    jobs.peers[victim].kill()
    survivors = "ABCDE".replace(victim, "")
    jobs.world.advance(12)
    rounds = {}
    for name in survivors:
        formed = jobs.formed(name)
        assert formed is not None
        rounds.setdefault(formed.round, (formed.participants, []))[1].append(name)
    for participants, members in rounds.values():
        # The survivors that were notified of a round are exactly the ones listed in it.
        assert sorted(members) == [
            participant.name for participant in participants if participant.name != victim
        ]


def rejoin_if_needed(jobs: JobCluster, name: str) -> None:
    """Rejoin, as torchrun does, if a participant has left the round or another one is waiting to join."""
    core = jobs.peers[name].core.jobs
    participant = core.participants.get(ConnId(1))
    round_ = core.rounds.get(participant.round) if participant is not None else None
    if participant is None or (
        round_ is not None and (round_.departed or len(core._candidates(participant)))
    ):
        jobs.leave(name)
        jobs.join(name, min_size=2, max_size=5)


class FaultInjector:
    """Randomly kills and restarts machines and partitions the network, while the processes keep rejoining."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.alive = set("ABCDE")
        self.partitions = list[tuple[str, str]]()
        self.jobs = JobCluster(5, CHAIN, f"storm {seed}")
        for name in "ABCDE":
            self.jobs.join(name, min_size=2, max_size=5)

    def random_action(self) -> None:
        action = self.rng.randrange(5)
        name = self.rng.choice("ABCDE")
        if action == 0 and len(self.alive) > 2 and name in self.alive:
            self.jobs.peers[name].kill()
            self.alive.discard(name)
        elif action == 1 and name not in self.alive:
            self.jobs.restart(name)
            self.alive.add(name)
        elif action == 2:
            one, other = self.rng.sample("ABCDE", 2)
            self.partitions.append((one, other))
            self.jobs.partition(one, other)
        elif action == 3 and self.partitions:
            self.jobs.cluster.network.heal(*self.partitions.pop())
        elif name in self.alive:
            rejoin_if_needed(self.jobs, name)

    def recover(self) -> None:
        for pair in self.partitions:
            self.jobs.cluster.network.heal(*pair)
        for name in sorted(set("ABCDE") - self.alive):
            self.jobs.restart(name)

    def check(self) -> None:
        """Assert that all participants of a round received the same participant list."""
        rounds: dict[str, object] = {}
        formed = (m for messages in self.jobs.messages.values() for m in messages if isinstance(m, JobFormed))
        for message in formed:
            assert rounds.setdefault(message.round, message.participants) == message.participants


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(10))
def test_all_machines_converge_to_one_round_after_random_faults(seed: int) -> None:
    injector = FaultInjector(seed)
    jobs = injector.jobs
    for _ in range(20):
        jobs.world.advance(injector.rng.uniform(0, 1.5))
        injector.random_action()
        injector.check()
    injector.recover()
    for _ in range(10):
        jobs.world.advance(10)
        if jobs.in_one_round("ABCDE"):
            return
        for name in "ABCDE":
            rejoin_if_needed(jobs, name)
    raise AssertionError("The machines did not converge to one round.")


def test_participant_lost_while_the_round_forms_is_reported_as_gone() -> None:
    jobs = JobCluster(3, CHAIN[:2])
    for name in "ABC":
        jobs.join(name, min_size=3, max_size=3)
    member = max(jobs.peers.values(), key=lambda peer: peer.id)  # The lowest id is the coordinator.
    lost = next(
        peer
        for peer in jobs.peers.values()
        if peer is not member and peer.id != min(other.id for other in jobs.peers.values())
    )
    jobs.world.run(lambda: bool(member.core.jobs.commit.promises), limit_s=10)
    member.core.jobs.peer_down(PeerDown(lost.id, "silent"), jobs.world.now, [])
    jobs.world.run(lambda: jobs.formed(member.name) is not None, limit_s=10)
    messages = jobs.messages[member.name, 1]
    formed = jobs.formed(member.name)
    assert formed is not None
    assert [participant.name for participant in formed.participants] == ["A", "B", "C"]
    (notice,) = [message for message in messages if isinstance(message, ParticipantGone)]
    assert formed.participants[notice.node_rank].name == lost.name
    assert not notice.clean
    (key,) = keys_owned_by(jobs, member.name, lost.name, 1)
    req = jobs.store_request(member.name, KeyValueOp.GET, key)
    assert jobs.outcome(member.name, req).code == "PeerUnreachable"  # type: ignore[union-attr]


def keys_owned_by(jobs: JobCluster, requester: str, owner: str, count: int) -> list[str]:
    """Return ``count`` keys that ``owner`` stores in the requester's round."""
    formed = jobs.formed(requester)
    assert formed is not None
    peers = [PeerId(participant.peer) for participant in formed.participants]
    names = (f"k{number}" for number in range(10_000))
    return [key for key in names if owner_of(key, peers) == jobs.peers[owner].id][:count]


def test_store_update_is_applied_exactly_once_despite_disconnects() -> None:
    jobs = JobCluster(2, CHAIN[:1])
    for name in "AB":
        jobs.join(name, min_size=2, max_size=2)
    jobs.world.run(lambda: jobs.in_one_round("AB"), limit_s=10)
    (key,) = keys_owned_by(jobs, "A", "B", 1)
    rng = random.Random(3)
    requests = []
    for _ in range(40):
        requests.append(jobs.store_request("A", KeyValueOp.ADD, key, amount=1))
        jobs.world.advance(rng.uniform(0, 0.003))
        if rng.random() < 0.4:
            jobs.partition("A", "B")
            jobs.world.advance(rng.uniform(0, 0.6))
            jobs.cluster.network.heal("A", "B")
    jobs.world.run(lambda: all(jobs.outcome("A", req) for req in requests), limit_s=30)
    numbers = sorted(jobs.outcome("A", req).number for req in requests)  # type: ignore[union-attr]
    assert numbers == list(range(1, 41))
    store = next(iter(jobs.peers["B"].core.jobs.rounds.values())).store
    jobs.store_request("A", KeyValueOp.ADD, key, amount=1)
    jobs.world.advance(1)
    assert all(len(requester.cached_replies) <= 1 for requester in store._requesters.values())


def test_keys_on_a_failed_machine_return_errors_and_other_keys_remain_available() -> None:
    jobs = JobCluster(3, CHAIN[:2])
    for name in "ABC":
        jobs.join(name, min_size=3, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("ABC"), limit_s=10)
    key_on_b = keys_owned_by(jobs, "A", "B", 1)[0]
    key_on_c = keys_owned_by(jobs, "A", "C", 1)[0]
    jobs.world.advance(0.1)
    for key in (key_on_b, key_on_c):
        jobs.store_request("A", KeyValueOp.SET, key, value=b"x")
    blocked = jobs.store_request("A", KeyValueOp.GET, keys_owned_by(jobs, "A", "B", 2)[1])
    jobs.world.advance(1)
    jobs.peers["B"].kill()
    lost = jobs.store_request("A", KeyValueOp.ADD, key_on_b, amount=1)
    jobs.world.advance(5)
    for req in (blocked, lost, jobs.store_request("A", KeyValueOp.GET, key_on_b)):
        outcome = jobs.outcome("A", req)
        assert outcome is not None
        assert outcome.code == "PeerUnreachable"
        assert "machine B" in outcome.text
    jobs.restart("B")  # B no longer knows the round, and reports that.
    jobs.world.advance(5)
    after_restart = jobs.store_request("A", KeyValueOp.GET, key_on_b)
    alive = jobs.store_request("A", KeyValueOp.GET, key_on_c)
    jobs.world.advance(1)
    assert jobs.outcome("A", after_restart).code == "PeerUnreachable"  # type: ignore[union-attr]
    assert jobs.outcome("A", alive).value == b"x"  # type: ignore[union-attr]


def test_round_ends_and_timers_stop_once_all_participants_have_left() -> None:
    jobs = JobCluster(3, CHAIN[:2])
    for name in "ABC":
        jobs.join(name, min_size=3, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("ABC"), limit_s=10)
    jobs.leave("A", clean=True)
    jobs.world.advance(30)
    assert jobs.peers["A"].core.busy  # The other participants may still need its keys.
    jobs.leave("B", clean=True)
    jobs.leave("C", clean=True)
    jobs.world.advance(1)
    assert not any(peer.core.busy for peer in jobs.peers.values())
    jobs.world.advance(90)
    assert all(peer.core.jobs.deadline == float("inf") for peer in jobs.peers.values())


@pytest.mark.parametrize("victim", "ABCDE")
def test_failure_of_a_machine_outside_the_job_does_not_affect_it(victim: str) -> None:
    jobs = JobCluster(5, [(name, "A") for name in "BCDE"])  # The other machines know only A's address.
    for name in "ABCDE":
        jobs.join(name, min_size=5, max_size=5)
    jobs.world.run(lambda: jobs.in_one_round("ABCDE"), limit_s=10)
    for name in "ABCDE":
        jobs.leave(name, clean=True)
    others = [name for name in "ABCDE" if name != victim]
    for name in others[:3]:
        jobs.join(name, min_size=3, max_size=3)
    jobs.world.run(lambda: jobs.in_one_round("".join(others[:3])), limit_s=10)
    requests = [jobs.store_request(others[0], KeyValueOp.ADD, f"k{number}", amount=1) for number in range(20)]
    jobs.peers[victim].kill()
    requests += [
        jobs.store_request(others[0], KeyValueOp.ADD, f"k{number}", amount=1) for number in range(20)
    ]
    jobs.world.advance(10)
    assert [jobs.outcome(others[0], req).number for req in requests] == [1] * 20 + [2] * 20  # type: ignore[union-attr]
    assert all(m.clean for name in others for m in jobs.messages[name, 1] if isinstance(m, ParticipantGone))
    for name in others[:3]:
        jobs.leave(name, clean=True)
    for name in others:
        jobs.join(name, min_size=4, max_size=4)
    jobs.world.run(lambda: jobs.in_one_round("".join(others)), limit_s=10)


def test_last_participant_to_time_out_still_counts_those_that_timed_out_earlier() -> None:
    """The others left just before, but the error must blame the participant that never arrived."""
    jobs = JobCluster(3, [("B", "A"), ("C", "A")])
    for number, name in enumerate("ABC"):
        jobs.join(name, min_size=4, max_size=4, node_rank=number, timeout_s=10.0 + number)
    jobs.world.advance(20.0)
    for name in "ABC":
        failed = jobs.messages[name, 1][-1]
        assert isinstance(failed, JobFailed)
        assert "3 of 4 participants" in failed.text
        assert "Missing ranks or node ranks: 3" in failed.text
    assert "Since then, 2 of the participants gave up" in failed.text
