"""Rounds of a job and their stores, on a virtual network whose machines die and lose their links."""

from __future__ import annotations

import random

import pytest
from support.gathering import Gathered

from frogzmq.core.events import PeerDown
from frogzmq.core.jobs.kv_store import owner_of
from frogzmq.types import ConnId, PeerId
from frogzmq.wire.local import JobFailed, JobFormed, JobNote, ParticipantGone
from frogzmq.wire.messages import StoreOp

LINE = [("A", "B"), ("B", "C"), ("C", "D"), ("D", "E")]


def test_machines_that_know_one_other_each_begin_together() -> None:
    jobs = Gathered(5, LINE)
    for name in "EACBD":
        jobs.join(name, low=5, high=5)
        jobs.world.advance(0.7)
    jobs.world.run(lambda: jobs.together("ABCDE"), limit_s=15)
    formed = jobs.formed("C")
    assert formed is not None
    assert [seat.name for seat in formed.seats] == list("ABCDE")
    assert formed.here == 2


def test_a_machine_outside_the_job_passes_on_who_is_in_it() -> None:
    jobs = Gathered(3, [("A", "B"), ("C", "B")])
    jobs.join("A", low=2, high=2)
    jobs.join("C", low=2, high=2)
    jobs.world.run(lambda: jobs.together("AC"), limit_s=10)


def test_a_machine_that_has_moved_is_named_with_its_new_address() -> None:
    jobs = Gathered(2, LINE[:1])
    jobs.world.advance(1)
    mover = jobs.peers["A"]
    who = mover.me.model_copy(update={"endpoints": ["tcp://A:2"]})
    mover.run_action(lambda: mover.driver.execute(mover.core.update_identity(who, jobs.world.now)))
    for name in "AB":
        jobs.join(name, low=2, high=2)
    jobs.world.run(lambda: jobs.together("AB"), limit_s=15)
    formed = jobs.formed("B")
    assert formed is not None
    assert formed.seats[0].address == "tcp://A:2"


def test_who_waits_hears_who_is_missing() -> None:
    jobs = Gathered(3, LINE[:2])
    jobs.join("A", low=3, high=3)
    jobs.join("B", low=2, high=2)
    jobs.world.advance(8)
    notes = [m.text for m in jobs.told["A", 1] if isinstance(m, JobNote)]
    assert "1 of 3 here: A" in notes[-1]
    assert "B was started for 2, here for 3" in notes[-1]


def test_the_second_claimant_of_a_place_is_refused_by_name() -> None:
    jobs = Gathered(2, LINE[:1])
    for name, conn, place in (("A", 1, 0), ("A", 2, 1), ("B", 1, 0), ("B", 2, 1)):
        jobs.join(name, conn, low=4, high=4, place=place)
    jobs.world.advance(5)
    failed = {key: m.text for key, told in jobs.told.items() for m in told if isinstance(m, JobFailed)}
    assert len(failed) == 2
    assert len({name for name, _ in failed}) == 1
    for (name, conn), text in failed.items():
        assert f"process {100 + conn} on {'B' if name == 'A' else 'A'}" in text
        assert f"process {100 + conn} on {name} claims it too" in text
    other = next(key for key in jobs.told if key not in failed)
    notes = [m.text for m in jobs.told[other] if isinstance(m, JobNote)]
    assert "missing 2, 3" in notes[-1]


@pytest.mark.parametrize("order", ["AB", "BA"])
def test_no_round_begins_with_too_few_processes_because_two_claim_one_rank(order: str) -> None:
    jobs = Gathered(2, LINE[:1])
    for name in order:
        jobs.world.advance(1)
        for rank in (0, 1):
            jobs.join(name, rank + 1, low=4, high=4, place=rank)
    jobs.world.advance(5)
    told = [type(message) for messages in jobs.told.values() for message in messages]
    assert JobFormed not in told
    assert told.count(JobFailed) == 2


def test_a_machine_that_dies_and_one_that_comes_back_make_new_rounds() -> None:
    jobs = Gathered(3, LINE[:2])
    for name in "ABC":
        jobs.join(name, low=2, high=3)
    jobs.world.run(lambda: jobs.together("ABC"), limit_s=10)
    jobs.peers["B"].kill()
    jobs.world.run(lambda: any(isinstance(m, ParticipantGone) for m in jobs.told["A", 1]), limit_s=5)
    for name in "AC":  # as torchrun does when its workers fail
        jobs.leave(name)
        jobs.join(name, low=2, high=3)
    jobs.world.run(lambda: jobs.together("AC"), limit_s=5)
    jobs.restart("B")
    jobs.join("B", low=2, high=3)
    jobs.world.advance(6)
    assert not jobs.together("ABC")  # nobody is pushed out of a round that goes on
    for name in "AC":
        jobs.leave(name)
        jobs.join(name, low=2, high=3)
    jobs.world.run(lambda: jobs.together("ABC"), limit_s=10)


@pytest.mark.parametrize("seed", range(12))
def test_whatever_dies_while_a_round_forms_nobody_is_in_two(seed: int) -> None:
    rng = random.Random(seed)
    jobs = Gathered(5, LINE, str(seed))
    for name in rng.sample("ABCDE", 5):
        jobs.join(name, low=3, high=5)
        jobs.world.advance(rng.uniform(0, 0.5))
    jobs.world.advance(rng.uniform(0, 3.5))
    victim = rng.choice("ABCDE")
    jobs.peers[victim].kill()
    rest = "ABCDE".replace(victim, "")
    jobs.world.advance(12)
    rounds = {}
    for name in rest:
        formed = jobs.formed(name)
        assert formed is not None
        rounds.setdefault(formed.round, (formed.seats, []))[1].append(name)
    for seats, members in rounds.values():
        # Everyone alive in a round's list has heard of it, and nobody else.
        assert sorted(members) == [seat.name for seat in seats if seat.name != victim]


def begin_anew(jobs: Gathered, name: str) -> None:
    """As torchrun does: start anew where somebody has left the round, or waits to be let in."""
    core = jobs.peers[name].core.jobs
    place = core.participants.get(ConnId(1))
    round_ = core.rounds.get(place.round) if place is not None else None
    if place is None or (round_ is not None and (round_.departed or len(core._candidates(place)))):
        jobs.leave(name)
        jobs.join(name, low=2, high=5)


class Storm:
    """Machines that die, come back, and lose their links, while their processes start anew."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.alive = set("ABCDE")
        self.cuts = list[tuple[str, str]]()
        self.jobs = Gathered(5, LINE, f"storm {seed}")
        for name in "ABCDE":
            self.jobs.join(name, low=2, high=5)

    def one_thing(self) -> None:
        what = self.rng.randrange(5)
        name = self.rng.choice("ABCDE")
        if what == 0 and len(self.alive) > 2 and name in self.alive:
            self.jobs.peers[name].kill()
            self.alive.discard(name)
        elif what == 1 and name not in self.alive:
            self.jobs.restart(name)
            self.alive.add(name)
        elif what == 2:
            one, other = self.rng.sample("ABCDE", 2)
            self.cuts.append((one, other))
            self.jobs.cut(one, other)
        elif what == 3 and self.cuts:
            self.jobs.cluster.network.heal(*self.cuts.pop())
        elif name in self.alive:
            begin_anew(self.jobs, name)

    def calm_down(self) -> None:
        for pair in self.cuts:
            self.jobs.cluster.network.heal(*pair)
        for name in sorted(set("ABCDE") - self.alive):
            self.jobs.restart(name)

    def check(self) -> None:
        """Whoever is told of a round is told the same."""
        rounds: dict[str, object] = {}
        formed = (m for told in self.jobs.told.values() for m in told if isinstance(m, JobFormed))
        for message in formed:
            assert rounds.setdefault(message.round, message.seats) == message.seats


@pytest.mark.parametrize("seed", range(10))
def test_after_all_that_can_happen_everybody_is_in_one_round(seed: int) -> None:
    storm = Storm(seed)
    jobs = storm.jobs
    for _ in range(20):
        jobs.world.advance(storm.rng.uniform(0, 1.5))
        storm.one_thing()
        storm.check()
    storm.calm_down()
    for _ in range(10):
        jobs.world.advance(10)
        if jobs.together("ABCDE"):
            return
        for name in "ABCDE":
            begin_anew(jobs, name)
    raise AssertionError("they did not come together")


def test_who_was_lost_as_the_round_began_is_news() -> None:
    jobs = Gathered(3, LINE[:2])
    for name in "ABC":
        jobs.join(name, low=3, high=3)
    member = max(jobs.peers.values(), key=lambda peer: peer.id)  # not the one that proposes
    lost = next(
        peer
        for peer in jobs.peers.values()
        if peer is not member and peer.id != min(other.id for other in jobs.peers.values())
    )
    jobs.world.run(lambda: bool(member.core.jobs.promises), limit_s=10)
    member.core.jobs.peer_down(PeerDown(lost.id, "silent"), jobs.world.now, [])
    jobs.world.run(lambda: jobs.formed(member.name) is not None, limit_s=10)
    told = jobs.told[member.name, 1]
    formed = jobs.formed(member.name)
    assert formed is not None
    assert [seat.name for seat in formed.seats] == ["A", "B", "C"]
    (news,) = [message for message in told if isinstance(message, ParticipantGone)]
    assert formed.seats[news.seat].name == lost.name
    assert not news.clean
    (key,) = keys_of(jobs, member.name, lost.name, 1)
    req = jobs.ask(member.name, StoreOp.GET, key)
    assert jobs.outcome(member.name, req).code == "PeerUnreachable"  # type: ignore[union-attr]


def keys_of(jobs: Gathered, asker: str, owner: str, count: int) -> list[str]:
    """Keys of the asker's round that ``owner`` has."""
    formed = jobs.formed(asker)
    assert formed is not None
    peers = [PeerId(seat.peer) for seat in formed.seats]
    names = (f"k{number}" for number in range(10_000))
    return [key for key in names if owner_of(key, peers) == jobs.peers[owner].id][:count]


def test_a_change_is_made_once_though_links_break() -> None:
    jobs = Gathered(2, LINE[:1])
    for name in "AB":
        jobs.join(name, low=2, high=2)
    jobs.world.run(lambda: jobs.together("AB"), limit_s=10)
    (key,) = keys_of(jobs, "A", "B", 1)
    rng = random.Random(3)
    asked = []
    for _ in range(40):
        asked.append(jobs.ask("A", StoreOp.ADD, key, amount=1))
        jobs.world.advance(rng.uniform(0, 0.003))
        if rng.random() < 0.4:
            jobs.cut("A", "B")
            jobs.world.advance(rng.uniform(0, 0.6))
            jobs.cluster.network.heal("A", "B")
    jobs.world.run(lambda: all(jobs.outcome("A", req) for req in asked), limit_s=30)
    numbers = sorted(jobs.outcome("A", req).number for req in asked)  # type: ignore[union-attr]
    assert numbers == list(range(1, 41))
    store = next(iter(jobs.peers["B"].core.jobs.rounds.values())).store
    jobs.ask("A", StoreOp.ADD, key, amount=1)
    jobs.world.advance(1)
    assert all(len(asker.cached_replies) <= 1 for asker in store._requesters.values())


def test_keys_of_a_dead_machine_are_errors_and_the_others_stay() -> None:
    jobs = Gathered(3, LINE[:2])
    for name in "ABC":
        jobs.join(name, low=3, high=3)
    jobs.world.run(lambda: jobs.together("ABC"), limit_s=10)
    of_b = keys_of(jobs, "A", "B", 1)[0]
    of_c = keys_of(jobs, "A", "C", 1)[0]
    jobs.world.advance(0.1)
    for key in (of_b, of_c):
        jobs.ask("A", StoreOp.SET, key, value=b"x")
    waits = jobs.ask("A", StoreOp.GET, keys_of(jobs, "A", "B", 2)[1])
    jobs.world.advance(1)
    jobs.peers["B"].kill()
    lost = jobs.ask("A", StoreOp.ADD, of_b, amount=1)
    jobs.world.advance(5)
    for req in (waits, lost, jobs.ask("A", StoreOp.GET, of_b)):
        outcome = jobs.outcome("A", req)
        assert outcome is not None
        assert outcome.code == "PeerUnreachable"
        assert "machine B" in outcome.text
    jobs.restart("B")  # it does not know the round any more, and says so
    jobs.world.advance(5)
    again = jobs.ask("A", StoreOp.GET, of_b)
    alive = jobs.ask("A", StoreOp.GET, of_c)
    jobs.world.advance(1)
    assert jobs.outcome("A", again).code == "PeerUnreachable"  # type: ignore[union-attr]
    assert jobs.outcome("A", alive).value == b"x"  # type: ignore[union-attr]


def test_a_round_ends_when_all_have_left_and_nothing_more_is_sent() -> None:
    jobs = Gathered(3, LINE[:2])
    for name in "ABC":
        jobs.join(name, low=3, high=3)
    jobs.world.run(lambda: jobs.together("ABC"), limit_s=10)
    jobs.leave("A", clean=True)
    jobs.world.advance(30)
    assert jobs.peers["A"].core.busy  # others may still want its keys
    jobs.leave("B", clean=True)
    jobs.leave("C", clean=True)
    jobs.world.advance(1)
    assert not any(peer.core.busy for peer in jobs.peers.values())
    jobs.world.advance(90)
    assert all(peer.core.jobs.deadline == float("inf") for peer in jobs.peers.values())


@pytest.mark.parametrize("victim", "ABCDE")
def test_any_machine_of_five_may_die_between_jobs_and_beside_one(victim: str) -> None:
    jobs = Gathered(5, [(name, "A") for name in "BCDE"])  # everybody has heard of A alone
    for name in "ABCDE":
        jobs.join(name, low=5, high=5)
    jobs.world.run(lambda: jobs.together("ABCDE"), limit_s=10)
    for name in "ABCDE":
        jobs.leave(name, clean=True)
    others = [name for name in "ABCDE" if name != victim]
    for name in others[:3]:
        jobs.join(name, low=3, high=3)
    jobs.world.run(lambda: jobs.together("".join(others[:3])), limit_s=10)
    asked = [jobs.ask(others[0], StoreOp.ADD, f"k{number}", amount=1) for number in range(20)]
    jobs.peers[victim].kill()
    asked += [jobs.ask(others[0], StoreOp.ADD, f"k{number}", amount=1) for number in range(20)]
    jobs.world.advance(10)
    assert [jobs.outcome(others[0], req).number for req in asked] == [1] * 20 + [2] * 20  # type: ignore[union-attr]
    assert all(m.clean for name in others for m in jobs.told[name, 1] if isinstance(m, ParticipantGone))
    for name in others[:3]:
        jobs.leave(name, clean=True)
    for name in others:
        jobs.join(name, low=4, high=4)
    jobs.world.run(lambda: jobs.together("".join(others)), limit_s=10)


def test_who_gives_up_last_is_not_told_that_nobody_came() -> None:
    """The others have given up a moment before: that is not what kept the job from beginning."""
    machines = Gathered(3, [("B", "A"), ("C", "A")])
    for number, name in enumerate("ABC"):
        machines.join(name, low=4, high=4, place=number, timeout_s=10.0 + number)
    machines.world.advance(20.0)
    for name in "ABC":
        failed = machines.told[name, 1][-1]
        assert isinstance(failed, JobFailed)
        assert "3 of 4 here" in failed.text
        assert "missing 3" in failed.text
    assert "since then 2 gave up" in failed.text
