"""The state machine for point-to-point messages, on a network that drops, duplicates and reorders packets."""

from __future__ import annotations

import hashlib
import random
from collections import defaultdict
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.base.types import Digest, GroupId, PeerId, Role
from frogzmq.fabric.core.collectives.group import Group
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.connections.sites import SiteFinder
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import (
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
from frogzmq.fabric.core.events import (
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
from frogzmq.fabric.core.messages.matching import MatchingQueue, PostedReceive, RankMessage
from frogzmq.fabric.core.messages.transfer import EAGER_BUFFER_BYTES, MAX_PAIR_EAGER_BYTES, eager_limit
from frogzmq.fabric.core.settings import CoreSettings, Counters
from frogzmq.fabric.wire.frames import (
    ChunkHeader,
    decode_tag_and_dtype,
    dtype_hash,
    encode_tag_and_dtype,
    message_seq,
    split_seq,
)
from frogzmq.fabric.wire.limits import DTYPE_CHARS, INLINE_BYTES
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import GroupFailed, GroupOptions, JoinGroup, Member

GID = GroupId(bytes(range(16)))
CHUNK = 1000
SETTINGS = CoreSettings(chunk_bytes=CHUNK)


def group_of(hosts: list[int], my_host: int) -> Group:
    """Return a formed group as seen by machine ``my_host``. Machine i runs ``hosts[i]`` ranks."""
    members = []
    for host, count in enumerate(hosts):
        identity = Identity(peer=f"{host:016x}", instance=f"i{host}", name=f"m{host}", endpoints=[])
        members += [
            Member(rank=len(members) + i, pid=100 + len(members) + i, host=f"m{host}", who=identity)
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
    finder = SiteFinder(PeerTable(members[sum(hosts[:my_host])].who, SETTINGS, random.Random(0)))
    group = Group(join, PeerId(f"{my_host:016x}"), SETTINGS, FlowControl(1 << 40), Counters(), {}, finder)
    group.local_ranks = dict.fromkeys(group.hosts[group.my_host].ranks, True)
    return group


class Network:
    """Simulated machines, the packets in flight between them, and the outcome of each rank's receives."""

    def __init__(self, hosts: list[int]) -> None:
        self.now = 0.0
        self.groups = [group_of(hosts, my_host) for my_host in range(len(hosts))]
        self.host_of = {
            rank: g.host_of[PeerId(m.who.peer)] for g in self.groups for rank, m in g.members.items()
        }
        self.in_flight: list[tuple[int, int, Any]] = []
        self.received: dict[tuple[int, int], MessageKey] = {}
        self.failed: dict[tuple[int, int], str] = {}
        self.errors: dict[int, str] = {}
        self.sizes: dict[MessageKey, int] = {}
        self.open: dict[tuple[int, MessageKey], bool] = {}
        self.inline_reads: dict[int, int] = defaultdict(int)
        self.send_counts: dict[tuple[int, int], int] = defaultdict(int)
        self.receive_counts: dict[int, int] = defaultdict(int)

    # ---------------------------------------------------------------------- ranks
    def send(self, src: int, dst: int, tag: int, size: int, has_payload: bool = True) -> MessageKey:
        self.send_counts[src, dst] += 1
        key = MessageKey(GID, src, dst, self.send_counts[src, dst])
        self.sizes[key] = size
        self.event(self.host_of[src], MessagePosted(key, tag, "uint8", size, has_payload))
        return key

    def receive(self, rank: int, src: int, tag: int, size: int) -> tuple[int, int]:
        self.receive_counts[rank] += 1
        n = self.receive_counts[rank]
        self.event(self.host_of[rank], ReceivePosted(GID, rank, n, src, tag, "uint8", size))
        return rank, n

    # -------------------------------------------------------------------- driving
    def event(self, host: int, event: object) -> None:
        pending = [event]
        while pending:
            current = pending.pop(0)
            out: list[Effect] = []
            self.groups[host].messages.handle(current, self.now, out)
            pending += self.apply_effects(host, out)

    def apply_effects(self, host: int, out: list[Effect]) -> list[object]:
        events: list[object] = []
        for effect in out:
            match effect:
                case Send() | SendChunk():
                    packet = effect.message if isinstance(effect, Send) else effect.header
                    self.in_flight.append((host, int(effect.peer, 16), packet))
                case HashMessage(key, index, _, stop):
                    assert stop <= self.sizes[key]
                    digest = Digest(hashlib.sha256(repr((key, index)).encode()).digest())
                    events.append(MessageHashed(key, index, digest))
                case RequestPayload(key):
                    events.append(MessageReady(key, self.sizes[key]))
                case OpenMessage(key):
                    assert (host, key) not in self.open
                    self.open[host, key] = True
                case DeliverMessage(key, n, ready_bytes, size, inline):
                    assert size == self.sizes[key]
                    if ready_bytes == size:
                        assert (key.dst, n) not in self.received, "a receive must match only one message"
                        assert key not in self.received.values(), "a message must match only one receive"
                        self.received[key.dst, n] = key
                        self.inline_reads[key.dst] += inline
                        if inline:
                            events.append(MessagesRead(GID, key.dst, self.inline_reads[key.dst]))
                        else:
                            events.append(MessageCopied(GID, key.dst, n))
                case CloseMessage(key):
                    self.open.pop((host, key), None)
                case FailReceive(_, rank, n, _, text):
                    self.failed[rank, n] = text
                case Fail(_, rank, _, code, text):
                    self.errors.setdefault(rank, f"{code}: {text}")
        return events

    def deliver(self, index: int) -> None:
        """Deliver the in-flight packet at ``index`` to its destination."""
        source, target, packet = self.in_flight.pop(index)
        group = self.groups[target]
        out = []
        peer = PeerId(f"{source:016x}")
        if isinstance(packet, GroupFailed):
            group.fail(packet.seq, packet.code, packet.text, self.now, out, notify_peers=False)
        elif not isinstance(packet, ChunkHeader):
            group.messages.on_control(peer, packet, self.now, out)
        elif group.accepts(peer, packet):
            group.on_chunk(ChunkReceived(peer, packet), self.now, out)
        for event in self.apply_effects(target, out):
            self.event(target, event)

    def tick(self, seconds: float) -> None:
        self.now += seconds
        for host, group in enumerate(self.groups):
            out: list[Effect] = []
            group.messages.tick(self.now, out)
            for event in self.apply_effects(host, out):
                self.event(host, event)

    def run_until_idle(self, rounds: int = 60) -> None:
        """Deliver all packets without loss until the machines have nothing left to send."""
        for _ in range(rounds):
            while self.in_flight:
                self.deliver(0)
            self.tick(1.0)
        assert not self.in_flight or all(not g.messages.pending() for g in self.groups)


def inject_faults(net: Network, data: st.DataObject) -> None:
    """Deliver, duplicate or drop random in-flight packets, or advance the clock if there are none."""
    for _ in range(data.draw(st.integers(0, 6))):
        if not net.in_flight:
            net.tick(data.draw(st.sampled_from([0.0, 0.03, 0.6])))
            continue
        index = data.draw(st.integers(0, len(net.in_flight) - 1))
        action = data.draw(st.sampled_from(["deliver", "deliver", "duplicate", "drop"]))
        if action == "drop":
            net.in_flight.pop(index)
            continue
        if action == "duplicate":
            net.in_flight.append(net.in_flight[index])
        net.deliver(index)


@pytest.mark.integration
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_every_message_arrives_once_and_in_order_despite_packet_loss(data: st.DataObject) -> None:
    net = Network(data.draw(st.sampled_from([[1, 1], [2, 1], [1, 1, 1]])))
    ranks = st.integers(0, len(net.host_of) - 1)
    sizes = st.sampled_from([0, 10, CHUNK, CHUNK + 1, 3500, 40_000])
    size_of = {tag: data.draw(sizes) for tag in range(3)}
    sent: dict[tuple[int, int, int], list[MessageKey]] = defaultdict(list)
    posted: dict[tuple[int, int, int], list[tuple[int, int]]] = defaultdict(list)
    calls: list[tuple[str, int, int, int]] = []
    for _ in range(data.draw(st.integers(1, 12))):
        src = data.draw(ranks)
        dst = data.draw(ranks)
        tag = data.draw(st.integers(0, 2))
        # Tag 2 is always received from any rank. Mixing both kinds of receive could leave one unmatched.
        calls += [("send", src, dst, tag), ("recv", ANY_RANK if tag == 2 else src, dst, tag)]
    for call, src, dst, tag in data.draw(st.permutations(calls)):
        if call == "send":
            sent[src, dst, tag].append(net.send(src, dst, tag, size_of[tag], data.draw(st.booleans())))
        else:
            posted[src, dst, tag].append(net.receive(dst, src, tag, size_of[tag]))
        inject_faults(net, data)
    net.run_until_idle()
    assert not net.failed
    assert not net.errors
    for (src, dst, tag), keys in sent.items():
        if tag == 2:
            received = [net.received[receive] for receive in posted[ANY_RANK, dst, tag]]
            assert [key for key in received if key.src == src] == keys
        else:
            assert [net.received[receive] for receive in posted[src, dst, tag]] == keys
    for group in net.groups:
        assert not group.messages.pending()
        assert not group.messages.sender.has_undelivered
        assert group.messages.receiver.fetching_bytes == 0
        assert all(pair.eager_bytes == 0 for pair in group.messages.receiver.pairs.values())
        assert all(pair.eager_bytes == 0 for pair in group.messages.sender.pairs.values())
    assert not net.open


def test_no_traffic_or_timers_remain_after_all_messages_are_delivered() -> None:
    net = Network([1, 1])
    net.receive(1, 0, 0, 10)
    net.send(0, 1, 0, 10)
    net.run_until_idle()
    assert all(group.messages.deadline == float("inf") for group in net.groups)
    assert not net.in_flight


def test_unmatched_message_causes_only_occasional_ack_requests() -> None:
    net = Network([1, 1])
    net.send(0, 1, 0, 50_000)
    net.run_until_idle(3)
    num_packets = 0
    for _ in range(400):
        net.tick(0.1)
        num_packets += len(net.in_flight)
        while net.in_flight:
            net.deliver(0)
    assert 10 <= num_packets <= 30, "expected one request and one ack every few seconds, for 40 seconds"


def test_chunks_with_invalid_headers_are_not_accepted() -> None:
    net = Network([1, 1, 1])
    group = net.groups[1]
    header = ChunkHeader(
        GID, message_seq(1, 1), Role.MESSAGE, 0, 0, 4, Digest(bytes(32)), encode_tag_and_dtype(0, "uint8"), 0
    )
    cases = {
        "sent by a peer that does not host the source rank": (2, header),
        "source rank is not in the group": (0, header._replace(part=9)),
        "destination rank is on another machine": (0, header._replace(seq=message_seq(2, 1))),
        "message number is 0": (0, header._replace(seq=message_seq(1, 0))),
        "message number is too far ahead": (0, header._replace(seq=message_seq(1, 1 << 20))),
        "second chunk of a message that was not offered": (0, header._replace(index=1)),
        "larger than the chunk size": (0, header._replace(size=CHUNK + 1)),
    }
    for problem, (source, invalid) in cases.items():
        assert not group.accepts(PeerId(f"{source:016x}"), invalid), problem
    assert group.accepts(PeerId(f"{0:016x}"), header)


def test_corrupted_chunk_is_repaired_twice_and_then_reported() -> None:
    net = Network([1, 1])
    net.receive(1, 0, 0, 10)
    net.send(0, 1, 0, 10)
    for _ in range(3):
        chunk_indices = [
            i for i, (_, _, packet) in enumerate(net.in_flight) if isinstance(packet, ChunkHeader)
        ]
        source, _, header = net.in_flight.pop(chunk_indices[0])
        out: list[Effect] = []
        net.groups[1].on_chunk_rejected(PeerId(f"{source:016x}"), header, net.now, out)
        net.apply_effects(1, out)
        while any(target == 0 for _, target, _ in net.in_flight):
            net.deliver(next(i for i, (_, target, _) in enumerate(net.in_flight) if target == 0))
    assert (
        "IntegrityError: A chunk of message 1 from rank 0 to rank 1 arrived corrupted 3 times"
        in net.errors[1]
    )
    assert "machine m0 (rank 0)" in net.errors[1]


# ------------------------------------------------------------------- components
def test_matching_queue_matches_in_call_order() -> None:
    queue = MatchingQueue()

    def message(src: int, tag: int, n: int) -> RankMessage:
        return RankMessage(MessageKey(GID, src, 9, n), tag, "uint8", 4, 0.0, True)

    def receive(n: int, src: int, tag: int) -> PostedReceive:
        return PostedReceive(9, n, src, tag, "uint8", 4, 0.0)

    first = message(1, 5, 1)
    second = message(2, 5, 1)
    other = message(1, 6, 2)
    assert [queue.add_message(entry) for entry in (first, second, other)] == [None] * 3
    assert queue.messages() == [first, second, other]
    assert queue.add_receive(receive(1, 2, 5)) is second
    assert queue.add_receive(receive(2, ANY_RANK, 5)) is first
    assert queue.add_receive(receive(3, ANY_RANK, 5)) is None
    assert queue.add_receive(receive(4, 1, 5)) is None
    assert queue.num_receives == 2
    matched = [queue.add_message(message(1, 5, n)) for n in (3, 4)]
    assert [entry.receive_number for entry in matched if entry is not None] == [3, 4], (
        "earlier receives match first"
    )
    assert queue.add_receive(receive(5, 7, 1)) is None
    assert [entry.receive_number for entry in queue.drop_receives(7)] == [5]
    assert queue.num_receives == 0
    assert queue.messages() == [other]


@given(st.integers(0, (1 << 16) - 1), st.integers(1, (1 << 40) - 1))
def test_message_seq_round_trips_and_cannot_collide_with_collectives(rank: int, n: int) -> None:
    seq = message_seq(rank, n)
    assert 1 << 62 <= seq < 1 << 63, "must be above the sequence number of any collective"
    assert split_seq(seq) == (rank, n)


def test_dtype_hashes_are_distinct_and_round_trip() -> None:
    from frogzmq.base.types import DTYPES

    assert len({dtype_hash(name) for name in DTYPES}) == len(DTYPES)
    assert max(map(len, DTYPES)) <= DTYPE_CHARS
    for name in DTYPES:
        assert decode_tag_and_dtype(encode_tag_and_dtype(7, name)) == (7, name)
    assert decode_tag_and_dtype(bytes(8))[1] == "dtype #00000000"


@pytest.mark.parametrize("hosts", [[1, 1], [8, 8], [1] * 64, [64, 512]])
def test_eager_limits_of_all_rank_pairs_fit_in_the_eager_buffer(hosts: list[int]) -> None:
    group = group_of(hosts, 0)
    for host, num_ranks in enumerate(hosts):
        limit = eager_limit(group, host)
        assert limit * num_ranks * (sum(hosts) - num_ranks) <= EAGER_BUFFER_BYTES
        assert 0 < limit <= MAX_PAIR_EAGER_BYTES
    assert eager_limit(group_of([1, 1], 0), 1) >= 32 * INLINE_BYTES
