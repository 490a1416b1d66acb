"""A fixed sample of every message, and a helper that encodes a local message of any kind.

The samples determine the golden vectors in tests/fabric/wire/vectors/, so their values must not change.
"""

from __future__ import annotations

from pathlib import Path

from frogzmq.base.types import Digest, GroupId, Role
from frogzmq.fabric.wire import frames, limits, local
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages import (
    PROTOCOL,
    base,
    calls,
    collectives,
    connections,
    groups,
    heartbeats,
    jobs,
    key_value,
    membership,
    monitoring,
    pairing,
    point_to_point,
    session,
    store,
)

VECTORS = Path(__file__).resolve().parents[2] / "fabric" / "wire" / "vectors"

GID = "00112233445566778899aabbccddeeff"
DIGEST = "0123456789abcdef" * 4
IDENTITY = base.Identity(
    peer="0123456789abcdef",
    instance="i-1",
    name="node-a",
    endpoints=["tcp://10.0.0.1:7000", "tcp://[fd00::1]:7000"],
    local_endpoint="tcp://127.0.0.1:7000",
    pub_port=7001,
    key="rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7",
    netns="boot:4026531840",
    python="3.11.7",
    version="0.1.0",
    uplink=20e6,
    downlink=1e9,
    bulk_port=7002,
    sealed=True,
)
DESCRIPTOR = b'[1,1,"float32",[100,2560],-1]'
PAYLOAD = bytes(range(32))
OTHER_PEER = "fedcba9876543210"
HOLDING = store.Holding(digest=DIGEST, kind="state", size=1 << 20, label="checkpoint/job/40")
CHUNK = ChunkHeader(
    gid=GroupId(bytes.fromhex(GID)),
    seq=7,
    role=Role.RESULT,
    part=0,
    index=3,
    size=len(PAYLOAD),
    digest=Digest(bytes.fromhex(DIGEST)),
    descriptor=bytes(range(8)),
    done=6,
)

PARTICIPANT = jobs.Participant(
    id=5,
    pid=4711,
    num_ranks=2,
    node_rank=-1,
    min_size=2,
    max_size=3,
    state=jobs.ParticipantState.RUNNING,
    round=GID,
    waited_s=1.5,
    text="",
)
HEARTBEAT = heartbeats.Heartbeat(
    id=IDENTITY.peer,
    pid=4711,
    experiment=heartbeats.Experiment(setup="digits"),
    status=heartbeats.Status(held=[(64, 96)]),
    progress=heartbeats.Progress(step=3, lineage=GID),
)
CALL = key_value.KeyValueCall(
    op=key_value.KeyValueOp.COMPARE_SET, key="lock", value=PAYLOAD, expected=b"\xff", amount=-1, wait_s=300.0
)
OUTCOME = key_value.KeyValueOutcome(value=PAYLOAD, number=3, keys=["lock"])

CONTROLS: tuple[base.Message, ...] = (
    connections.Hello(who=IDENTITY),
    connections.Welcome(who=IDENTITY),
    connections.Refuse(code="DuplicateIdentity", text="two peers are called node-a"),
    connections.Ping(nonce=5, sent=12.25),
    connections.Pong(nonce=5, sent=12.25),
    connections.Bye(reason="stopped by the operator"),
    groups.GroupReady(
        gid=GID,
        terms=groups.GroupTerms(size=2, options=groups.GroupOptions(), planning="rules=9", members=DIGEST),
        settled=True,
    ),
    groups.GroupFailed(gid=GID, seq=7, code="RankLost", text="rank 3 on node-b died"),
    groups.RankGone(gid=GID, rank=3, last_seq=-1, clean=False, reason="killed"),
    collectives.OpDescriptor(gid=GID, seq=7, rank=3, descriptor=DESCRIPTOR.decode()),
    collectives.ContributionHash(gid=GID, seq=7, part=1, hash=DIGEST, digests=[DIGEST, DIGEST], tag="ab" * 8),
    collectives.WantBlocks(gid=GID, seq=7, chunk=(0, 1, 2), blocks=[0, 31], has_cache=True),
    collectives.Want(
        gid=GID, seq=7, items=[(0, 1, 2), (1, 0, 9)], digests=[(1, DIGEST)], hashes=[2], arrived=True
    ),
    collectives.ChunksInFlight(gid=GID, seq=7),
    collectives.RanksLate(gid=GID, seq=7, ranks=[1, 3]),
    collectives.Have(peer=IDENTITY.peer, gid=GID, seq=7, parts=[0, 1], results=True, hashes=[(1, DIGEST)]),
    collectives.OpDone(gid=GID, upto=8),
    connections.Credit(cost=64),
    collectives.BandwidthReport(gid=GID, rate=2e7),
    collectives.SiteReport(gid=GID, neighbors=[0, 2]),
    collectives.BandwidthProposal(gid=GID, version=3, rates=[2e7, 0.0, 1e8]),
    collectives.BandwidthHold(gid=GID, version=3, first=17),
    collectives.BandwidthStart(gid=GID, version=3, first=21),
    point_to_point.MessageOffer(gid=GID, src=1, dst=3, n=7, tag=5, size=1 << 26, dtype="float32"),
    point_to_point.MessageWant(gid=GID, src=1, dst=3, n=7, chunks=[0, 63]),
    point_to_point.MessageAck(gid=GID, src=1, dst=3, known=8, numbers=[6, 7], answers=9),
    point_to_point.MessageAckRequest(gid=GID, src=1, dst=3, upto=9, numbers=[6, 7]),
    point_to_point.MessageLost(gid=GID, src=1, dst=3, n=7, text="rank 1 left before it gave the bytes"),
    pairing.TokenJoin(who=IDENTITY),
    pairing.TokenJoined(who=IDENTITY),
    pairing.Introduction(who=IDENTITY, port=29651, others=[(IDENTITY.peer, "tcp://10.0.0.3:29651")]),
    pairing.HostRecords(
        rows=[
            pairing.HostRecord(
                key=IDENTITY.key, name="node-b", name_version=2, endpoints=["tcp://10.0.0.2:7000"]
            )
        ]
    ),
    calls.CallRequest(number=3, service="worker", body=PAYLOAD, timeout_s=10.0),
    calls.CallReply(number=3, instance="i-1", body=PAYLOAD),
    store.ContentQuery(content=DIGEST, fetching=True, session=9, cursor=2),
    store.ContentStatus(
        content=DIGEST,
        availability=store.Availability.PARTIAL,
        session=9,
        start=2,
        have=[7, 4],
        requested=[5],
        receivers=[OTHER_PEER],
    ),
    store.RequestChunks(digests=[DIGEST], urgent=False),
    store.CancelChunks(digests=[DIGEST]),
    store.ChunksUnavailable(digests=[DIGEST]),
    store.HoldingsRecord(peer=OTHER_PEER, version=3, holdings=[HOLDING]),
    connections.Filler(nonce=5, total=7, back=False, filler="frogfro"),
    connections.FillerReceived(nonce=5, size=7, rate=1e6, way="direct", endpoint="tcp://10.0.0.2:7000"),
    collectives.OpReceipt(
        gid=GID,
        seq=7,
        report=collectives.OpDigests(
            descriptor=DIGEST, contributed=[(1, DIGEST)], result=DIGEST, deviating_ranks=[(3, DIGEST)]
        ),
    ),
    jobs.JobRecordMessage(
        job="digits", who=IDENTITY, version=9, lifetime_s=42.5, participants=[PARTICIPANT], denies=["ab" * 8]
    ),
    monitoring.ReportRequest(after=1.5, curves=True),
    monitoring.ReportReply(after=1.5, news=b"packed"),
    heartbeats.TeamHeartbeat(job="team digits", instance=IDENTITY.instance, beat=HEARTBEAT),
    jobs.RoundPropose(job="digits", round=GID, peers=[IDENTITY.peer], participants=[(0, 5, 2)]),
    jobs.RoundVote(job="digits", round=GID, yes=False, text="node-b does not reach node-c yet"),
    jobs.RoundDecide(job="digits", round=GID, commit=True),
    key_value.RemoteKeyValueRequest(round=GID, n=8, once=3, upto=2, call=CALL),
    key_value.RemoteKeyValueReply(round=GID, n=8, outcome=OUTCOME),
)
MEMBER_ROW = (OTHER_PEER, 111_411_200_000_000_000, 1, IDENTITY.peer, "no answer")
DIGESTS = [1 << 50, 1 << 49, 0, 7]
BUCKETS = [(1 << 52) + bucket for bucket in range(limits.SYNC_BUCKETS)]
COORDINATES = (0.0125, -0.003, 0.0001, 0.25)
CONTROLS += (
    membership.Probe(
        nonce=5, digests=DIGESTS, spot=COORDINATES, others=[(OTHER_PEER, 4.5, COORDINATES)], rows=[MEMBER_ROW]
    ),
    membership.Alive(nonce=5, digests=DIGESTS, spot=COORDINATES, others=[], rows=[]),
    membership.ProbeFor(nonce=6, target=OTHER_PEER),
    membership.ProbedFor(nonce=6, target=OTHER_PEER, alive=True),
    membership.News(rows=[MEMBER_ROW, (IDENTITY.peer, 111_411_200_000_000_001, 3, IDENTITY.peer, "stopped")]),
    membership.Digests(digests=DIGESTS),
    membership.Compare(table=membership.TableId.JOBS, buckets=BUCKETS, start=3),
    membership.Compared(table=membership.TableId.JOBS, buckets=BUCKETS, start=3, stop=64),
    membership.Share(living=2, doubt=1, rows=[MEMBER_ROW]),
    membership.AskCards(peers=[OTHER_PEER]),
    membership.Card(incarnation=111_411_200_000_000_000, who=IDENTITY),
    membership.CloseLink(agreed=True),
)
LOCAL_MESSAGES: tuple[local.Datagram, ...] = (
    session.LocalHello(protocol=PROTOCOL, pid=4711, version="0.1.0", torch="2.13.0", python="3.11.7"),
    groups.LocalJoin(
        gid=GID,
        job="job",
        name="default_pg",
        rank=1,
        size=2,
        timeout_s=1800.0,
        options=groups.GroupOptions(),
        members=[groups.Member(rank=1, pid=4711, host="node-a", who=IDENTITY)],
        handle=9,
    ),
    session.Lease(1, 1 << 20),
    collectives.Post(9, 7, base.INLINE, 0, 0, len(PAYLOAD), len(PAYLOAD), DESCRIPTOR, PAYLOAD),
    collectives.Ready(9, 7, 4096),
    collectives.Consumed(9, 7),
    groups.Leave(handle=9, clean=True, reason=""),
    collectives.Explain(9, 7),
    session.LocalBye(clean=False, reason="SystemExit"),
    monitoring.Peek(),
    session.Stop(),
    session.ReleaseLease(1, 1 << 30),
    collectives.ConsumedWithDigest(9, 7, bytes(range(32))),
    collectives.IntranodeDone(9, 7),
    session.LocalWelcome(
        protocol=PROTOCOL, who=IDENTITY, pid=42, arena=["/dev/shm/frogzmq/arena.0"], ephemeral=True
    ),
    groups.LocalJoined(handle=9),
    session.LeaseReply(1, 0, 1 << 21, 1 << 20),
    collectives.Result(9, 7, base.FINAL, 1, 1 << 21, 1024000, 1024000),
    groups.Failed(handle=9, seq=7, code="RankLost", text="rank 3 on node-b died"),
    collectives.Freed(9, 7),
    collectives.ExplainReply(handle=9, seq=7, text="waits for rank 3 on node-b"),
    monitoring.PeekReply(
        snapshot={"peer": "0123456789abcdef", "groups": [{"seq": 7, "waits": None}], "load": 0.5}
    ),
    session.KeepRunning(permanently=True),
    pairing.Enroll(invitation_file="/secret/invitation", hosts=["tcp://trainers:29651"]),
    pairing.AdmitMachines(machines=[IDENTITY]),
    monitoring.WriteEvent(kind="launch", text="laptop started train.py"),
    calls.Serve(req=1, service="worker"),
    calls.StartCall(req=2, peer="0123456789abcdef", service="worker", body=PAYLOAD, timeout_s=10.0),
    calls.IncomingCall(req=3, peer="0123456789abcdef", service="worker", body=PAYLOAD),
    store.RefreshStore(),
    store.StoreRefreshed(),
    store.CatalogRequest(),
    store.CatalogPage(peer=OTHER_PEER, name="node-b", holdings=[HOLDING]),
    store.FetchContent(content=DIGEST, sources=[OTHER_PEER], stall_timeout_s=60.0),
    store.FetchChunks(
        chunks=[(DIGEST, 8)], holders=[(OTHER_PEER, b"\x01")], urgent=True, stall_timeout_s=60.0
    ),
    store.FetchedFragment(bytes.fromhex(DIGEST), len(PAYLOAD), 0, PAYLOAD),
    store.ChunkConsumed(8),
    store.FetchProgress(done_bytes=8, total_bytes=16),
    store.FetchDone(code="", text="", senders=[(OTHER_PEER, 8)]),
    store.OfferChunks(content=DIGEST, digests=[DIGEST], last=True),
    store.OfferAccepted(),
    store.OfferedChunkRequest(bytes.fromhex(DIGEST)),
    store.OfferedFragment(bytes.fromhex(DIGEST), len(PAYLOAD), 0, "float32", PAYLOAD),
    calls.FinishCall(req=3, body=PAYLOAD),
    calls.CallResult(req=2, code="ServiceUnavailable", text="No process on node-a provides 'worker'."),
    connections.PathCheckRequest(peer="0123456789abcdef", size=1024),
    connections.PathCheckReply(report={"there": {"bytes": 1024, "way": "direct"}, "back": {"bytes": 1024}}),
    session.Error(code="StoreFull", text="no room for 1048576 bytes", req=1),
    collectives.LocalVerified(9, 7),
    groups.LocalSites(handle=9, seq=12, sites=[0, 0, 1]),
    groups.LocalNote(handle=9, text="node-b is slow: 120 ms"),
    point_to_point.SendMessage(9, 7, base.INLINE, 3, 5, len(PAYLOAD), "float32", PAYLOAD),
    point_to_point.MessageBytes(9, 8, 0, 3, 1, 1 << 21, 4096),
    point_to_point.ReceiveMessage(9, 4, 1, 5, 1 << 26, "bfloat16"),
    point_to_point.MessageConsumed(9, 4),
    point_to_point.InlineMessagesRead(9, 48),
    point_to_point.MessageArrived(9, 4, base.FINAL, 1, 1, 1 << 21, 1024000, 1024000),
    point_to_point.MessageBytesRequest(9, 8, 3),
    point_to_point.MessageDone(9, 8, 3),
    point_to_point.MessageFailed(handle=9, n=4, dst=-1, code="RankLost", text="rank 1 has left the group"),
    jobs.JobJoin(
        job="digits", num_ranks=2, node_rank=-1, min_size=2, max_size=3, last_call_s=5.0, timeout_s=600.0
    ),
    jobs.JobLeave(clean=False, reason="interrupted"),
    jobs.JobStatusRequest(req=1),
    session.StopIfIdle(req=6),
    session.StopAnswer(req=6, stopping=True),
    session.PeerStopping(reason="SIGTERM"),
    groups.GroupQuery(req=3, gid=GID),
    groups.GroupAnswer(req=3, gone=[1, 3], error="rank 3 on node-b died"),
    session.ProcessQuery(req=4, pid=4711),
    session.ProcessAnswer(req=4, groups=2),
    jobs.RoundQuery(req=5, round=GID),
    jobs.RoundAnswer(req=5, waiting=1),
    monitoring.ProgressReport(
        steps=7,
        steps_per_s=2.0,
        elapsed_s=3.0,
        left_s=0.0,
        waiting_share=0.25,
        run="5f3a",
        serial=2,
        epoch=1,
        total_steps=100,
        metrics=[
            monitoring.MetricUpdate(name="loss", step=7, value=0.5, points=[(6, 0.75, 2), (7, 0.5, 1)]),
            monitoring.MetricUpdate(name="val/acc", step=7, value="NaN", points=[(7, 0.0, 0)]),
        ],
        checkpoint_error="The disk is full.",
        advice="Each micro-batch waits 2.00 s for weights.",
    ),
    heartbeats.SendHeartbeat(beat=HEARTBEAT),
    heartbeats.LoadingSamples(ranges=[(2, 64, 96)], testing=17),
    heartbeats.HeartbeatReceived(who=IDENTITY, beat=HEARTBEAT),
    jobs.TeamStopNotice(requester="node-b"),
    jobs.JobClose(job="digits", reason="done"),
    key_value.KeyValueRequest(req=2, round=GID, call=CALL),
    jobs.JobFormed(
        round=GID,
        node_rank=0,
        participants=[
            jobs.RoundParticipant(
                peer=IDENTITY.peer, name="node-a", address=IDENTITY.endpoints[0], num_ranks=2, pid=4711
            )
        ],
    ),
    jobs.JobNote(text="1 of 2 here: node-a"),
    jobs.JobFailed(code="DuplicateIdentity", text="rank 1 belongs to process 4711 on node-a"),
    jobs.ParticipantGone(node_rank=1, clean=False, text="killed"),
    jobs.JobStatusReply(req=1, waiting=1),
    jobs.JobCloseNotice(
        job="digits", spare=False, text="process 4711 on node-a has closed job 'digits': done"
    ),
    key_value.KeyValueReply(req=2, outcome=OUTCOME),
)


def encode_datagrams(message: local.Datagram) -> list[bytes]:
    """Encode any message of the local socket."""
    return [local.encode(message)] if isinstance(message, base.Packed) else local.encode_json(message)


def decode_datagram(datagram: base.Buffer) -> local.Datagram | None:
    """Decode the first datagram of a connection."""
    return local.Assembler().feed(datagram)


def vectors() -> dict[str, bytes]:
    """Return the contents of every golden vector by file name. The chunk's two frames are concatenated."""
    contents = {f"peer-{type(message).__name__}.bin": frames.encode(message) for message in CONTROLS}
    contents["peer-chunk.bin"] = frames.encode_chunk(CHUNK) + PAYLOAD
    for message in LOCAL_MESSAGES:
        contents[f"rank-{type(message).__name__}.bin"] = b"".join(encode_datagrams(message))
    return contents
