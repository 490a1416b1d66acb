"""The peer table, driven directly and over a small simulated network, without sockets or a real clock."""

from __future__ import annotations

import dataclasses
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.simulation.invariants import check_table
from support.simulation.peernet import Network, identity

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import RateMeter, RttEstimate
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Attach, Dial, Hangup, ReplyOn, SendOnLink
from frogzmq.fabric.core.events import (
    LinkDown,
    LinkFault,
    LinkReceived,
    LinkUp,
    PeerDown,
    PeerUp,
    Received,
    Tick,
)
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Bye, Hello, Ping, Pong, Refuse, Welcome

ALICE = identity(1, "alice")
BOB = identity(2, "bob")
BOB_ENDPOINT = BOB.endpoints[0]
BOB_ID = PeerId(BOB.peer)


def table(me: Identity = ALICE, **changes: float) -> PeerTable:
    return PeerTable(me, dataclasses.replace(CoreSettings(), **changes), Random(1))


def attached(at: float = 0.0) -> PeerTable:
    """Return Alice's table with a link to Bob that came up at time ``at``."""
    alice = table()
    alice.connect_for_job(BOB, at)
    alice.handle(LinkUp(BOB_ENDPOINT), at)
    alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), at)
    return alice


def advance(peers: PeerTable, start: float, until: float) -> list[object]:
    """Tick at every deadline up to ``until`` and return the effects."""
    out: list[object] = []
    now = start
    while peers.deadline <= until:
        now = max(now, peers.deadline)
        out += peers.handle(Tick(), now)
        check_table(peers)
    return out


def of_type(effects: list[object], kind: type) -> list:
    return [effect for effect in effects if isinstance(effect, kind)]


# ------------------------------------------------------------------------ one table
def test_new_peer_is_dialed_sent_a_hello_and_attached():
    alice = table()
    assert alice.connect_for_job(BOB, 0.0) == [Dial(BOB_ENDPOINT, "")]
    assert not alice.is_up(BOB_ID)
    assert alice.handle(LinkUp(BOB_ENDPOINT), 0.1) == [SendOnLink(BOB_ENDPOINT, Hello(who=ALICE))]
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 0.2)
    assert out[:2] == [Attach(BOB_ID, BOB_ENDPOINT, 7001), PeerUp(BOB_ID, 1)]
    assert isinstance(out[2].message, Ping)
    assert alice.is_up(BOB_ID)
    assert alice.contacts[BOB_ID].epoch == 1
    assert alice.identity_of(BOB_ID) == BOB
    assert alice.connect_for_job(BOB, 0.3) == []


def test_pong_updates_the_round_trip_time():
    alice = attached()
    nonce = 1
    alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=nonce, sent=-99.0)), 0.04)
    assert alice.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.04)
    alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=nonce, sent=0.0)), 5.0)  # A duplicate is ignored.
    assert alice.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.04)


def test_peers_in_one_network_namespace_connect_over_loopback_with_the_key():
    local_bob = BOB.model_copy(update={"netns": ALICE.netns, "key": "k" * 40})
    alice = table()
    assert alice.connect_for_job(local_bob, 0.0) == [Dial("tcp://127.0.0.1:7000", "k" * 40)]
    alice.handle(LinkUp("tcp://127.0.0.1:7000"), 0.0)
    out = alice.handle(LinkReceived("tcp://127.0.0.1:7000", Welcome(who=local_bob)), 0.0)
    assert of_type(out, Attach)[0].pub_port == 7001


def test_remote_addresses_are_dialed_with_the_public_key():
    remote_bob = BOB.model_copy(update={"key": "k" * 40})
    assert table().connect_for_job(remote_bob, 0.0) == [Dial(BOB_ENDPOINT, "k" * 40)]


def test_next_address_is_dialed_immediately_after_a_refused_connection():
    bob = identity(2, "bob", endpoints=["tcp://10.0.0.2:7000", "tcp://192.168.0.2:7000"])
    alice = table()
    alice.connect_for_job(bob, 0.0)
    out = alice.handle(LinkDown("tcp://10.0.0.2:7000", "connection refused", LinkFault.REFUSED), 0.01)
    assert out == [Hangup("tcp://10.0.0.2:7000"), Dial("tcp://192.168.0.2:7000", "")]
    alice.handle(LinkUp("tcp://192.168.0.2:7000"), 0.02)
    out = alice.handle(LinkReceived("tcp://192.168.0.2:7000", Welcome(who=bob)), 0.03)
    assert of_type(out, Attach)[0].pub_port == 7001


def test_addresses_are_raced_and_the_first_to_reply_wins():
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
    assert of_type(out, Attach)[0].endpoint == second
    check_table(alice)


def test_unresponsive_address_is_abandoned_after_the_hello_timeout():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    assert alice.handle(Tick(), 1.9) == []
    assert alice.deadline == pytest.approx(2.0)
    assert alice.handle(Tick(), 2.0) == [Hangup(BOB_ENDPOINT)]


def test_peer_that_cannot_be_dialed_is_reached_over_its_inbound_connection():
    alice = table()
    inbound = f"from://{BOB.peer}"
    alice.connect_for_job(BOB, 0.0)
    alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.5)
    assert alice.handle(LinkDown(BOB_ENDPOINT, "connection refused", LinkFault.REFUSED), 0.6) == [
        Hangup(BOB_ENDPOINT),
        Dial(inbound, ""),
    ]
    assert SendOnLink(inbound, Hello(who=ALICE)) in alice.handle(LinkUp(inbound), 0.6)
    out = alice.handle(LinkReceived(inbound, Welcome(who=BOB)), 0.7)
    assert PeerUp(BOB_ID, 1) in out
    assert of_type(out, Attach)[0].pub_port == 0
    assert alice.snapshot(0.8)[0]["way"] == "called"
    alice.handle(LinkDown(inbound, "its inbound connection is closed"), 1.0)
    alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 1.2)  # Bob has reconnected.
    alice.handle(LinkUp(inbound), 1.2)
    assert PeerUp(BOB_ID, 2) in alice.handle(LinkReceived(inbound, Welcome(who=BOB)), 1.3)


def test_peer_that_merely_started_late_is_dialed_instead_of_using_its_inbound_connection():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkDown(BOB_ENDPOINT, "connection refused", LinkFault.REFUSED), 0.1)
    out = alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.15)
    assert [dial.endpoint for dial in of_type(out, Dial)] == [BOB_ENDPOINT]


def test_peer_with_no_connection_in_either_direction_is_reached_through_a_relay():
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
    assert of_type(out, Attach) == [Attach(PeerId(carol.peer), via, 0)]
    assert [row["way"] for row in alice.snapshot(now)] == ["direct", "relayed"]


@pytest.mark.parametrize("is_relayed", [True, False])
def test_an_idle_link_tries_another_path_only_if_it_is_relayed(is_relayed):
    alice = attached()
    carol = identity(3, "carol", endpoints=["tcp://10.0.0.3:7000", "tcp://10.0.1.3:7000"])
    link = f"via://{BOB.peer}/{carol.peer}" if is_relayed else carol.endpoints[0]
    now, out = 0.0, alice.add_known_host(carol, [], 0.0)
    while Dial(link, carol.key) not in out:
        now = alice.deadline
        alice.on_traffic(BOB_ID, now)
        out = alice.handle(Tick(), now)
    alice.handle(LinkUp(link), now)
    alice.handle(LinkReceived(link, Welcome(who=carol)), now)
    alice.contacts[carol.peer].rtt.sample(0.1)
    dials = of_type(advance(alice, now, now + 2), Dial)
    assert any(dial.endpoint.startswith(carol.endpoints[1]) for dial in dials) == is_relayed


def test_repeated_requests_for_an_idle_peer_do_not_keep_it_from_trying_a_relay():
    alice = attached()
    carol = identity(3, "carol", endpoints=["tcp://10.0.0.3:7000"])
    out = []
    for second in range(15):
        alice.on_traffic(BOB_ID, second)
        out += alice.connect_for_gossip(carol, second, is_alive=True)
        out += advance(alice, second, second + 1)
    assert Dial(f"via://{BOB.peer}/{carol.peer}", carol.key) in out


def test_authentication_failure_is_retried_at_most_six_times_per_minute():
    alice = table()
    alice.add_known_host(identity(2, "bob", instance=""), [BOB_ENDPOINT], 0.0)
    now = 0.0
    dials = [0.0]
    out = []
    while now < 180.0:
        out = alice.handle(LinkDown(BOB_ENDPOINT, "no", LinkFault.NOT_ALLOWED), now)
        while not of_type(out, Dial):
            now = alice.deadline
            out = alice.handle(Tick(), now)
        dials.append(now)
    assert max(sum(start <= at < start + 60 for at in dials) for start in dials) <= 6


def test_unreachable_error_reports_the_direction_and_the_outcome_for_each_address():
    bob = identity(2, "bob", endpoints=["tcp://10.0.0.2:7000", "tcp://192.168.0.2:7000"])
    alice = table()
    now = 0.0
    out = alice.connect_for_job(bob, 0.0)
    while not of_type(out, PeerDown):
        for effect in of_type(out, Dial):
            if effect.endpoint.startswith("tcp://10."):
                out += alice.handle(LinkDown(effect.endpoint, "connection refused", LinkFault.REFUSED), now)
        now = alice.deadline
        out = alice.handle(Tick(), now)
    assert now <= 20.0
    reason = of_type(out, PeerDown)[0].reason
    assert "alice -> bob" in reason
    assert "tcp://10.0.0.2:7000: connection refused" in reason
    assert "tcp://192.168.0.2:7000: no connection in time" in reason
    assert "No connection arrived from it either" in reason
    assert not alice.is_up(BOB_ID)


def test_unreachable_error_reports_if_only_the_outbound_direction_is_blocked():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    out = alice.handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 1.0)
    assert out == [ReplyOn(b"r", Welcome(who=ALICE))]
    downs = of_type(advance(alice, 1.0, 21.0), PeerDown)
    assert len(downs) == 1
    assert "only the outbound direction is blocked" in downs[0].reason


def test_peer_without_addresses_gets_time_to_connect_inbound():
    alice = table()
    assert alice.connect_for_job(identity(2, "bob", endpoints=[]), 0.0) == []
    out = of_type(advance(alice, 0.0, 21.0), PeerDown)
    assert (
        "no address that alice can connect to (alice -> bob), and no connection from it arrived in 20.0 s"
        in out[0].reason
    )


def test_address_that_reaches_a_different_peer_is_rejected():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=identity(3, "carol"))), 0.1)
    assert not of_type(out, PeerUp)
    assert Hangup(BOB_ENDPOINT) in out
    assert "reached carol (0000000000000003) instead of bob" in str(alice.snapshot(0.1)[0]["tried"])


def test_address_that_reaches_this_peer_itself_is_not_dialed_again():
    alice = table()
    alice.add_seed(BOB_ENDPOINT, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    assert alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=ALICE)), 0.0) == [Hangup(BOB_ENDPOINT)]
    assert not of_type(advance(alice, 0.0, 1000.0), Dial)
    assert alice.snapshot(0.0)[0]["state"] == "self"


def test_unresponsive_peer_is_first_marked_slow_and_then_down():
    alice = attached()
    assert not of_type(advance(alice, 0.0, 14.9), PeerDown)
    assert alice.snapshot(14.9)[0]["state"] == "slow"
    assert alice.is_up(BOB_ID)
    downs = of_type(advance(alice, 14.9, 15.1), PeerDown)
    assert "nothing was received for 15.0 s" in downs[0].reason
    assert not alice.is_up(BOB_ID)


def test_received_chunks_keep_a_peer_up():
    alice = attached()
    for second in range(1, 40):
        alice.on_traffic(BOB_ID, float(second), nbytes=1000)
        assert not of_type(advance(alice, second, second + 0.99), PeerDown)
    row = alice.snapshot(39.0)[0]
    assert row["state"] == "up"
    assert row["received_bytes"] == 39_000
    assert row["received_bytes_per_s"] > 500


def test_failed_peer_that_sends_again_is_dialed_and_comes_up_with_a_new_epoch():
    alice = attached()
    assert of_type(advance(alice, 0.0, 15.1), PeerDown)
    out = alice.handle(Received(BOB_ID, "1", b"r", Ping(nonce=1, sent=0.0)), 15.2)
    assert of_type(out, Dial) == [Dial(BOB_ENDPOINT, "")]
    alice.handle(LinkUp(BOB_ENDPOINT), 16.7)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 16.8)
    assert PeerUp(BOB_ID, 2) in out


def test_suspending_this_process_does_not_mark_other_peers_down():
    alice = attached()
    assert not of_type(alice.handle(Tick(), 60.0), PeerDown)
    assert alice.is_up(BOB_ID)
    alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=1, sent=0.0)), 60.1)
    assert not of_type(advance(alice, 60.1, 70.0), PeerDown)


def test_quick_reconnect_starts_a_new_epoch_without_marking_the_peer_down():
    alice = attached()
    assert alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.0) == []
    assert not alice.is_up(BOB_ID)
    assert SendOnLink(BOB_ENDPOINT, Hello(who=ALICE)) in alice.handle(LinkUp(BOB_ENDPOINT), 2.0)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 2.1)
    assert not of_type(out, PeerDown)
    assert of_type(out, PeerUp) == [PeerUp(BOB_ID, 2)]


def test_reconnect_after_an_unnoticed_disconnect_also_starts_a_new_epoch():
    alice = attached()
    assert SendOnLink(BOB_ENDPOINT, Hello(who=ALICE)) in alice.handle(LinkUp(BOB_ENDPOINT), 2.0)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 2.1)
    assert of_type(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert not of_type(out, PeerDown)


def test_hello_timeout_grows_with_each_attempt():
    alice = table()
    now = 0.0
    out = alice.connect_for_job(BOB, 0.0)
    dialed_at = 0.0
    while now - dialed_at < 5.0:
        dialed_at = now if of_type(out, Dial) else dialed_at
        now = alice.deadline
        out = alice.handle(Tick(), now)
        assert not of_type(out, PeerDown)


def test_peer_is_down_if_its_connection_stays_closed():
    alice = attached()
    alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.0)
    downs = of_type(advance(alice, 1.0, 3.6), PeerDown)
    assert len(downs) == 1
    assert (
        "connection to tcp://10.0.0.2:7000 closed 2.5 s ago (connection lost); it has not come back"
        in downs[0].reason
    )
    assert "bob" in downs[0].reason


def test_peer_is_down_immediately_if_reconnecting_is_refused():
    alice = attached()
    alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.0)
    (down,) = of_type(
        alice.handle(LinkDown(BOB_ENDPOINT, "cannot connect: connection refused", LinkFault.REFUSED), 1.1),
        PeerDown,
    )
    assert "closed 0.1 s ago" in down.reason
    assert "nothing is listening there anymore" in down.reason


def test_restart_is_distinguished_from_a_reconnect():
    alice = attached()
    alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 1.5)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=identity(2, "bob", "2"))), 1.6)
    kinds = [type(effect) for effect in out if isinstance(effect, PeerDown | PeerUp)]
    assert kinds == [PeerDown, PeerUp]
    assert "restarted" in of_type(out, PeerDown)[0].reason
    assert alice.identity_of(BOB_ID).instance == "2"


def test_peer_that_sent_bye_is_down_and_not_dialed_until_a_job_needs_it():
    alice = attached()
    out = alice.handle(Received(BOB_ID, "1", b"r", Bye(reason="user asked")), 1.0)
    assert "stopped: user asked" in of_type(out, PeerDown)[0].reason
    assert not of_type(advance(alice, 1.0, 1000.0), Dial)
    assert Dial(BOB_ENDPOINT, "") in alice.connect_for_job(BOB, 1000.0)


def test_ping_is_answered_on_the_connection_that_delivered_it():
    alice = attached()
    out = alice.handle(Received(BOB_ID, "1", b"route", Ping(nonce=7, sent=1.5)), 0.5)
    assert ReplyOn(b"route", Pong(nonce=7, sent=1.5)) in out
    assert table().handle(Received(BOB_ID, "1", b"route", Ping(nonce=7, sent=1.5)), 0.5) == []


def test_unexpected_inbound_peer_is_welcomed_and_dialed_back():
    out = table().handle(Received(BOB_ID, "1", b"r", Hello(who=BOB)), 0.0)
    assert out == [ReplyOn(b"r", Welcome(who=ALICE)), Dial(BOB_ENDPOINT, "")]


def test_hello_must_match_the_peer_id_of_its_connection():
    out = table().handle(Received(BOB_ID, "1", b"r", Hello(who=identity(3, "carol"))), 0.0)
    assert of_type(out, ReplyOn)[0].message.code == "WireError"


def test_new_instance_with_the_id_of_a_live_peer_is_refused():
    alice = attached()
    duplicate = identity(2, "bob2", "2", endpoints=["tcp://10.0.0.9:7000"])
    out = alice.handle(Received(BOB_ID, "2", b"new", Hello(who=duplicate)), 1.0)
    assert SendOnLink(BOB_ENDPOINT, Hello(who=ALICE)) in out
    assert not of_type(out, ReplyOn)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 1.1)
    refusal = of_type(out, ReplyOn)[0]
    assert refusal.route == b"new"
    assert refusal.message.code == "DuplicateIdentity"
    assert "bob " in refusal.message.text
    assert "bob2 " in refusal.message.text
    assert not of_type(out, PeerDown)
    assert alice.contacts[BOB_ID].epoch == 1


def test_new_instance_takes_over_if_the_old_one_does_not_reply():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = advance(alice, 1.0, 2.5)
    assert "restarted" in of_type(out, PeerDown)[0].reason
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out
    assert Dial(BOB_ENDPOINT, "") in out
    late = alice.handle(Received(BOB_ID, "1", b"old", Ping(nonce=1, sent=0.0)), 2.6)
    assert not of_type(late, ReplyOn)  # The new instance is not attached yet, so it is too early to refuse.
    alice.handle(LinkUp(BOB_ENDPOINT), 2.7)
    alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=new)), 2.8)
    late = alice.handle(Received(BOB_ID, "1", b"old", Ping(nonce=1, sent=0.0)), 2.9)
    assert of_type(late, ReplyOn)[0].message.code == "DuplicateIdentity"


def test_new_instance_takes_over_immediately_if_the_old_connection_is_closed():
    alice = attached()
    alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.0)
    out = alice.handle(Received(BOB_ID, "2", b"new", Hello(who=identity(2, "bob", "2"))), 1.1)
    assert of_type(out, PeerDown)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out


def test_waiting_new_instance_takes_over_as_soon_as_the_old_connection_closes():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = alice.handle(LinkDown(BOB_ENDPOINT, "connection lost"), 1.2)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out
    assert "restarted" in of_type(out, PeerDown)[0].reason


def test_new_instance_that_replies_on_the_old_link_takes_over():
    alice = attached()
    new = identity(2, "bob", "2")
    alice.handle(Received(BOB_ID, "2", b"new", Hello(who=new)), 1.0)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=new)), 1.05)
    kinds = [type(effect) for effect in out]
    assert kinds.index(PeerDown) < kinds.index(ReplyOn) < kinds.index(PeerUp)
    assert ReplyOn(b"new", Welcome(who=ALICE)) in out


def test_duplicate_of_this_peer_is_refused_only_if_it_started_later():
    bob = table(identity(2, "bob", "0005"))
    out = bob.handle(Received(BOB_ID, "0007", b"r", Hello(who=identity(2, "clone", "0007"))), 0.0)
    refusal = of_type(out, ReplyOn)[0].message
    assert refusal.code == "DuplicateIdentity"
    assert "clone" in refusal.text
    assert "bob" in refusal.text
    assert bob.fatal is None
    out = bob.handle(Received(BOB_ID, "0003", b"r", Hello(who=identity(2, "elder", "0003"))), 0.0)
    assert of_type(out, ReplyOn)[0].message.code != "DuplicateIdentity"
    assert "elder" in bob.fatal


def test_being_refused_as_a_duplicate_is_fatal():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    alice.handle(LinkReceived(BOB_ENDPOINT, Refuse(code="DuplicateIdentity", text="two of alice")), 0.1)
    assert alice.fatal == "two of alice"


def test_other_refusals_mark_the_peer_down_with_the_refusal_text():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    out = alice.handle(LinkReceived(BOB_ENDPOINT, Refuse(code="PeerUnreachable", text="full house")), 0.1)
    assert "full house" in of_type(out, PeerDown)[0].reason
    assert alice.fatal is None


def test_protocol_mismatch_reports_both_versions():
    alice = table()
    alice.connect_for_job(BOB, 0.0)
    reason = of_type(alice.on_version_mismatch(BOB_ENDPOINT, 9, 0.1), PeerDown)[0].reason
    assert f"speaks {PROTOCOL}" in reason
    assert "speaks 9" in reason
    assert "bob" in reason
    assert alice.on_version_mismatch("tcp://10.9.9.9:1", 9, 0.2) == []


def test_job_that_includes_a_duplicate_of_this_peer_fails():
    assert (
        "two running peers"
        in of_type(table().connect_for_job(identity(1, "clone", "9"), 0.0), PeerDown)[0].reason
    )
    assert table().connect_for_job(ALICE, 0.0) == []


def test_seeds_are_retried_indefinitely_with_backoff():
    alice = table()
    out = list(alice.add_seed(BOB_ENDPOINT, 0.0))
    now = 0.0
    dials = 0
    while now < 300.0:
        dials += len(of_type(out, Dial))
        out = [
            e
            for d in of_type(out, Dial)
            for e in alice.handle(LinkDown(d.endpoint, "refused", LinkFault.REFUSED), now)
        ]
        now = alice.deadline
        out += alice.handle(Tick(), now)
        check_table(alice)
    assert 8 <= dials <= 20
    assert alice.deadline - now <= 30.0
    assert "refused" in str(alice.snapshot(now)[0]["tried"])


def test_seed_becomes_a_peer_when_it_replies_and_two_seeds_of_one_peer_share_a_link():
    alice = table()
    alice.add_seed("tcp://bob.lan:7000", 0.0)
    alice.add_seed(BOB_ENDPOINT, 0.0)
    alice.handle(LinkUp("tcp://bob.lan:7000"), 0.1)
    out = alice.handle(LinkReceived("tcp://bob.lan:7000", Welcome(who=BOB)), 0.2)
    assert of_type(out, Attach) == [Attach(BOB_ID, "tcp://bob.lan:7000", 0, False)]  # No job needs it yet.
    out = alice.connect_for_job(BOB, 0.2)
    assert of_type(out, Attach) == [Attach(BOB_ID, "tcp://bob.lan:7000", 7001)]
    alice.handle(LinkUp(BOB_ENDPOINT), 0.3)
    assert alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 0.4) == [Hangup(BOB_ENDPOINT)]
    assert len(alice.snapshot(0.5)) == 1
    assert alice.is_configured(BOB_ID)
    check_table(alice)


def test_released_peer_is_disconnected_and_causes_no_further_work():
    alice = attached()
    assert alice.release(BOB_ID) == [Hangup(BOB_ENDPOINT)]
    assert alice.snapshot(1.0) == []
    assert advance(alice, 1.0, 100.0) == []
    assert alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 101.0) == []


def test_number_of_peers_is_bounded_and_down_peers_are_evicted_first():
    alice = table(max_peers=2)
    alice.connect_for_job(identity(2, "b"), 0.0)
    alice.handle(Received(BOB_ID, "1", b"r", Bye(reason="")), 0.0)
    alice.connect_for_job(identity(3, "c"), 0.0)
    alice.connect_for_job(identity(4, "d"), 1.0)
    assert [row["name"] for row in alice.snapshot(1.0)] == ["c", "d"]
    out = alice.connect_for_job(identity(5, "e"), 2.0)
    assert "limit" in of_type(out, PeerDown)[0].reason
    out = alice.handle(Received(PeerId(f"{6:016x}"), "1", b"r", Hello(who=identity(6, "f"))), 2.0)
    assert of_type(out, ReplyOn)[0].message.code == "PeerUnreachable"


def test_address_in_use_for_one_peer_is_not_dialed_for_another():
    alice = table()
    carol = identity(3, "carol", endpoints=[BOB_ENDPOINT])
    alice.connect_for_job(BOB, 0.0)
    assert not of_type(alice.connect_for_job(carol, 0.0), Dial)
    out = alice.handle(LinkUp(BOB_ENDPOINT), 0.1) + alice.handle(
        LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 0.1
    )
    assert PeerUp(BOB_ID, 1) in out
    reason = ""
    for second in range(1, 25):
        alice.on_traffic(BOB_ID, float(second))
        for notice in of_type(advance(alice, second, second + 0.99), PeerDown):
            reason = notice.reason
    assert "in use for bob" in reason
    assert alice.is_up(BOB_ID)


# -------------------------------------------------------------- estimates, settings
def test_rtt_is_smoothed_according_to_rfc_6298():
    rtt = RttEstimate()
    rtt.sample(0.1)
    assert rtt.smoothed == 0.1
    rtt.sample(0.2)
    assert rtt.smoothed == pytest.approx(0.1125)
    rtt.sample(-1.0)
    assert rtt.minimum == 0.1


def test_rate_meter_converges_and_decays():
    meter = RateMeter()
    for tick in range(200):
        meter.add(10_000, tick * 0.1)
    assert meter.rate(19.9) == pytest.approx(100_000, rel=0.05)
    assert meter.rate(60.0) < 1.0
    assert meter.total == 2_000_000


def test_rate_meter_is_accurate_for_many_small_chunks():
    meter = RateMeter()
    for tick in range(40_000):
        meter.add(50, tick * 0.0005)
    assert meter.rate(20.0) == pytest.approx(100_000, rel=0.01)
    meter.add(50, 60.0)
    assert meter.rate(60.0) == pytest.approx(25, rel=0.01)


# ------------------------------------------------------------------- several tables
def test_two_peers_connect_and_stay_up():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(60.0)
    assert alice.up_epochs() == [1]
    assert bob.up_epochs() == [1]
    assert not alice.down_reasons()
    assert not bob.down_reasons()
    assert alice.table.contacts[BOB_ID].rtt.smoothed == pytest.approx(0.02, rel=0.3)
    assert alice.dials.total() == bob.dials.total() == 1


def test_killed_peer_is_detected_within_seconds_and_reconnects_quickly_after_a_restart():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(5.0)
    net.kill(bob)
    net.run(8.0)
    assert len(alice.down_reasons()) == 1
    restarted = net.start(identity(2, "bob", "2"))
    restarted.apply_effects(restarted.table.connect_for_job(ALICE, net.now))
    net.run(8.5)
    assert alice.table.is_up(BOB_ID)
    assert restarted.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == "2"


@pytest.mark.parametrize("suspended", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_peer_that_restarts_within_half_a_second_replaces_its_old_instance(seed, suspended):
    net = Network(seed)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(3.0)
    alice.paused = suspended
    net.kill(bob)
    net.run(3.5)
    restarted = net.start(identity(2, "bob", "2"))
    restarted.apply_effects(restarted.table.connect_for_job(ALICE, net.now))
    net.run(6.0)
    alice.resume()
    net.run(8.5)
    assert alice.table.is_up(BOB_ID)
    assert restarted.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == "2"
    assert any("restarted" in reason for reason in alice.down_reasons())
    assert restarted.table.fatal is None
    assert alice.table.fatal is None


def test_newer_of_two_live_peers_with_the_same_identity_stops():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(3.0)
    clone = net.start(identity(2, "clone", "2", endpoints=["tcp://10.0.0.9:7000"]))
    clone.apply_effects(clone.table.connect_for_job(ALICE, net.now))
    net.run(5.0)
    assert clone.table.fatal is not None
    assert "bob" in clone.table.fatal
    assert bob.table.fatal is None
    assert not alice.down_reasons()
    assert alice.table.identity_of(BOB_ID).instance == "1"


def test_partition_marks_both_sides_down_and_healing_reconnects_them():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    bob.apply_effects(bob.table.connect_for_job(ALICE, 0.0))
    net.run(5.0)
    net.partitions.add(frozenset(("alice", "bob")))
    net.run(20.0)
    assert len(alice.down_reasons()) == len(bob.down_reasons()) == 1
    net.partitions.clear()
    net.run(60.0)
    assert alice.table.is_up(BOB_ID)
    assert bob.table.is_up(PeerId(ALICE.peer))
    assert len(alice.up_epochs()) == 2


def test_peer_that_stalls_for_eight_seconds_is_slow_but_not_down():
    net = Network()
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(5.0)
    bob.paused = True
    net.run(11.0)
    assert alice.table.snapshot(net.now)[0]["state"] == "slow"
    net.run(13.0)
    bob.resume()
    net.run(14.0)
    assert alice.table.snapshot(net.now)[0]["state"] == "up"
    assert not alice.down_reasons()
    assert not bob.down_reasons()


@pytest.mark.parametrize("outage_s", [3.0, 5.0, 7.0, 9.0, 10.0])
@pytest.mark.parametrize("delay_s", [0.001, 0.15])
@pytest.mark.parametrize("begin_s", [5.0, 5.99])
def test_outage_of_up_to_ten_seconds_marks_no_peer_down(outage_s, delay_s, begin_s):
    """This must hold even though TCP's backoff can delay its next retransmission by the outage's length."""
    net = Network(1, delay_s)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.connect_for_job(BOB, 0.0))
    net.run(begin_s)
    net.partitions.add(frozenset(("alice", "bob")))
    net.run(begin_s + outage_s)
    net.heal()
    net.run(begin_s + outage_s + 1.0 + 12 * delay_s)
    for node in (alice, bob):  # Both sides have a working link again.
        assert node.table.snapshot(net.now)[0]["state"] == "up"
        assert not node.down_reasons()
    net.run(60.0)
    for node in (alice, bob):
        assert not node.down_reasons()
        assert len(node.up_epochs()) <= 2
        assert len(node.links) == 1
        assert node.dials.total() <= 12


def test_stalled_link_is_replaced_even_if_it_recovers():
    """Its lanes are separate TCP connections, whose backoff may keep them stalled for as long again."""
    alice = attached()
    out = advance(alice, 0.0, 3.5)
    (replacement,) = [dial.endpoint for dial in of_type(out, Dial)]
    assert replacement != BOB_ENDPOINT
    assert of_type(alice.handle(LinkUp(replacement), 3.6), SendOnLink) == [
        SendOnLink(replacement, Hello(who=ALICE))
    ]
    assert not alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=1, sent=0.0)), 3.7)
    assert Hangup(BOB_ENDPOINT) in alice.handle(LinkReceived(replacement, Welcome(who=BOB)), 3.8)
    check_table(alice)
    assert alice.contacts[BOB_ID].epoch == 2


def test_recovered_link_is_kept_if_no_replacement_can_connect():
    alice = attached()
    out = advance(alice, 0.0, 3.5)
    for second in range(4, 100):
        out += alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=1, sent=0.0)), float(second))
        out += advance(alice, second, second + 0.9)
    assert not of_type(out, PeerDown)
    assert 10 <= len(of_type(out, Dial)) <= 20
    assert len(of_type(out, Hangup)) == len(of_type(out, Dial))


def advance_with_inbound_traffic(alice: PeerTable, since: int, until: int) -> list[object]:
    """Simulate inbound traffic from Bob every second, while Alice's outbound connection gets no replies."""
    out: list[object] = []
    for second in range(since, until):
        alice.on_traffic(BOB_ID, float(second))
        out += advance(alice, second, second + 0.99)
    return out


def test_inbound_connection_takes_over_if_the_outbound_one_stalls_permanently():
    """For example, a laptop has moved behind another router, or a router has lost a port forwarding rule."""
    alice = attached()
    inbound = f"from://{BOB_ID}"
    assert Dial(inbound, "") in advance_with_inbound_traffic(alice, 1, 8)
    assert SendOnLink(inbound, Hello(who=ALICE)) in alice.handle(LinkUp(inbound), 8.0)
    out = alice.handle(LinkReceived(inbound, Welcome(who=BOB)), 8.1)
    assert of_type(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert Hangup(BOB_ENDPOINT) in out
    check_table(alice)


def test_peer_is_dialed_at_once_if_its_inbound_connection_was_the_link_and_closes():
    """Two busy peers can switch to each other's connections at the same moment, which closes both."""
    alice = attached()
    inbound = f"from://{BOB_ID}"
    advance_with_inbound_traffic(alice, 1, 8)
    alice.handle(LinkUp(inbound), 8.0)
    alice.handle(LinkReceived(inbound, Welcome(who=BOB)), 8.1)
    (dial,) = of_type(alice.handle(LinkDown(inbound, "its inbound connection is closed"), 8.2), Dial)
    alice.handle(LinkUp(dial.endpoint), 8.3)
    out = alice.handle(LinkReceived(dial.endpoint, Welcome(who=BOB)), 8.4)
    assert of_type(out, PeerUp) == [PeerUp(BOB_ID, 3)]
    assert not of_type(out + advance(alice, 8.4, 11.0), PeerDown)


def test_attempts_to_replace_a_stalled_link_back_off():
    dials = of_type(advance_with_inbound_traffic(attached(), 1, 600), Dial)
    assert len(dials) < 300


def test_new_connection_replaces_a_stalled_one():
    alice = attached()
    (replacement,) = [dial.endpoint for dial in of_type(advance(alice, 0.0, 3.5), Dial)]
    alice.handle(LinkUp(replacement), 3.6)
    out = alice.handle(LinkReceived(replacement, Welcome(who=BOB)), 3.7)
    assert Hangup(BOB_ENDPOINT) in out
    assert of_type(out, Attach) == [Attach(BOB_ID, replacement, 7001)]
    assert of_type(out, PeerUp) == [PeerUp(BOB_ID, 2)]
    assert not of_type(out, PeerDown)
    assert alice.snapshot(3.8)[0]["endpoint"] == BOB_ENDPOINT
    check_table(alice)


def test_hello_is_sent_on_only_one_replacement_connection_at_a_time():
    """The remote peer may be sending over this peer's connection, and it switches to any that sends Hello."""
    alice = attached()
    first, second = [dial.endpoint for dial in of_type(advance(alice, 0.0, 4.5), Dial)]
    assert of_type(alice.handle(LinkUp(first), 4.6), SendOnLink)
    assert not of_type(alice.handle(LinkUp(second), 4.7), SendOnLink)
    out = alice.handle(LinkDown(first, "connection lost"), 4.8)
    assert of_type(out, SendOnLink) == [SendOnLink(second, Hello(who=ALICE))]


def test_link_to_an_active_relay_is_kept_like_a_link_that_a_job_uses():
    """The membership protocol declares a failure after seconds, but a job's machines get a longer timeout."""
    alice = table()
    alice.connect_for_gossip(BOB, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 0.0)
    alice.on_relay_traffic(BOB_ID, 1.0)
    assert alice.is_relaying(BOB_ID)
    out = advance(alice, 1.0, 9.0)
    assert of_type(out, Dial)
    assert not of_type(alice.mark_failed(BOB_ID, "no response", 9.0), PeerDown)
    alice.handle(LinkReceived(BOB_ENDPOINT, Pong(nonce=1, sent=0.0)), 9.1)
    for second in range(10, 40):
        advance(alice, second, second + 0.9)
        alice.on_traffic(BOB_ID, second + 0.9)
    assert not alice.is_relaying(BOB_ID)
    assert of_type(alice.mark_failed(BOB_ID, "no response", 41.0), PeerDown)


@pytest.fixture
def idle_for_an_hour() -> PeerTable:
    """Alice's table at 3,600 s. Her link to Bob has been idle, so its search for a better path is overdue."""
    alice = table()
    alice.connect_for_gossip(BOB, 0.0)
    alice.handle(LinkUp(BOB_ENDPOINT), 0.0)
    alice.handle(LinkReceived(BOB_ENDPOINT, Welcome(who=BOB)), 0.0)
    advance(alice, 0.0, 3600.0)
    return alice


def test_relaying_on_an_old_link_does_not_postpone_redials(idle_for_an_hour):
    alice = idle_for_an_hour
    carol = identity(3, "carol")
    alice.add_known_host(carol, carol.endpoints, 3600.0)
    alice.handle(LinkDown(carol.endpoints[0], "connection refused", LinkFault.REFUSED), 3600.0)
    alice.on_relay_traffic(BOB_ID, 3600.0)
    assert Dial(carol.endpoints[0], "") in advance(alice, 3600.0, 3600.0 + alice.settings.redial_min_s)


def test_relaying_on_an_old_link_does_not_postpone_the_failure_of_a_jobs_machine(idle_for_an_hour):
    alice = idle_for_an_hour
    carol = identity(3, "carol")
    alice.connect_for_job(carol, 3600.0)
    alice.on_relay_traffic(BOB_ID, 3600.0)
    out = advance(alice, 3600.0, 3600.0 + alice.settings.reach_timeout_s)
    assert carol.peer in [event.peer for event in of_type(out, PeerDown)]


def test_send_progress_keeps_a_link_that_returns_no_pongs():
    """On a slow link, a Pong can be delayed for a long time by queued chunks."""
    alice = attached()
    out = []
    for second in range(1, 10):
        alice.on_send_progress(BOB_ID, float(second))
        out += advance(alice, second, second + 0.99)
    assert not of_type(out, Dial)


@pytest.mark.parametrize("known", [False, True])
def test_fifty_machines_connect_within_a_minute_of_coming_online(known):
    net = Network()
    alice = net.start(ALICE)
    others = [identity(number, f"p{number}") for number in range(2, 50)]
    net.black_holes = {other.endpoints[0] for other in others[::2]}
    for other in others:
        if known:
            known_host = other.model_copy(update={"instance": "", "endpoints": []})
            alice.apply_effects(alice.table.add_known_host(known_host, other.endpoints, 0.0))
        else:
            alice.apply_effects(alice.table.add_seed(other.endpoints[0], 0.0))
    net.run(300.0)
    assert len(alice.dials) == len(others)
    assert max(alice.dials.values()) <= 20
    net.black_holes.clear()
    for other in others:
        net.start(other)
    net.run(360.0)
    assert all(alice.table.is_up(PeerId(other.peer)) for other in others)


@settings(max_examples=40, deadline=None)
@given(
    seed=st.integers(0, 10_000),
    loss=st.sampled_from([0.0, 0.1, 0.3]),
    delay=st.sampled_from([0.001, 0.05, 0.25]),
    faults=st.lists(
        st.tuples(st.sampled_from(["cut", "heal", "restart", "pause", "resume"]), st.integers(1, 30))
    ),
)
def test_peers_reconnect_after_any_sequence_of_faults(seed, loss, delay, faults):
    net = Network(seed, delay, loss)
    alice = net.start(ALICE)
    bob = net.start(BOB)
    alice.apply_effects(alice.table.add_seed(BOB_ENDPOINT, 0.0))
    bob.apply_effects(bob.table.add_seed(ALICE.endpoints[0], 0.0))
    starts = 1
    for fault, wait in faults:
        if fault == "cut":
            net.partitions.add(frozenset(("alice", "bob")))
        elif fault == "heal":
            net.partitions.clear()
        elif fault == "restart":
            starts += 1
            net.kill(bob)
            bob = net.start(identity(2, "bob", f"{starts:03}"))
            bob.apply_effects(bob.table.add_seed(ALICE.endpoints[0], net.now))
        elif fault == "pause":
            alice.paused = True
        elif alice.paused:
            alice.resume()
        net.run(net.now + wait)
    net.partitions.clear()
    net.loss = 0.0
    if alice.paused:
        alice.resume()
    net.run(net.now + 90.0)
    assert alice.table.fatal is None
    assert bob.table.fatal is None
    assert alice.table.is_up(BOB_ID)
    assert bob.table.is_up(PeerId(ALICE.peer))
    assert alice.table.identity_of(BOB_ID).instance == bob.me.instance
    for node in (alice, bob):
        assert node.up_epochs() == sorted(set(node.up_epochs()))
        assert type(node.notices[-1]) is PeerUp


def test_denied_machine_is_refused_with_an_explanation_and_not_listed():
    """This also applies to connections that are not authenticated by key, such as those to the local port."""
    alice = attached()
    alice.deny(BOB_ID, 1.0, denied=True)
    (reply,) = of_type(alice.handle(Received(BOB_ID, BOB.instance, b"route", Hello(who=BOB)), 2.0), ReplyOn)
    assert isinstance(reply.message, Refuse)
    assert "frogzmq allow" in reply.message.text
    assert alice.snapshot(2.0) == []
    alice.deny(BOB_ID, 3.0, denied=False)
    (reply,) = of_type(alice.handle(Received(BOB_ID, BOB.instance, b"route", Hello(who=BOB)), 4.0), ReplyOn)
    assert isinstance(reply.message, Welcome)
