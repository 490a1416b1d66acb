"""A bug that the core meets is an effect that says what it ended; the rest of the core goes on."""

from __future__ import annotations

import random
from typing import Any

import pytest
from support.peernet import identity

from frogzmq.core.effects import CloseGroup, Fail, Fault, NotifyJoined
from frogzmq.core.events import (
    JobClosed,
    JobRequestReceived,
    LinkDown,
    PeerDown,
    RankJoined,
    RankLeft,
    Received,
    Tick,
)
from frogzmq.core.peer import ERROR_BACKOFF_S, PeerCore
from frogzmq.core.settings import CoreSettings
from frogzmq.types import ConnId, GroupId, PeerId
from frogzmq.wire.local import JobJoin
from frogzmq.wire.messages import Digests, GroupOptions, JoinGroup, Member, OpDescriptor


@pytest.fixture
def core() -> PeerCore:
    return PeerCore(identity(1, "a"), CoreSettings(), random.Random(1))


def bug(*_: Any, **__: Any) -> Any:
    raise KeyError("bug")


def faults(effects: list[Any]) -> list[Fault]:
    return [effect for effect in effects if isinstance(effect, Fault)]


def alone(core: PeerCore, gid: str, name: str) -> GroupId:
    """A group of one rank, which is complete."""
    members = [Member(rank=0, pid=1, host="a", who=core.me)]
    join = JoinGroup(
        gid=gid, job="", name=name, rank=0, size=1, timeout_s=30.0, options=GroupOptions(), members=members
    )
    assert any(isinstance(effect, NotifyJoined) for effect in core.handle(RankJoined(ConnId(1), join), 0.0))
    return GroupId(bytes.fromhex(gid))


def test_a_bug_about_a_job_disconnects_who_takes_part_in_it_and_nobody_else(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for conn, job in ((1, "bad"), (2, "bad"), (3, "good")):
        join = JobJoin(job=job, slots=1, place=-1, low=5, high=5, last_call_s=0.0, timeout_s=60.0)
        assert not faults(core.handle(JobRequestReceived(ConnId(conn), 100 + conn, join), 0.0))
    monkeypatch.setattr(core.jobs, "_depart", bug)
    (fault,) = faults(core.handle(JobClosed(ConnId(1), False, "killed"), 0.1))
    assert fault.conns == (1,)
    assert [place.conn for place in core.jobs.participants.values()] == [2, 3]
    message = type("Odd", (), {"job": "bad"})()
    (fault,) = faults(
        core.handle_internal_error(Received(PeerId("b"), "1", b"", message), KeyError("bug"), 0.2)
    )
    assert fault.conns == (2,)
    assert core.stats.internal_errors == 2


def test_a_deadline_that_always_fails_is_met_now_and_then_and_delays_no_group(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(core.jobs, "tick", bug)
    core.jobs.deadline = 1.0
    now = met = 0.0
    while core.deadline < 11.0:
        now = max(now, core.deadline)
        met += len(faults(core.handle(Tick(), now)))
    assert 5 <= met <= 10 / ERROR_BACKOFF_S + 1
    alone(core, "ab" * 16, "well")


def test_a_bug_about_one_machine_that_is_gone_hides_no_other_one(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = [PeerDown(PeerId(name), "it was killed") for name in "bc"]
    met: list[PeerDown] = []
    monkeypatch.setattr(core.peers, "handle", lambda event, now: gone)
    monkeypatch.setattr(
        core.jobs, "peer_down", lambda down, *_: met.append(down) or (down is gone[0] and bug())
    )
    effects = core.handle(LinkDown("tcp://b:1", "closed"), 0.0)
    assert met == gone
    assert len(faults(effects)) == 1
    assert [effect for effect in effects if isinstance(effect, PeerDown)] == gone


def test_what_a_rank_may_be_reading_stays_until_it_has_left(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    bad = alone(core, "ab" * 16, "bad")
    well = alone(core, "cd" * 16, "well")
    monkeypatch.setattr(core.groups[bad], "left", bug)
    effects = core.handle_internal_error(JoinGroup.model_construct(gid=bad.hex()), KeyError("bug"), 0.0)
    (failed,) = [effect for effect in effects if isinstance(effect, Fail)]
    assert (failed.gid, failed.code) == (bad, "InternalError")
    assert "machine a" in failed.text
    assert not any(isinstance(effect, CloseGroup) for effect in effects)
    assert CloseGroup(bad) in core.handle(RankLeft(bad, 0, False, "it ended"), 1.0)
    assert list(core.groups) == [well]


def test_what_another_machine_sends_wrongly_is_its_own_fault(core: PeerCore) -> None:
    gid = alone(core, "ab" * 16, "well")
    core.groups[gid].host_of[PeerId("b")] = 0
    message = OpDescriptor(gid=gid.hex(), seq=1, rank=0, descriptor="no descriptor")
    assert core.handle(Received(PeerId("b"), "1", b"", message), 0.0) == []
    assert core.stats.rejected_by_peer == {"b": 1}
    assert core.stats.internal_errors == 0
    assert not faults(core.handle(Received(PeerId("b"), "1", b"", Digests(digests=[0, 0, 0])), 0.0))
