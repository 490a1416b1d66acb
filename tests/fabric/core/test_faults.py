"""An internal error becomes a ``Fault`` effect that lists what it affected, and the core keeps running."""

from __future__ import annotations

import random
from typing import Any

import pytest
from support.simulation.peernet import identity

from frogzmq.base.types import ConnId, GroupId, PeerId
from frogzmq.fabric.core.effects import CloseGroup, Fail, Fault, NotifyJoined
from frogzmq.fabric.core.events import (
    JobClosed,
    JobRequestReceived,
    LinkDown,
    PeerDown,
    RankJoined,
    RankLeft,
    Received,
    Tick,
)
from frogzmq.fabric.core.peer import ERROR_BACKOFF_S, PeerCore
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.collectives import OpDescriptor
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member
from frogzmq.fabric.wire.messages.jobs import JobJoin
from frogzmq.fabric.wire.messages.membership import Digests


@pytest.fixture
def core() -> PeerCore:
    return PeerCore(identity(1, "a"), CoreSettings(), random.Random(1))


def raise_bug(*_: Any, **__: Any) -> Any:
    raise KeyError("bug")


def faults(effects: list[Any]) -> list[Fault]:
    return [effect for effect in effects if isinstance(effect, Fault)]


def form_single_rank_group(core: PeerCore, gid: str, name: str) -> GroupId:
    """Form a group with a single rank and return its id."""
    members = [Member(rank=0, pid=1, host="a", who=core.me)]
    join = JoinGroup(
        gid=gid, job="", name=name, rank=0, size=1, timeout_s=30.0, options=GroupOptions(), members=members
    )
    assert any(isinstance(effect, NotifyJoined) for effect in core.handle(RankJoined(ConnId(1), join), 0.0))
    return GroupId(bytes.fromhex(gid))


def test_internal_error_in_a_job_disconnects_only_its_participants(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for conn, job in ((1, "bad"), (2, "bad"), (3, "good")):
        join = JobJoin(
            job=job, num_ranks=1, node_rank=-1, min_size=5, max_size=5, last_call_s=0.0, timeout_s=60.0
        )
        assert not faults(core.handle(JobRequestReceived(ConnId(conn), 100 + conn, join), 0.0))
    monkeypatch.setattr(core.jobs, "_depart", raise_bug)
    (fault,) = faults(core.handle(JobClosed(ConnId(1), False, "killed"), 0.1))
    assert fault.conns == (1,)
    assert [participant.conn for participant in core.jobs.participants.values()] == [2, 3]
    message = type("FakeJobMessage", (), {"job": "bad"})()
    (fault,) = faults(
        core.handle_internal_error(Received(PeerId("b"), "1", b"", message), KeyError("bug"), 0.2)
    )
    assert fault.conns == (2,)
    assert core.stats.internal_errors == 2


def test_timer_that_always_raises_is_retried_with_backoff_and_does_not_block_groups(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(core.jobs, "tick", raise_bug)
    core.jobs.deadline = 1.0
    now = num_faults = 0.0
    while core.deadline < 11.0:
        now = max(now, core.deadline)
        num_faults += len(faults(core.handle(Tick(), now)))
    assert 5 <= num_faults <= 10 / ERROR_BACKOFF_S + 1
    form_single_rank_group(core, "ab" * 16, "healthy")


def test_internal_error_for_one_failed_peer_does_not_hide_other_failures(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures = [PeerDown(PeerId(name), "it was killed") for name in "bc"]
    handled: list[PeerDown] = []
    monkeypatch.setattr(core.peers, "handle", lambda event, now: failures)
    monkeypatch.setattr(
        core.jobs, "peer_down", lambda down, *_: handled.append(down) or (down is failures[0] and raise_bug())
    )
    effects = core.handle(LinkDown("tcp://b:1", "closed"), 0.0)
    assert handled == failures
    assert len(faults(effects)) == 1
    assert [effect for effect in effects if isinstance(effect, PeerDown)] == failures


def test_aborted_group_keeps_its_buffers_until_its_ranks_have_left(
    core: PeerCore, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = form_single_rank_group(core, "ab" * 16, "broken")
    healthy = form_single_rank_group(core, "cd" * 16, "healthy")
    monkeypatch.setattr(core.groups[broken], "on_rank_left", raise_bug)
    effects = core.handle_internal_error(JoinGroup.model_construct(gid=broken.hex()), KeyError("bug"), 0.0)
    (failed,) = [effect for effect in effects if isinstance(effect, Fail)]
    assert (failed.gid, failed.code) == (broken, "InternalError")
    assert "machine a" in failed.text
    assert not any(isinstance(effect, CloseGroup) for effect in effects)
    assert CloseGroup(broken) in core.handle(RankLeft(broken, 0, False, "it ended"), 1.0)
    assert list(core.groups) == [healthy]


def test_malformed_message_is_counted_against_its_sender_and_is_not_an_internal_error(core: PeerCore) -> None:
    gid = form_single_rank_group(core, "ab" * 16, "healthy")
    core.groups[gid].host_of[PeerId("b")] = 0
    message = OpDescriptor(gid=gid.hex(), seq=1, rank=0, descriptor="no descriptor")
    assert core.handle(Received(PeerId("b"), "1", b"", message), 0.0) == []
    assert core.stats.rejected_by_peer == {"b": 1}
    assert core.stats.internal_errors == 0
    assert not faults(core.handle(Received(PeerId("b"), "1", b"", Digests(digests=[0, 0, 0, 0])), 0.0))
