"""The peer table, driven by hand and over a tiny virtual network. No sockets, no clock."""

from __future__ import annotations

import dataclasses
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.peernet import Network, identity

from frogzmq.core.connections.contact import RateMeter, RttEstimate
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Attach, Dial, Hangup, ReplyOn, SendOnLink
from frogzmq.core.events import AUTH_FAILED, LinkDown, LinkReceived, LinkUp, PeerDown, PeerUp, Received, Tick
from frogzmq.core.settings import CoreSettings
from frogzmq.errors import ConfigError
from frogzmq.types import PeerId
from frogzmq.wire.messages import PROTOCOL, Bye, Hello, Identity, Ping, Pong, Refuse, Welcome

ALICE = identity(1, "alice")
BOB = identity(2, "bob")
AT_BOB = BOB.endpoints[0]
BOB_ID = PeerId(BOB.peer)


def table(me: Identity = ALICE, **changes: float) -> PeerTable:
    return PeerTable(me, dataclasses.replace(CoreSettings(), **changes), Random(1))


def attached(at: float = 0.0) -> PeerTable:
    """Alice with a link to Bob that is up since ``at``."""
    alice = table()
    alice.connect_for_job(BOB, at)
    alice.handle(LinkUp(AT_BOB), at)
    alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), at)
    return alice


def advance(peers: PeerTable, start: float, until: float) -> list[object]:
    """Tick at every deadline up to ``until``."""
    out: list[object] = []
    now = start
    while peers.deadline <= until:
        now = max(now, peers.deadline)
        out += peers.handle(Tick(), now)
        peers.check()
    return out


def only(effects: list[object], kind: type) -> list:
    return [effect for effect in effects if isinstance(effect, kind)]


# ------------------------------------------------------------------------ one table
def test_a_learnt_peer_is_dialled_greeted_and_attached():
    alice = table()
    assert alice.connect_for_job(BOB, 0.0) == [Dial(AT_BOB, "")]
    assert not alice.is_up(BOB_ID)
    assert alice.handle(LinkUp(AT_BOB), 0.1) == [SendOnLink(AT_BOB, Hello(who=ALICE))]
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 0.2)
    assert out[:2] == [Attach(BOB_ID, AT_BOB, "tcp://10.0.0.2:7001"), PeerUp(BOB_ID, 1)]
    assert isinstance(out[2].message, Ping)
    assert alice.is_up(BOB_ID)
    assert alice.contacts[BOB_ID].epoch == 1
    assert alice.identity_of(BOB_ID) == BOB
    assert alice.connect_for_job(BOB, 0.3) == []


def test_pong_gives_the_round_trip_time():
    alice = attached()
    nonce = 1
    alice.handle(LinkReceived(AT_BOB, Pong(nonce=nonce, sent=-99.0)), 0.04)
    assert alice.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.04)
    alice.handle(LinkReceived(AT_BOB, Pong(nonce=nonce, sent=0.0)), 5.0)  # a repeated one counts for nothing
    assert alice.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.04)


def test_peers_of_one_network_namespace_meet_on_loopback_without_encryption():
    near = BOB.model_copy(update={"netns": ALICE.netns, "key": "k" * 40})
    alice = table()
    assert alice.connect_for_job(near, 0.0) == [Dial("tcp://127.0.0.1:7000", "")]
    alice.handle(LinkUp("tcp://127.0.0.1:7000"), 0.0)
    out = alice.handle(LinkReceived("tcp://127.0.0.1:7000", Welcome(who=near)), 0.0)
    assert only(out, Attach)[0].pub_endpoint == "tcp://127.0.0.1:7001"


def test_other_addresses_are_dialled_with_the_key():
    far = BOB.model_copy(update={"key": "k" * 40})
    assert table().connect_for_job(far, 0.0) == [Dial(AT_BOB, "k" * 40)]


def test_a_refused_address_gives_way_to_the_next_at_once():
    bob = identity(2, "bob", endpoints=["tcp://10.0.0.2:7000", "tcp://192.168.0.2:7000"])
    alice = table()
    alice.connect_for_job(bob, 0.0)
    out = alice.handle(LinkDown("tcp://10.0.0.2:7000", "connection refused"), 0.01)
    assert out == [Hangup("tcp://10.0.0.2:7000"), Dial("tcp://192.168.0.2:7000", "")]
    alice.handle(LinkUp("tcp://192.168.0.2:7000"), 0.02)
    out = alice.handle(LinkReceived("tcp://192.168.0.2:7000", Welcome(who=bob)), 0.03)
    assert only(out, Attach)[0].pub_endpoint == "tcp://192.168.0.2:7001"


def test_addresses_are_raced_and_the_first_that_answers_wins():
    first = "tcp://10.0.0.2:7000"
    second = "tcp://192.168.0.2:7000"
    bob = identity(2, "bob", endpoints=[first, second])
    alice = table()
    assert alice.connect_for_job(bob, 0.0) == [Dial(first, "")]
    assert alice.deadline == pytest.approx(0.25)
    assert alice.handle(Tick(), 0.25) == [Dial(second, "")]
    alice.handle(LinkUp(first), 0.3)
    alice.handle(LinkUp(second), 0.3)
    out = alice.handle(LinkReceived(second, Welcome(who=bob)), 0.4)
    assert out[0] == Hangup(first)
    assert only(out, Attach)[0].endpoint == second
    alice.check()


def test_a_silent_address_is_given_up_after_the_hello_timeout():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    assert alice.handle(Tick(), 1.9) == []
    assert alice.deadline == pytest.approx(2.0)
    assert alice.handle(Tick(), 2.0) == [Hangup(AT_BOB)]


def test_who_cannot_be_dialled_is_reached_by_its_own_connection():
    alice = table()
    back = f"from://{BOB.peer}"
    alice.connect_for_job(BOB, 0.0)
    alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.5)
    assert alice.handle(LinkDown(AT_BOB, "connection refused"), 0.6) == [Hangup(AT_BOB), Dial(back, "")]
    assert SendOnLink(back, Hello(who=ALICE)) in alice.handle(LinkUp(back), 0.6)
    out = alice.handle(LinkReceived(back, Welcome(who=BOB)), 0.7)
    assert PeerUp(BOB_ID, 1) in out
    assert only(out, Attach)[0].pub_endpoint == ""
    assert alice.snapshot(0.8)[0]["way"] == "called"
    alice.handle(LinkDown(back, "its connection to us is closed"), 1.0)
    alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 1.2)  # it has called again
    alice.handle(LinkUp(back), 1.2)
    assert PeerUp(BOB_ID, 2) in alice.handle(LinkReceived(back, Welcome(who=BOB)), 1.3)


def test_who_only_started_later_is_dialled_and_not_reached_by_its_own_connection():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkDown(AT_BOB, "connection refused"), 0.1)
    out = alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.15)
    assert [dial.endpoint for dial in only(out, Dial)] == [AT_BOB]


def test_who_neither_answers_nor_calls_is_reached_through_a_third():
    alice = attached()
    carol = identity(3, "carol", endpoints=["tcp://10.0.0.3:7000"])
    carol = carol.model_copy(update={"key": "k" * 40})
    via = f"via://{BOB.peer}/{carol.peer}"
    alice.connect_for_job(carol, 0.0)
    now = 0.0
    out = []
    while Dial(via, carol.key) not in out:
        now = alice.deadline
        alice.on_traffic(BOB_ID, now)
        out = alice.handle(Tick(), now)
        assert now < 10.0
    alice.handle(LinkUp(via), now)
    out = alice.handle(LinkReceived(via, Welcome(who=carol)), now)
    assert only(out, Attach) == [Attach(PeerId(carol.peer), via, "")]
    assert [row["way"] for row in alice.snapshot(now)] == ["direct", "relayed"]


def test_a_refused_key_is_tried_six_times_a_minute_at_most():
    alice = table()
    alice.add_known_host(identity(2, "bob", instance=""), [AT_BOB], 0.0)
    now = 0.0
    dials = [0.0]
    out = []
    while now < 180.0:
        out = alice.handle(LinkDown(AT_BOB, f"{AUTH_FAILED}: no"), now)
        while not only(out, Dial):
            now = alice.deadline
            out = alice.handle(Tick(), now)
        dials.append(now)
    assert max(sum(start <= at < start + 60 for at in dials) for start in dials) <= 6


def test_unreachable_names_every_address_what_happened_and_the_direction():
    bob = identity(2, "bob", endpoints=["tcp://10.0.0.2:7000", "tcp://192.168.0.2:7000"])
    alice = table()
    now = 0.0
    out = alice.connect_for_job(bob, 0.0)
    while not only(out, PeerDown):
        for effect in only(out, Dial):
            if effect.endpoint.startswith("tcp://10."):
                out += alice.handle(LinkDown(effect.endpoint, "connection refused"), now)
        now = alice.deadline
        out = alice.handle(Tick(), now)
    assert now <= 20.0
    reason = only(out, PeerDown)[0].reason
    assert "alice -> bob" in reason
    assert "tcp://10.0.0.2:7000: connection refused" in reason
    assert "tcp://192.168.0.2:7000: no connection in time" in reason
    assert "nothing came from it to us" in reason
    assert not alice.is_up(BOB_ID)


def test_unreachable_says_when_only_one_way_is_blocked():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    out = alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 1.0)
    assert out == [ReplyOn(b"r", Welcome(who=ALICE))]
    downs = only(advance(alice, 1.0, 21.0), PeerDown)
    assert len(downs) == 1
    assert "only the way from here to there is blocked" in downs[0].reason


def test_a_peer_without_addresses_is_given_time_to_call():
    alice = table()
    assert alice.connect_for_job(identity(2, "bob", endpoints=[]), 0.0) == []
    out = only(advance(alice, 0.0, 21.0), PeerDown)
    assert "no address that alice can dial, and has not called in 20.0 s" in out[0].reason


def test_an_address_where_somebody_else_answers_does_not_count():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(AT_BOB), 0.0)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=identity(3, "carol"))), 0.1)
    assert not only(out, PeerUp)
    assert Hangup(AT_BOB) in out
    assert "answered by carol" in str(alice.snapshot(0.1)[0]["tried"])


def test_an_address_that_leads_back_to_ourselves_does_not_count():
    alice = table()
    alice.add_seed(AT_BOB, 0.0)
    alice.handle(LinkUp(AT_BOB), 0.0)
    assert alice.handle(LinkReceived(AT_BOB, Welcome(who=ALICE)), 0.0) == [Hangup(AT_BOB)]
    assert not only(advance(alice, 0.0, 1000.0), Dial)
    assert alice.snapshot(0.0)[0]["state"] == "self"


def test_silence_is_slow_first_and_dead_later():
    alice = attached()
    assert not only(advance(alice, 0.0, 14.9), PeerDown)
    assert alice.snapshot(14.9)[0]["state"] == "slow"
    assert alice.is_up(BOB_ID)
    downs = only(advance(alice, 14.9, 15.1), PeerDown)
    assert "nothing heard for 15.0 s" in downs[0].reason
    assert not alice.is_up(BOB_ID)


def test_chunks_count_as_life():
    alice = attached()
    for second in range(1, 40):
        alice.on_traffic(BOB_ID, float(second), nbytes=1000)
        assert not only(advance(alice, second, second + 0.99), PeerDown)
    row = alice.snapshot(39.0)[0]
    assert row["state"] == "up"
    assert row["received_bytes"] == 39_000
    assert row["received_bytes_per_s"] > 500


def test_a_dead_peer_that_speaks_again_is_dialled_and_comes_up_with_a_new_epoch():
    alice = attached()
    assert only(advance(alice, 0.0, 15.1), PeerDown)
    out = alice.handle(Received(BOB_ID, "1", b"r", Ping(nonce=1, sent=0.0)), 15.2)
    assert only(out, Dial) == [Dial(AT_BOB, "")]
    alice.handle(LinkUp(AT_BOB), 16.7)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 16.8)
    assert PeerUp(BOB_ID, 2) in out


def test_this_process_being_stopped_kills_nobody():
    alice = attached()
    assert not only(alice.handle(Tick(), 60.0), PeerDown)
    assert alice.is_up(BOB_ID)
    alice.handle(LinkReceived(AT_BOB, Pong(nonce=1, sent=0.0)), 60.1)
    assert not only(advance(alice, 60.1, 70.0), PeerDown)


def test_a_connection_that_comes_back_at_once_is_a_new_epoch_without_a_death():
    alice = attached()
    assert alice.handle(LinkDown(AT_BOB, "connection lost"), 1.0) == []
    assert not alice.is_up(BOB_ID)
    assert SendOnLink(AT_BOB, Hello(who=ALICE)) in alice.handle(LinkUp(AT_BOB), 2.0)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 2.1)
    assert not only(out, PeerDown)
    assert only(out, PeerUp) == [PeerUp(BOB_ID, 2)]


def test_a_reconnection_whose_loss_went_unnoticed_is_a_new_epoch_too():
    alice = attached()
    assert SendOnLink(AT_BOB, Hello(who=ALICE)) in alice.handle(LinkUp(AT_BOB), 2.0)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 2.1)
    assert only(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert not only(out, PeerDown)


def test_a_peer_that_answers_slowly_is_given_more_time_in_every_round():
    alice = table()
    now = 0.0
    out = alice.connect_for_job(BOB, 0.0)
    dialled = 0.0
    while now - dialled < 5.0:
        dialled = now if only(out, Dial) else dialled
        now = alice.deadline
        out = alice.handle(Tick(), now)
        assert not only(out, PeerDown)


def test_a_connection_that_stays_closed_is_a_death():
    alice = attached()
    alice.handle(LinkDown(AT_BOB, "connection lost"), 1.0)
    downs = only(advance(alice, 1.0, 3.6), PeerDown)
    assert len(downs) == 1
    assert (
        "connection to tcp://10.0.0.2:7000 closed 2.5 s ago (connection lost); it is not" in downs[0].reason
    )
    assert "bob" in downs[0].reason


def test_a_peer_whose_port_refuses_is_dead_at_once_and_the_text_says_when():
    alice = attached()
    alice.handle(LinkDown(AT_BOB, "connection lost"), 1.0)
    (down,) = only(alice.handle(LinkDown(AT_BOB, "cannot connect: connection refused"), 1.1), PeerDown)
    assert "closed 0.1 s ago" in down.reason
    assert "nobody listens there any more" in down.reason


def test_a_restart_is_told_from_a_reconnection():
    alice = attached()
    alice.handle(LinkDown(AT_BOB, "connection lost"), 1.0)
    alice.handle(LinkUp(AT_BOB), 1.5)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=identity(2, "bob", "2"))), 1.6)
    kinds = [type(effect) for effect in out if isinstance(effect, PeerDown | PeerUp)]
    assert kinds == [PeerDown, PeerUp]
    assert "restarted" in only(out, PeerDown)[0].reason
    assert alice.identity_of(BOB_ID).instance == "2"


def test_bye_is_a_death_that_nobody_dials_after():
    alice = attached()
    out = alice.handle(Received(BOB_ID, "1", b"r", Bye(reason="user asked")), 1.0)
    assert "stopped: user asked" in only(out, PeerDown)[0].reason
    assert not only(advance(alice, 1.0, 1000.0), Dial)
    assert Dial(AT_BOB, "") in alice.connect_for_job(BOB, 1000.0)


def test_pings_are_answered_where_they_came_from():
    alice = attached()
    out = alice.handle(Received(BOB_ID, "1", b"route", Ping(nonce=7, sent=1.5)), 0.5)
    assert ReplyOn(b"route", Pong(nonce=7, sent=1.5)) in out
    assert table().handle(Received(BOB_ID, "1", b"route", Ping(nonce=7, sent=1.5)), 0.5) == []


def test_a_caller_that_nobody_told_of_is_welcomed_and_dialled_back():
    out = table().handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.0)
    assert out == [ReplyOn(b"r", Welcome(who=ALICE)), Dial(AT_BOB, "")]


def test_hello_must_carry_the_name_of_its_connection():
    out = table().handle(Received(BOB_ID, "1", b"r", Hello(who=identity(3, "carol"))), 0.0)
    assert only(out, ReplyOn)[0].message.code == "WireError"


def test_a_newcomer_with_the_name_of_a_living_peer_is_refused():
    alice = attached()
    fake = identity(2, "bob2", "2", endpoints=["tcp://10.0.0.9:7000"])
    out = alice.handle(Received(BOB_ID, "2", b"new", Hello(who=fake)), 1.0)
    assert SendOnLink(AT_BOB, Hello(who=ALICE)) in out
    assert not only(out, ReplyOn)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 1.1)
    refusal = only(out, ReplyOn)[0]
    assert refusal.route == b"new"
    assert refusal.message.code == "DuplicateIdentity"
    assert "bob " in refusal.message.text
    assert "bob2 " in refusal.message.text
    assert not only(out, PeerDown)
    assert alice.contacts[BOB_ID].epoch == 1


def test_a_newcomer_takes_over_when_the_former_one_does_not_answer():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = advance(alice, 1.0, 2.5)
    assert "restarted" in only(out, PeerDown)[0].reason
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out
    assert Dial(AT_BOB, "") in out
    late = alice.handle(Received(BOB_ID, "1", b"old", Ping(nonce=1, sent=0.0)), 2.6)
    assert not only(late, ReplyOn)  # not attached yet: nothing is known for sure
    alice.handle(LinkUp(AT_BOB), 2.7)
    alice.handle(LinkReceived(AT_BOB, Welcome(who=new)), 2.8)
    late = alice.handle(Received(BOB_ID, "1", b"old", Ping(nonce=1, sent=0.0)), 2.9)
    assert only(late, ReplyOn)[0].message.code == "DuplicateIdentity"


def test_a_newcomer_takes_over_at_once_when_the_connection_is_closed():
    alice = attached()
    alice.handle(LinkDown(AT_BOB, "connection lost"), 1.0)
    out = alice.handle(Received(BOB_ID, "2", b"new", Hello(who=identity(2, "bob", "2"))), 1.1)
    assert only(out, PeerDown)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out


def test_a_newcomer_that_waits_takes_over_as_soon_as_the_connection_closes():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = alice.handle(LinkDown(AT_BOB, "connection lost"), 1.2)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out
    assert "restarted" in only(out, PeerDown)[0].reason


def test_a_newcomer_that_already_answers_on_the_old_link_takes_over():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = alice.handle(LinkReceived(AT_BOB, Welcome(who=new)), 1.05)
    kinds = [type(effect) for effect in out]
    assert kinds.index(PeerDown) < kinds.index(ReplyOn) < kinds.index(PeerUp)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out


def test_who_claims_our_own_identity_is_refused_if_it_started_later():
    bob = table(identity(2, "bob", "0005"))
    out = bob.handle(Received(BOB_ID, "0007", b"r", Hello(who=identity(2, "clone", "0007"))), 0.0)
    refusal = only(out, ReplyOn)[0].message
    assert refusal.code == "DuplicateIdentity"
    assert "clone" in refusal.text
    assert "bob" in refusal.text
    assert bob.fatal is None
    out = bob.handle(Received(BOB_ID, "0003", b"r", Hello(who=identity(2, "elder", "0003"))), 0.0)
    assert only(out, ReplyOn)[0].message.code != "DuplicateIdentity"
    assert "elder" in bob.fatal


def test_being_refused_as_a_duplicate_is_fatal():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(AT_BOB), 0.0)
    alice.handle(LinkReceived(AT_BOB, Refuse(code="DuplicateIdentity", text="two of alice")), 0.1)
    assert alice.fatal == "two of alice"


def test_other_refusals_end_the_attempt_with_their_text():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(AT_BOB), 0.0)
    out = alice.handle(LinkReceived(AT_BOB, Refuse(code="PeerUnreachable", text="full house")), 0.1)
    assert "full house" in only(out, PeerDown)[0].reason
    assert alice.fatal is None


def test_another_protocol_version_names_both():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    reason = only(alice.on_version_mismatch(AT_BOB, 9, 0.1), PeerDown)[0].reason
    assert f"speaks {PROTOCOL}" in reason
    assert "speaks 9" in reason
    assert "bob" in reason
    assert alice.on_version_mismatch("tcp://10.9.9.9:1", 9, 0.2) == []


def test_a_job_that_names_a_clone_of_ourselves_fails():
    assert (
        "two running peers"
        in only(table().connect_for_job(identity(1, "clone", "9"), 0.0), PeerDown)[0].reason
    )
    assert table().connect_for_job(ALICE, 0.0) == []


def test_seeds_are_dialled_for_ever_but_not_often():
    alice = table()
    out = list(alice.add_seed(AT_BOB, 0.0))
    now = 0.0
    dials = 0
    while now < 300.0:
        dials += len(only(out, Dial))
        out = [e for d in only(out, Dial) for e in alice.handle(LinkDown(d.endpoint, "refused"), now)]
        now = alice.deadline
        out += alice.handle(Tick(), now)
        alice.check()
    assert 8 <= dials <= 20
    assert alice.deadline - now <= 30.0
    assert "refused" in str(alice.snapshot(now)[0]["tried"])


def test_a_seed_becomes_a_peer_once_it_answers_and_two_seeds_of_one_peer_share_a_link():
    alice = table()
    alice.add_seed("tcp://bob.lan:7000", 0.0)
    alice.add_seed(AT_BOB, 0.0)
    alice.handle(LinkUp("tcp://bob.lan:7000"), 0.1)
    out = alice.handle(LinkReceived("tcp://bob.lan:7000", Welcome(who=BOB)), 0.2)
    assert only(out, Attach) == [Attach(BOB_ID, "tcp://bob.lan:7000", "", False)]  # no job needs it yet
    out = alice.connect_for_job(BOB, 0.2)
    assert only(out, Attach) == [Attach(BOB_ID, "tcp://bob.lan:7000", "tcp://bob.lan:7001")]
    alice.handle(LinkUp(AT_BOB), 0.3)
    assert alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 0.4) == [Hangup(AT_BOB)]
    assert len(alice.snapshot(0.5)) == 1
    assert alice.is_configured(BOB_ID)
    alice.check()


def test_released_peers_are_hung_up_and_cost_nothing():
    alice = attached()
    assert alice.release(BOB_ID) == [Hangup(AT_BOB)]
    assert alice.snapshot(1.0) == []
    assert advance(alice, 1.0, 100.0) == []
    assert alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 101.0) == []


def test_the_number_of_peers_is_bounded_and_dead_ones_make_room():
    alice = table(max_peers=2)
    alice.connect_for_job(identity(2, "b"), 0.0)
    alice.handle(Received(BOB_ID, "1", b"r", Bye(reason="")), 0.0)
    alice.connect_for_job(identity(3, "c"), 0.0)
    alice.connect_for_job(identity(4, "d"), 1.0)
    assert [row["name"] for row in alice.snapshot(1.0)] == ["c", "d"]
    out = alice.connect_for_job(identity(5, "e"), 2.0)
    assert "limit" in only(out, PeerDown)[0].reason
    out = alice.handle(Received(PeerId(f"{6:016x}"), "1", b"r", Hello(who=identity(6, "f"))), 2.0)
    assert only(out, ReplyOn)[0].message.code == "PeerUnreachable"


def test_two_peers_that_name_the_same_address_take_turns():
    alice = table()
    twin = identity(3, "carol", endpoints=[AT_BOB])
    alice.connect_for_job(BOB, 0.0)
    assert not only(alice.connect_for_job(twin, 0.0), Dial)
    out = alice.handle(LinkUp(AT_BOB), 0.1) + alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 0.1)
    assert PeerUp(BOB_ID, 1) in out
    reason = ""
    for second in range(1, 25):
        alice.on_traffic(BOB_ID, float(second))
        for notice in only(advance(alice, second, second + 0.99), PeerDown):
            reason = notice.reason
    assert "in use for bob" in reason
    assert alice.is_up(BOB_ID)


# -------------------------------------------------------------- estimates, settings
def test_rtt_is_smoothed_as_rfc_6298_says():
    rtt = RttEstimate()
    rtt.sample(0.1)
    assert rtt.smoothed == 0.1
    rtt.sample(0.2)
    assert rtt.smoothed == pytest.approx(0.1125)
    rtt.sample(-1.0)
    assert rtt.minimum == 0.1


def test_rates_converge_and_fade():
    meter = RateMeter()
    for tick in range(200):
        meter.add(10_000, tick * 0.1)
    assert meter.rate(19.9) == pytest.approx(100_000, rel=0.05)
    assert meter.rate(60.0) < 1.0
    assert meter.total == 2_000_000


def test_a_rate_of_many_small_chunks_is_right_and_its_peak_is_kept():
    meter = RateMeter()
    for tick in range(40_000):
        meter.add(50, tick * 0.0005)
    assert meter.rate(20.0) == pytest.approx(100_000, rel=0.01)
    assert meter.peak == pytest.approx(100_000, rel=0.01)
    meter.add(50, 60.0)
    assert meter.rate(60.0) == pytest.approx(25, rel=0.01)
    assert meter.peak == pytest.approx(100_000, rel=0.01)


@pytest.mark.parametrize(("name", "value"), [("window", 0), ("slow_after_s", 99.0), ("probe_timeout_s", 3.0)])
def test_settings_that_cannot_work_are_refused_by_name(name, value):
    with pytest.raises(ConfigError, match=name):
        dataclasses.replace(CoreSettings(), **{name: value})


# -------------------------------------------------------------------- two and more
def test_two_tables_meet_and_stay_up():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(60.0)
    assert alice.ups() == [1]
    assert bob.ups() == [1]
    assert not alice.downs()
    assert not bob.downs()
    assert alice.table.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.02, rel=0.3)
    assert alice.dials.total() == bob.dials.total() == 1


def test_a_killed_peer_is_noticed_soon_and_its_successor_at_once():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(5.0)
    net.kill(bob)
    net.run(8.0)
    assert len(alice.downs()) == 1
    again = net.start(identity(2, "bob", "2"))
    again.take(again.table.connect_for_job(ALICE, net.now))
    net.run(8.5)
    assert alice.table.is_up(BOB_ID)
    assert again.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == "2"


@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_a_restart_within_half_a_second_takes_over(seed, stopped):
    net = Network(seed)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(3.0)
    alice.paused = stopped
    net.kill(bob)
    net.run(3.5)
    again = net.start(identity(2, "bob", "2"))
    again.take(again.table.connect_for_job(ALICE, net.now))
    net.run(6.0)
    alice.resume()
    net.run(8.5)
    assert alice.table.is_up(BOB_ID)
    assert again.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == "2"
    assert any("restarted" in reason for reason in alice.downs())
    assert again.table.fatal is None
    assert alice.table.fatal is None


def test_of_two_living_peers_with_one_identity_the_newcomer_stops():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(3.0)
    clone = net.start(identity(2, "clone", "2", endpoints=["tcp://10.0.0.9:7000"]))
    clone.take(clone.table.connect_for_job(ALICE, net.now))
    net.run(5.0)
    assert clone.table.fatal is not None
    assert "bob" in clone.table.fatal
    assert bob.table.fatal is None
    assert not alice.downs()
    assert alice.table.identity_of(BOB_ID).instance == "1"


def test_a_cut_is_a_death_on_both_sides_and_healing_brings_both_back():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    bob.take(bob.table.connect_for_job(ALICE, 0.0))
    net.run(5.0)
    net.silent.add(frozenset(("alice", "bob")))
    net.run(20.0)
    assert len(alice.downs()) == len(bob.downs()) == 1
    net.silent.clear()
    net.run(60.0)
    assert alice.table.is_up(BOB_ID)
    assert bob.table.is_up(PeerId(ALICE.peer))
    assert len(alice.ups()) == 2


def test_a_peer_that_stalls_for_eight_seconds_is_slow_and_not_dead():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(5.0)
    bob.paused = True
    net.run(11.0)
    assert alice.table.snapshot(net.now)[0]["state"] == "slow"
    net.run(13.0)
    bob.resume()
    net.run(14.0)
    assert alice.table.snapshot(net.now)[0]["state"] == "up"
    assert not alice.downs()
    assert not bob.downs()


@pytest.mark.parametrize("outage_s", [3.0, 5.0, 7.0, 9.0, 10.0])
@pytest.mark.parametrize("delay_s", [0.001, 0.15])
@pytest.mark.parametrize("begin_s", [5.0, 5.99])
def test_an_outage_of_ten_seconds_ends_nothing(outage_s, delay_s, begin_s):
    """Though TCP's own next try may be as far away as the outage was long."""
    net = Network(1, delay_s)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.connect_for_job(BOB, 0.0))
    net.run(begin_s)
    net.silent.add(frozenset(("alice", "bob")))
    net.run(begin_s + outage_s)
    net.heal()
    net.run(begin_s + outage_s + 1.0 + 12 * delay_s)
    for node in (alice, bob):  # links that carry something again, on both sides
        assert node.table.snapshot(net.now)[0]["state"] == "up"
        assert not node.downs()
    net.run(60.0)
    for node in (alice, bob):
        assert not node.downs()
        assert len(node.ups()) <= 2
        assert len(node.links) == 1
        assert node.dials.total() <= 12


def test_a_link_that_was_silent_is_replaced_though_it_speaks_again():
    """The connections for chunks beside it may wait for as long again."""
    alice = attached()
    out = advance(alice, 0.0, 3.5)
    (beside,) = [dial.endpoint for dial in only(out, Dial)]
    assert beside != AT_BOB
    assert only(alice.handle(LinkUp(beside), 3.6), SendOnLink) == [SendOnLink(beside, Hello(who=ALICE))]
    assert not alice.handle(LinkReceived(AT_BOB, Pong(nonce=1, sent=0.0)), 3.7)
    assert Hangup(AT_BOB) in alice.handle(LinkReceived(beside, Welcome(who=BOB)), 3.8)
    alice.check()
    assert alice.contacts[BOB_ID].epoch == 2


def test_a_link_that_speaks_again_is_kept_in_the_end_where_nothing_new_gets_through():
    alice = attached()
    out = advance(alice, 0.0, 3.5)
    for second in range(4, 100):
        out += alice.handle(LinkReceived(AT_BOB, Pong(nonce=1, sent=0.0)), float(second))
        out += advance(alice, second, second + 0.9)
    assert not only(out, PeerDown)
    assert 10 <= len(only(out, Dial)) <= 20
    assert len(only(out, Hangup)) == len(only(out, Dial))


def calls_on(alice: PeerTable, since: int, until: int) -> list[object]:
    """Bob's own connection goes on to bring something every second, while Alice's is silent."""
    out: list[object] = []
    for second in range(since, until):
        alice.on_traffic(BOB_ID, float(second))
        out += advance(alice, second, second + 0.99)
    return out


def test_who_goes_on_calling_is_reached_by_its_own_connection_where_ours_is_silent_for_good():
    """A laptop that is behind another router now, or a router that has lost its rule for a port."""
    alice = attached()
    back = f"from://{BOB_ID}"
    assert Dial(back, "") in calls_on(alice, 1, 8)
    assert SendOnLink(back, Hello(who=ALICE)) in alice.handle(LinkUp(back), 8.0)
    out = alice.handle(LinkReceived(back, Welcome(who=BOB)), 8.1)
    assert only(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert Hangup(AT_BOB) in out
    alice.check()


def test_connections_beside_a_link_that_stays_silent_are_begun_ever_more_rarely():
    dials = only(calls_on(attached(), 1, 600), Dial)
    assert len(dials) < 300


def test_a_fresh_connection_takes_the_place_of_a_silent_one():
    alice = attached()
    (beside,) = [dial.endpoint for dial in only(advance(alice, 0.0, 3.5), Dial)]
    alice.handle(LinkUp(beside), 3.6)
    out = alice.handle(LinkReceived(beside, Welcome(who=BOB)), 3.7)
    assert Hangup(AT_BOB) in out
    assert only(out, Attach) == [Attach(BOB_ID, beside, "tcp://10.0.0.2:7001")]
    assert only(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert not only(out, PeerDown)
    assert alice.snapshot(3.8)[0]["endpoint"] == AT_BOB
    alice.check()


def test_only_one_fresh_connection_at_a_time_is_greeted():
    """The other side may use our connection as its own, and changes to each that says Hello."""
    alice = attached()
    first, second = [dial.endpoint for dial in only(advance(alice, 0.0, 4.5), Dial)]
    assert only(alice.handle(LinkUp(first), 4.6), SendOnLink)
    assert not only(alice.handle(LinkUp(second), 4.7), SendOnLink)
    out = alice.handle(LinkDown(first, "connection lost"), 4.8)
    assert only(out, SendOnLink) == [SendOnLink(second, Hello(who=ALICE))]


def test_the_link_to_a_machine_that_relays_is_kept_as_a_jobs_own():
    """Membership gives a silent member up after some seconds; a job's machine has more."""
    alice = table()
    alice.connect_for_gossip(BOB, 0.0)
    alice.handle(LinkUp(AT_BOB), 0.0)
    alice.handle(LinkReceived(AT_BOB, Welcome(who=BOB)), 0.0)
    alice.on_relay_traffic(BOB_ID, 1.0)
    assert alice.is_relaying(BOB_ID)
    out = advance(alice, 1.0, 9.0)
    assert only(out, Dial)
    assert not only(alice.mark_failed(BOB_ID, "no answer", 9.0), PeerDown)
    alice.handle(LinkReceived(AT_BOB, Pong(nonce=1, sent=0.0)), 9.1)
    for second in range(10, 40):
        advance(alice, second, second + 0.9)
        alice.on_traffic(BOB_ID, second + 0.9)
    assert not alice.is_relaying(BOB_ID)
    assert only(alice.mark_failed(BOB_ID, "no answer", 41.0), PeerDown)


def test_chunks_that_arrive_there_keep_a_link_though_it_says_nothing():
    """On a thin line a Pong may wait behind them for long."""
    alice = attached()
    out = []
    for second in range(1, 10):
        alice.on_send_progress(BOB_ID, float(second))
        out += advance(alice, second, second + 0.99)
    assert not only(out, Dial)


@pytest.mark.parametrize("known", [False, True])
def test_fifty_machines_that_were_away_are_all_connected_within_a_minute(known):
    net = Network()
    alice = net.start(ALICE)
    others = [identity(number, f"p{number}") for number in range(2, 50)]
    net.holes = {who.endpoints[0] for who in others[::2]}
    for who in others:
        if known:
            stranger = who.model_copy(update={"instance": "", "endpoints": []})
            alice.take(alice.table.add_known_host(stranger, who.endpoints, 0.0))
        else:
            alice.take(alice.table.add_seed(who.endpoints[0], 0.0))
    net.run(300.0)
    assert len(alice.dials) == len(others)
    assert max(alice.dials.values()) <= 20
    net.holes.clear()
    for who in others:
        net.start(who)
    net.run(360.0)
    assert all(alice.table.is_up(PeerId(who.peer)) for who in others)


@settings(max_examples=40, deadline=None)
@given(
    seed=st.integers(0, 10_000),
    loss=st.sampled_from([0.0, 0.1, 0.3]),
    delay=st.sampled_from([0.001, 0.05, 0.25]),
    faults=st.lists(
        st.tuples(st.sampled_from(["cut", "heal", "restart", "pause", "resume"]), st.integers(1, 30))
    ),
)
def test_whatever_happens_everyone_is_up_again_after_healing(seed, loss, delay, faults):
    net = Network(seed, delay, loss)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.take(alice.table.add_seed(AT_BOB, 0.0))
    bob.take(bob.table.add_seed(ALICE.endpoints[0], 0.0))
    starts = 1
    for fault, wait in faults:
        if fault == "cut":
            net.silent.add(frozenset(("alice", "bob")))
        elif fault == "heal":
            net.silent.clear()
        elif fault == "restart":
            starts += 1
            net.kill(bob)
            bob = net.start(identity(2, "bob", f"{starts:03}"))
            bob.take(bob.table.add_seed(ALICE.endpoints[0], net.now))
        elif fault == "pause":
            alice.paused = True
        elif alice.paused:
            alice.resume()
        net.run(net.now + wait)
    net.silent.clear()
    net.loss = 0.0
    if alice.paused:
        alice.resume()
    net.run(net.now + 90.0)
    assert alice.table.fatal is None
    assert bob.table.fatal is None
    assert alice.table.is_up(BOB_ID)
    assert bob.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == bob.who.instance
    for node in (alice, bob):
        assert node.ups() == sorted(set(node.ups()))
        assert type(node.notices[-1]) is PeerUp


def test_a_denied_machine_that_calls_is_told_so_and_not_listed():
    """Also where its key was not asked for, as on a machine's own port."""
    alice = attached()
    alice.deny(BOB_ID, 1.0, denied=True)
    (reply,) = only(alice.handle(Received(BOB_ID, BOB.instance, b"route", Hello(who=BOB)), 2.0), ReplyOn)
    assert isinstance(reply.message, Refuse)
    assert "frogzmq allow" in reply.message.text
    assert alice.snapshot(2.0) == []
    alice.deny(BOB_ID, 3.0, denied=False)
    (reply,) = only(alice.handle(Received(BOB_ID, BOB.instance, b"route", Hello(who=BOB)), 4.0), ReplyOn)
    assert isinstance(reply.message, Welcome)
