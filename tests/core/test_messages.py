"""Messages between ranks, the machine alone: whatever a network does to what machines say to each other."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.core.collectives.group import Group
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import (
    CloseMessage,
    DeliverMessage,
    Effect,
    Fail,
    FailReceive,
    HashMessage,
    OpenMessage,
    RequestPayload,
    Send,
    SendChunk,
)
from frogzmq.core.events import (
    ANY_RANK,
    ChunkReceived,
    MessageCopied,
    MessageHashed,
    MessageKey,
    MessagePosted,
    MessageReady,
    MessagesRead,
    ReceivePosted,
)
from frogzmq.core.messages.matching import MatchingQueue, PostedReceive, RankMessage
from frogzmq.core.messages.transfer import EAGER_BUFFER_BYTES, MAX_PAIR_EAGER_BYTES, eager_limit
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.types import Digest, GroupId, PeerId, Role
from frogzmq.wire.frames import decode_tag_and_dtype, dtype_hash, encode_tag_and_dtype, message_seq, split_seq
from frogzmq.wire.limits import DTYPE_CHARS, INLINE_BYTES
from frogzmq.wire.messages import ChunkHeader, GroupFailed, GroupOptions, Identity, JoinGroup, Member

GID = GroupId(bytes(range(16)))
CHUNK = 1000
SETTINGS = CoreSettings(chunk_bytes=CHUNK)


def group_of(hosts: list[int], here: int) -> Group:
    """A settled group as machine ``here`` knows it; ``hosts[i]`` ranks live on machine i."""
    members = []
    for host, count in enumerate(hosts):
        who = Identity(peer=f"{host:016x}", instance=f"i{host}", name=f"m{host}", endpoints=[])
        members += [
            Member(rank=len(members) + i, pid=100 + len(members) + i, host=f"m{host}", who=who)
            for i in range(count)
        ]
    join = JoinGroup(
        gid=GID.hex(),
        job="j",
        name="g",
        rank=0,
        size=len(members),
        timeout_s=9.0,
        options=GroupOptions(),
        members=members,
    )
    group = Group(join, PeerId(f"{here:016x}"), SETTINGS, FlowControl(1 << 40), Counters(), {})
    group.local_ranks = dict.fromkeys(group.hosts[group.my_host].ranks, True)
    return group


class Net:
    """Machines, what they have said to each other and nobody has heard yet, and what ranks got."""

    def __init__(self, hosts: list[int]) -> None:
        self.now = 0.0
        self.groups = [group_of(hosts, here) for here in range(len(hosts))]
        self.host_of = {
            rank: g.host_of[PeerId(m.who.peer)] for g in self.groups for rank, m in g.members.items()
        }
        self.under_way: list[tuple[int, int, Any]] = []
        self.got: dict[tuple[int, int], MessageKey] = {}
        self.failed: dict[tuple[int, int], str] = {}
        self.errors: dict[int, str] = {}
        self.given: dict[MessageKey, int] = {}
        self.open: dict[tuple[int, MessageKey], bool] = {}
        self.read: dict[int, int] = defaultdict(int)
        self.number: dict[tuple[int, int], int] = defaultdict(int)
        self.receives: dict[int, int] = defaultdict(int)

    # ---------------------------------------------------------------------- ranks
    def send(self, src: int, dst: int, tag: int, size: int, given: bool = True) -> MessageKey:
        self.number[src, dst] += 1
        key = MessageKey(GID, src, dst, self.number[src, dst])
        self.given[key] = size
        self.event(self.host_of[src], MessagePosted(key, tag, "uint8", size, given))
        return key

    def receive(self, rank: int, src: int, tag: int, size: int) -> tuple[int, int]:
        self.receives[rank] += 1
        n = self.receives[rank]
        self.event(self.host_of[rank], ReceivePosted(GID, rank, n, src, tag, "uint8", size))
        return rank, n

    # -------------------------------------------------------------------- driving
    def event(self, host: int, event: object) -> None:
        pending = [event]
        while pending:
            one = pending.pop(0)
            out: list[Effect] = []
            self.groups[host].messages.handle(one, self.now, out)
            pending += self.carry_out(host, out)

    def carry_out(self, host: int, out: list[Effect]) -> list[object]:  # noqa: C901 - one case per effect
        events: list[object] = []
        for effect in out:
            match effect:
                case Send() | SendChunk():
                    what = effect.message if isinstance(effect, Send) else effect.header
                    self.under_way.append((host, int(effect.peer, 16), what))
                case HashMessage(key, index, _, stop):
                    assert stop <= self.given[key]
                    digest = Digest(hashlib.sha256(repr((key, index)).encode()).digest())
                    events.append(MessageHashed(key, index, digest))
                case RequestPayload(key):
                    events.append(MessageReady(key, self.given[key]))
                case OpenMessage(key):
                    assert (host, key) not in self.open
                    self.open[host, key] = True
                case DeliverMessage(key, n, upto, size, inline):
                    assert size == self.given[key]
                    if upto == size:
                        assert (key.dst, n) not in self.got, "one receive, one message"
                        assert key not in self.got.values(), "one message, one receive"
                        self.got[key.dst, n] = key
                        self.read[key.dst] += inline
                        if inline:
                            events.append(MessagesRead(GID, key.dst, self.read[key.dst]))
                        else:
                            events.append(MessageCopied(GID, key.dst, n))
                case CloseMessage(key):
                    self.open.pop((host, key), None)
                case FailReceive(_, rank, n, _, text):
                    self.failed[rank, n] = text
                case Fail(_, rank, _, code, text):
                    self.errors.setdefault(rank, f"{code}: {text}")
        return events

    def hear(self, index: int) -> None:
        """A machine takes one of the things that are under way."""
        source, target, what = self.under_way.pop(index)
        group = self.groups[target]
        out = []
        peer = PeerId(f"{source:016x}")
        if isinstance(what, GroupFailed):
            group.fail(what.seq, what.code, what.text, self.now, out, notify_peers=False)
        elif not isinstance(what, ChunkHeader):
            group.messages.on_control(peer, what, self.now, out)
        elif group.accepts(peer, what):
            group.on_chunk(ChunkReceived(peer, what), self.now, out)
        for event in self.carry_out(target, out):
            self.event(target, event)

    def tick(self, seconds: float) -> None:
        self.now += seconds
        for host, group in enumerate(self.groups):
            out: list[Effect] = []
            group.messages.tick(self.now, out)
            for event in self.carry_out(host, out):
                self.event(host, event)

    def calm(self, rounds: int = 60) -> None:
        """From now on everything arrives; run until nothing is left to say."""
        for _ in range(rounds):
            while self.under_way:
                self.hear(0)
            self.tick(1.0)
        assert not self.under_way or all(not g.messages.pending() for g in self.groups)


def chaos(net: Net, data: st.DataObject) -> None:
    """Some of what is under way is heard (twice, out of order) or lost; or time passes."""
    for _ in range(data.draw(st.integers(0, 6))):
        if not net.under_way:
            net.tick(data.draw(st.sampled_from([0.0, 0.03, 0.6])))
            continue
        index = data.draw(st.integers(0, len(net.under_way) - 1))
        fate = data.draw(st.sampled_from(["hear", "hear", "twice", "lose"]))
        if fate == "lose":
            net.under_way.pop(index)
            continue
        if fate == "twice":
            net.under_way.append(net.under_way[index])
        net.hear(index)


@settings(max_examples=150, deadline=None)
@given(st.data())
def test_every_message_arrives_once_and_in_order_whatever_is_lost(data: st.DataObject) -> None:
    net = Net(data.draw(st.sampled_from([[1, 1], [2, 1], [1, 1, 1]])))
    ranks = st.integers(0, len(net.host_of) - 1)
    sizes = st.sampled_from([0, 10, CHUNK, CHUNK + 1, 3500, 40_000])
    size_of = {tag: data.draw(sizes) for tag in range(3)}
    sent: dict[tuple[int, int, int], list[MessageKey]] = defaultdict(list)
    wanted: dict[tuple[int, int, int], list[tuple[int, int]]] = defaultdict(list)
    calls: list[tuple[str, int, int, int]] = []
    for _ in range(data.draw(st.integers(1, 12))):
        src = data.draw(ranks)
        dst = data.draw(ranks)
        tag = data.draw(st.integers(0, 2))
        # Tag 2 is received from whomever, always, so that no receive is left without a message.
        calls += [("send", src, dst, tag), ("recv", ANY_RANK if tag == 2 else src, dst, tag)]
    for what, src, dst, tag in data.draw(st.permutations(calls)):
        if what == "send":
            sent[src, dst, tag].append(net.send(src, dst, tag, size_of[tag], data.draw(st.booleans())))
        else:
            wanted[src, dst, tag].append(net.receive(dst, src, tag, size_of[tag]))
        chaos(net, data)
    net.calm()
    assert not net.failed
    assert not net.errors
    for (src, dst, tag), keys in sent.items():
        if tag == 2:
            got = [net.got[one] for one in wanted[ANY_RANK, dst, tag]]
            assert [key for key in got if key.src == src] == keys
        else:
            assert [net.got[one] for one in wanted[src, dst, tag]] == keys
    for group in net.groups:
        assert not group.messages.pending()
        assert not group.messages.sender.has_undelivered
        assert group.messages.receiver.fetching_bytes == 0
        assert all(pair.eager_bytes == 0 for pair in group.messages.receiver.pairs.values())
        assert all(pair.eager_bytes == 0 for pair in group.messages.sender.pairs.values())
    assert not net.open


def test_nothing_is_said_when_everything_has_been_said() -> None:
    net = Net([1, 1])
    net.receive(1, 0, 0, 10)
    net.send(0, 1, 0, 10)
    net.calm()
    assert all(group.messages.deadline == float("inf") for group in net.groups)
    assert not net.under_way


def test_a_message_that_nobody_receives_costs_one_question_in_a_while() -> None:
    net = Net([1, 1])
    net.send(0, 1, 0, 50_000)
    net.calm(3)
    said = 0
    for _ in range(400):
        net.tick(0.1)
        said += len(net.under_way)
        while net.under_way:
            net.hear(0)
    assert 10 <= said <= 30, "40 seconds, a question and an answer each"


def test_what_a_stranger_says_changes_nothing() -> None:
    net = Net([1, 1, 1])
    group = net.groups[1]
    header = ChunkHeader(
        GID, message_seq(1, 1), Role.MESSAGE, 0, 0, 4, Digest(bytes(32)), encode_tag_and_dtype(0, "uint8"), 0
    )
    cases = {
        "the peer of another rank": (2, header),
        "a rank that is not in the group": (0, header._replace(part=9)),
        "for a rank of another machine": (0, header._replace(seq=message_seq(2, 1))),
        "number 0": (0, header._replace(seq=message_seq(1, 0))),
        "far ahead": (0, header._replace(seq=message_seq(1, 1 << 20))),
        "the second chunk of a message that was not offered": (0, header._replace(index=1)),
        "more than a chunk": (0, header._replace(size=CHUNK + 1)),
    }
    for why, (source, one) in cases.items():
        assert not group.accepts(PeerId(f"{source:016x}"), one), why
    assert group.accepts(PeerId(f"{0:016x}"), header)


def test_damage_is_repaired_twice_and_then_named() -> None:
    net = Net([1, 1])
    net.receive(1, 0, 0, 10)
    net.send(0, 1, 0, 10)
    for _ in range(3):
        places = [i for i, (_, _, what) in enumerate(net.under_way) if isinstance(what, ChunkHeader)]
        source, _, header = net.under_way.pop(places[0])
        out: list[Effect] = []
        net.groups[1].on_chunk_rejected(PeerId(f"{source:016x}"), header, net.now, out)
        net.carry_out(1, out)
        while any(to == 0 for _, to, _ in net.under_way):
            net.hear(next(i for i, (_, to, _) in enumerate(net.under_way) if to == 0))
    assert (
        "IntegrityError: a chunk of message 1 from rank 0 to rank 1 arrived damaged 3 times" in net.errors[1]
    )
    assert "machine m0 (rank 0)" in net.errors[1]


# ------------------------------------------------------------------ small parts
def test_the_matching_queue_matches_in_the_order_of_calls() -> None:
    box = MatchingQueue()

    def message(src: int, tag: int, n: int) -> RankMessage:
        return RankMessage(MessageKey(GID, src, 9, n), tag, "uint8", 4, 0.0, True)

    def receive(n: int, src: int, tag: int) -> PostedReceive:
        return PostedReceive(9, n, src, tag, "uint8", 4, 0.0)

    first = message(1, 5, 1)
    second = message(2, 5, 1)
    other = message(1, 6, 2)
    assert [box.add_message(one) for one in (first, second, other)] == [None] * 3
    assert box.messages() == [first, second, other]
    assert box.add_receive(receive(1, 2, 5)) is second
    assert box.add_receive(receive(2, ANY_RANK, 5)) is first
    assert box.add_receive(receive(3, ANY_RANK, 5)) is None
    assert box.add_receive(receive(4, 1, 5)) is None
    assert box.num_receives == 2
    met = [box.add_message(message(1, 5, n)) for n in (3, 4)]
    assert [one.receive_number for one in met if one is not None] == [3, 4], "the earlier call first"
    assert box.add_receive(receive(5, 7, 1)) is None
    assert [one.receive_number for one in box.drop_receives(7)] == [5]
    assert box.num_receives == 0
    assert box.messages() == [other]


@given(st.integers(0, (1 << 16) - 1), st.integers(1, (1 << 40) - 1))
def test_names_in_chunk_headers(rank: int, n: int) -> None:
    seq = message_seq(rank, n)
    assert 1 << 62 <= seq < 1 << 63, "beyond every collective"
    assert split_seq(seq) == (rank, n)


def test_dtypes_have_different_marks() -> None:
    from frogzmq.types import DTYPES

    assert len({dtype_hash(name) for name in DTYPES}) == len(DTYPES)
    assert max(map(len, DTYPES)) <= DTYPE_CHARS
    for name in DTYPES:
        assert decode_tag_and_dtype(encode_tag_and_dtype(7, name)) == (7, name)
    assert decode_tag_and_dtype(bytes(8))[1] == "dtype #00000000"


@pytest.mark.parametrize("hosts", [[1, 1], [8, 8], [1] * 64, [64, 512]])
def test_unasked_messages_fit_into_the_room_for_them(hosts: list[int]) -> None:
    group = group_of(hosts, 0)
    for host, there in enumerate(hosts):
        room = eager_limit(group, host)
        assert room * there * (sum(hosts) - there) <= EAGER_BUFFER_BYTES
        assert 0 < room <= MAX_PAIR_EAGER_BYTES
    assert eager_limit(group_of([1, 1], 0), 1) >= 32 * INLINE_BYTES
