"""A group forms, and can run operations, only once this peer can send to each of its machines."""

from __future__ import annotations

import random

from support.simulation.peernet import identity

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.collectives.forming import terms_of
from frogzmq.fabric.core.effects import Fail, NotifyJoined
from frogzmq.fabric.core.events import LinkReceived, LinkUp, RankJoined, Received
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.plan.build import PLAN_VERSION
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Hello, Welcome
from frogzmq.fabric.wire.messages.groups import GroupOptions, GroupReady, JoinGroup, Member


def two_machine_setup() -> tuple[Identity, PeerCore, JoinGroup, GroupReady]:
    """Return b's identity, a's core, the join request of a's rank, and b's ``GroupReady`` message."""
    settings = CoreSettings()
    a = identity(1, "a")
    b = identity(2, "b")
    core = PeerCore(a, settings, random.Random(1))
    members = [
        Member(rank=rank, pid=rank + 1, host=machine.name, who=machine) for rank, machine in enumerate((a, b))
    ]
    join = JoinGroup(
        gid="ab" * 16,
        job="",
        name="default",
        rank=0,
        size=2,
        timeout_s=30.0,
        options=GroupOptions(),
        members=members,
    )
    ready = GroupReady(gid=join.gid, terms=terms_of(join, settings), settled=False)
    return b, core, join, ready


def test_machine_with_a_different_plan_version_is_rejected_immediately() -> None:
    b, core, join, ready = two_machine_setup()
    planning = ready.terms.planning.replace(f"rules={PLAN_VERSION}", f"rules={PLAN_VERSION + 1}")
    ready = ready.model_copy(update={"terms": ready.terms.model_copy(update={"planning": planning})})
    effects = core.handle(RankJoined(ConnId(1), join), 0.0)
    for message in (Hello(who=b), ready):
        effects += core.handle(Received(PeerId(b.peer), b.instance, b"route", message), 0.1)
    (failed,) = [effect for effect in effects if isinstance(effect, Fail)]
    assert failed.code == "Mismatch"
    assert "Install the same frogzmq release on all machines" in failed.text


def test_group_does_not_form_until_the_outbound_connection_is_up() -> None:
    b, core, join, ready = two_machine_setup()
    endpoint = b.endpoints[0]
    effects = core.handle(RankJoined(ConnId(1), join), 0.0)
    for message in (Hello(who=b), ready):  # The connection from b to a comes up first.
        effects += core.handle(Received(PeerId(b.peer), b.instance, b"route", message), 0.1)
    assert not any(isinstance(effect, NotifyJoined) for effect in effects)
    effects = core.handle(LinkUp(endpoint), 0.2)
    effects += core.handle(LinkReceived(endpoint, Welcome(who=b)), 0.3)
    assert [effect.rank for effect in effects if isinstance(effect, NotifyJoined)] == [0]
