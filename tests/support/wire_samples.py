"""A fixed sample of every message, and a helper that encodes a local message of any kind.

The samples determine the golden vectors in tests/wire/vectors/, so their values must not change.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from frogzmq.types import Digest, GroupId, Role
from frogzmq.wire import frames, limits, local, messages
from frogzmq.wire.messages import PROTOCOL, ChunkHeader

VECTORS = Path(__file__).resolve().parents[1] / "wire" / "vectors"

GID = "00112233445566778899aabbccddeeff"
DIGEST = "0123456789abcdef" * 4
IDENTITY = messages.Identity(
    peer="0123456789abcdef",
    instance="i-1",
    name="node-a",
    endpoints=["tcp://10.0.0.1:7000", "tcp://[fd00::1]:7000"],
    local_endpoint="tcp://127.0.0.1:7000",
    pub_endpoints=["tcp://10.0.0.1:7001"],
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
HOLDING = messages.Holding(digest=DIGEST, kind="state", size=1 << 20, label="checkpoint/job/40")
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

PARTICIPANT = messages.Participant(
    id=5,
    pid=4711,
    slots=2,
    place=-1,
    low=2,
    high=3,
    state=messages.ParticipantState.RUNNING,
    round=GID,
    waited_s=1.5,
    text="",
)
HEARTBEAT = messages.Heartbeat(
    id=IDENTITY.peer, pid=4711, setup="digits", step=3, lineage=GID, held=[(64, 96)]
)
CALL = messages.StoreCall(
    op=messages.StoreOp.COMPARE_SET, key="lock", value=PAYLOAD, expected=b"\xff", amount=-1, wait_s=300.0
)
OUTCOME = messages.StoreOutcome(value=PAYLOAD, number=3, keys=["lock"])

CONTROLS: tuple[messages.Message, ...] = (
    messages.Hello(who=IDENTITY),
    messages.Welcome(who=IDENTITY),
    messages.Refuse(code="DuplicateIdentity", text="two peers are called node-a"),
    messages.Ping(nonce=5, sent=12.25),
    messages.Pong(nonce=5, sent=12.25),
    messages.Bye(reason="stopped by the operator"),
    messages.GroupReady(gid=GID, ranks=[0, 1], members=DIGEST, options="mode=auto", settled=True),
    messages.GroupFailed(gid=GID, seq=7, code="RankLost", text="rank 3 on node-b died"),
    messages.RankGone(gid=GID, rank=3, last_seq=-1, clean=False, reason="killed"),
    messages.OpDescriptor(gid=GID, seq=7, rank=3, descriptor=DESCRIPTOR.decode()),
    messages.Manifest(gid=GID, seq=7, part=1, root=DIGEST, observed=[(0, 0.0), (1, 0.125)]),
    messages.Want(gid=GID, seq=7, items=[(0, 1, 2), (1, 0, 9)], arrived=True),
    messages.ChunksInFlight(gid=GID, seq=7),
    messages.RanksLate(gid=GID, seq=7, ranks=[1, 3]),
    messages.Have(peer=IDENTITY.peer, gid=GID, seq=7, parts=[0, 1], results=True),
    messages.OpDone(gid=GID, upto=8),
    messages.Credit(cost=64),
    messages.BandwidthReport(gid=GID, rate=2e7),
    messages.BandwidthProposal(gid=GID, version=3, rates=[2e7, 0.0, 1e8]),
    messages.BandwidthHold(gid=GID, version=3, first=17),
    messages.BandwidthStart(gid=GID, version=3, first=21),
    messages.MessageOffer(gid=GID, src=1, dst=3, n=7, tag=5, size=1 << 26, dtype="float32"),
    messages.MessageWant(gid=GID, src=1, dst=3, n=7, chunks=[0, 63]),
    messages.MessageAck(gid=GID, src=1, dst=3, known=8, numbers=[6, 7], answers=9),
    messages.MessageAckRequest(gid=GID, src=1, dst=3, upto=9, numbers=[6, 7]),
    messages.MessageLost(gid=GID, src=1, dst=3, n=7, text="rank 1 left before it gave the bytes"),
    messages.TokenJoin(who=IDENTITY),
    messages.TokenJoined(who=IDENTITY),
    messages.HostRecords(
        rows=[
            messages.HostRecord(
                key=IDENTITY.key, name="node-b", name_version=2, endpoints=["tcp://10.0.0.2:7000"]
            )
        ]
    ),
    messages.CallRequest(number=3, service="worker", body=PAYLOAD, timeout_s=10.0),
    messages.CallReply(number=3, instance="i-1", body=PAYLOAD),
    messages.ContentQuery(content=DIGEST, fetching=True, session=9, cursor=2),
    messages.ContentStatus(
        content=DIGEST,
        availability=messages.Availability.PARTIAL,
        session=9,
        start=2,
        have=[7, 4],
        requested=[5],
        receivers=[OTHER_PEER],
    ),
    messages.RequestChunks(digests=[DIGEST], urgent=False),
    messages.CancelChunks(digests=[DIGEST]),
    messages.ChunksUnavailable(digests=[DIGEST]),
    messages.HoldingsRecord(peer=OTHER_PEER, version=3, holdings=[HOLDING]),
    messages.Filler(nonce=5, total=7, back=False, filler="frogfro"),
    messages.FillerReceived(nonce=5, size=7, rate=1e6, way="direct", endpoint="tcp://10.0.0.2:7000"),
    messages.OpReceipt(
        gid=GID, seq=7, op=DIGEST, given=[(1, DIGEST)], held="", result=DIGEST, odd=[(3, DIGEST)]
    ),
    messages.JobRecordMessage(
        job="digits", who=IDENTITY, version=9, lifetime_s=42.5, parties=[PARTICIPANT], denies=["ab" * 8]
    ),
    messages.ReportRequest(after=1.5, curves=True),
    messages.ReportReply(after=1.5, news=b"packed"),
    messages.TeamStop(job="team digits"),
    messages.TeamMemberLeft(job="team digits", id=3, clean=True, text="it was stopped"),
    messages.TeamHeartbeat(job="team digits", instance=IDENTITY.instance, beat=HEARTBEAT),
    messages.RoundPropose(job="digits", round=GID, peers=[IDENTITY.peer], seats=[(0, 5, 2)]),
    messages.RoundVote(job="digits", round=GID, yes=False, text="node-b does not reach node-c yet"),
    messages.RoundDecide(job="digits", round=GID, go=True),
    messages.RemoteStoreRequest(round=GID, n=8, once=3, upto=2, call=CALL),
    messages.RemoteStoreReply(round=GID, n=8, outcome=OUTCOME),
)
MEMBER_ROW = (OTHER_PEER, 111_411_200_000_000_000, 1, IDENTITY.peer, "no answer")
DIGESTS = [1 << 50, 1 << 49, 0, 7]
BUCKETS = [(1 << 52) + bucket for bucket in range(limits.SYNC_BUCKETS)]
COORDINATES = (0.0125, -0.003, 0.0001, 0.25)
CONTROLS += (
    messages.Probe(
        nonce=5, digests=DIGESTS, spot=COORDINATES, others=[(OTHER_PEER, 4.5, COORDINATES)], rows=[MEMBER_ROW]
    ),
    messages.Alive(nonce=5, digests=DIGESTS, spot=COORDINATES, others=[], rows=[]),
    messages.ProbeFor(nonce=6, target=OTHER_PEER),
    messages.ProbedFor(nonce=6, target=OTHER_PEER, alive=True),
    messages.News(rows=[MEMBER_ROW, (IDENTITY.peer, 111_411_200_000_000_001, 3, IDENTITY.peer, "stopped")]),
    messages.Digests(digests=DIGESTS),
    messages.Compare(table=messages.TableId.JOBS, buckets=BUCKETS, start=3),
    messages.Compared(table=messages.TableId.JOBS, buckets=BUCKETS, start=3, stop=64),
    messages.Share(living=2, doubt=1, rows=[MEMBER_ROW]),
    messages.AskCards(peers=[OTHER_PEER]),
    messages.Card(incarnation=111_411_200_000_000_000, who=IDENTITY),
    messages.CloseLink(agreed=True),
)
LOCAL_MESSAGES: tuple[local.Datagram, ...] = (
    local.LocalHello(protocol=PROTOCOL, pid=4711, version="0.1.0", torch="2.13.0", python="3.11.7"),
    local.LocalJoin(
        gid=GID,
        job="job",
        name="default_pg",
        rank=1,
        size=2,
        timeout_s=1800.0,
        options=messages.GroupOptions(),
        members=[messages.Member(rank=1, pid=4711, host="node-a", who=IDENTITY)],
        handle=9,
    ),
    local.Lease(1, 1 << 20),
    local.Post(9, 7, local.INLINE, 0, 0, len(PAYLOAD), len(PAYLOAD), DESCRIPTOR, PAYLOAD),
    local.Ready(9, 7, 4096),
    local.Consumed(9, 7),
    local.Leave(handle=9, clean=True, reason=""),
    local.Explain(9, 7),
    local.LocalBye(clean=False, reason="SystemExit"),
    local.Peek(),
    local.Stop(),
    local.ReleaseLease(1, 1 << 30),
    local.ConsumedWithDigest(9, 7, bytes(range(32))),
    local.IntranodeDone(9, 7),
    local.LocalWelcome(
        protocol=PROTOCOL, who=IDENTITY, pid=42, arena=["/dev/shm/frogzmq/arena.0"], ephemeral=True
    ),
    local.LocalJoined(handle=9),
    local.LeaseReply(1, 0, 1 << 21, 1 << 20),
    local.Result(9, 7, local.FINAL, 1, 1 << 21, 1024000, 1024000),
    local.Failed(handle=9, seq=7, code="RankLost", text="rank 3 on node-b died"),
    local.Freed(9, 7),
    local.ExplainReply(handle=9, seq=7, text="waits for rank 3 on node-b"),
    local.PeekReply(
        snapshot={"peer": "0123456789abcdef", "groups": [{"seq": 7, "waits": None}], "load": 0.5}
    ),
    local.KeepRunning(permanently=True),
    local.WriteEvent(kind="launch", text="laptop started train.py"),
    local.Serve(req=1, service="worker"),
    local.StartCall(req=2, peer="0123456789abcdef", service="worker", body=PAYLOAD, timeout_s=10.0),
    local.IncomingCall(req=3, peer="0123456789abcdef", service="worker", body=PAYLOAD),
    local.RefreshStore(),
    local.StoreRefreshed(),
    local.CatalogRequest(),
    local.CatalogPage(peer=OTHER_PEER, name="node-b", holdings=[HOLDING]),
    local.FetchContent(content=DIGEST, sources=[OTHER_PEER], stall_timeout_s=60.0),
    local.FetchChunks(
        chunks=[(DIGEST, 8)], holders=[(OTHER_PEER, b"\x01")], urgent=True, stall_timeout_s=60.0
    ),
    local.FetchedFragment(bytes.fromhex(DIGEST), len(PAYLOAD), 0, PAYLOAD),
    local.ChunkConsumed(8),
    local.FetchProgress(done_bytes=8, total_bytes=16),
    local.FetchDone(code="", text="", senders=[(OTHER_PEER, 8)]),
    local.OfferChunks(content=DIGEST, digests=[DIGEST], last=True),
    local.OfferAccepted(),
    local.OfferedChunkRequest(bytes.fromhex(DIGEST)),
    local.OfferedFragment(bytes.fromhex(DIGEST), len(PAYLOAD), 0, "float32", PAYLOAD),
    local.FinishCall(req=3, body=PAYLOAD),
    local.CallResult(req=2, code="ServiceUnavailable", text="No process on node-a provides 'worker'."),
    local.PathCheckRequest(peer="0123456789abcdef", size=1024),
    local.PathCheckReply(report={"there": {"bytes": 1024, "way": "direct"}, "back": {"bytes": 1024}}),
    local.Error(code="StoreFull", text="no room for 1048576 bytes", req=1),
    local.LocalVerified(9, 7),
    local.LocalNote(handle=9, text="node-b is slow: 120 ms"),
    local.SendMessage(9, 7, local.INLINE, 3, 5, len(PAYLOAD), "float32", PAYLOAD),
    local.MessageBytes(9, 8, 0, 3, 1, 1 << 21, 4096),
    local.ReceiveMessage(9, 4, 1, 5, 1 << 26, "bfloat16"),
    local.MessageConsumed(9, 4),
    local.InlineMessagesRead(9, 48),
    local.MessageArrived(9, 4, local.FINAL, 1, 1, 1 << 21, 1024000, 1024000),
    local.MessageBytesRequest(9, 8, 3),
    local.MessageDone(9, 8, 3),
    local.MessageFailed(handle=9, n=4, dst=-1, code="RankLost", text="rank 1 has left the group"),
    local.JobJoin(job="digits", slots=2, place=-1, low=2, high=3, last_call_s=5.0, timeout_s=600.0),
    local.JobLeave(clean=False, reason="interrupted"),
    local.JobStatusRequest(req=1),
    local.StopIfIdle(req=6),
    local.StopAnswer(req=6, stopping=True),
    local.PeerStopping(reason="SIGTERM"),
    local.GroupQuery(req=3, gid=GID),
    local.GroupAnswer(req=3, gone=[1, 3], error="rank 3 on node-b died"),
    local.ProcessQuery(req=4, pid=4711),
    local.ProcessAnswer(req=4, groups=2),
    local.RoundQuery(req=5, round=GID),
    local.RoundAnswer(req=5, waiting=1),
    local.ProgressReport(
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
            local.MetricUpdate(name="loss", step=7, value=0.5, points=[(6, 0.75, 2), (7, 0.5, 1)]),
            local.MetricUpdate(name="val/acc", step=7, value="NaN", points=[(7, 0.0, 0)]),
        ],
        checkpoint_error="The disk is full.",
    ),
    local.SendHeartbeat(beat=HEARTBEAT),
    local.LoadingSamples(ranges=[(2, 64, 96)], testing=17),
    local.HeartbeatReceived(who=IDENTITY, beat=HEARTBEAT),
    local.WorkerStopRequest(req=4, requester="laptop"),
    local.TeamStopRequest(req=4, job="team digits"),
    local.TeamStopReply(
        req=4,
        members=[local.StoppingMember(peer=IDENTITY.peer, name="node-a", id=3, pid=77, reachable=True)],
        machines=[IDENTITY.peer],
        refusal="",
    ),
    local.TeamStopNotice(requester="node-b"),
    local.MemberLeftNotice(peer=IDENTITY.peer, id=3, clean=True, text="it was stopped"),
    local.JobClose(job="digits", reason="done"),
    local.StoreRequest(req=2, round=GID, call=CALL),
    local.JobFormed(
        round=GID,
        here=0,
        seats=[
            local.RoundParticipant(
                peer=IDENTITY.peer, name="node-a", address=IDENTITY.endpoints[0], slots=2, pid=4711
            )
        ],
    ),
    local.JobNote(text="1 of 2 here: node-a"),
    local.JobFailed(code="DuplicateIdentity", text="place 1 belongs to process 4711 on node-a"),
    local.ParticipantGone(seat=1, clean=False, text="killed"),
    local.JobStatusReply(req=1, waiting=1),
    local.JobCloseNotice(
        job="digits", spare=False, text="process 4711 on node-a has closed job 'digits': done"
    ),
    local.StoreReply(req=2, outcome=OUTCOME),
)
_ENCODERS: dict[type, Any] = {
    local.Lease: local.encode_lease,
    local.Post: local.encode_post,
    local.Ready: local.encode_ready,
    local.Consumed: local.encode_consumed,
    local.Explain: local.encode_explain,
    local.FetchedFragment: local.encode_fetched_fragment,
    local.ChunkConsumed: local.encode_chunk_consumed,
    local.OfferedChunkRequest: local.encode_offered_chunk_request,
    local.OfferedFragment: local.encode_offered_fragment,
    local.ReleaseLease: local.encode_release_lease,
    local.LeaseReply: local.encode_lease_reply,
    local.Result: local.encode_result,
    local.Freed: local.encode_freed,
    local.SendMessage: local.encode_send_message,
    local.MessageBytes: local.encode_message_bytes,
    local.ReceiveMessage: local.encode_receive_message,
    local.MessageConsumed: local.encode_message_consumed,
    local.InlineMessagesRead: local.encode_inline_messages_read,
    local.MessageArrived: local.encode_message_arrived,
    local.MessageBytesRequest: local.encode_message_bytes_request,
    local.MessageDone: local.encode_message_done,
    local.ConsumedWithDigest: local.encode_consumed_with_digest,
    local.IntranodeDone: local.encode_intranode_done,
    local.LocalVerified: local.encode_verified,
}


def encode_datagrams(message: local.Datagram) -> list[bytes]:
    """Encode any message of the local socket."""
    encoder = _ENCODERS.get(type(message))
    return [encoder(*message)] if encoder else local.encode_json(message)  # type: ignore[arg-type]


def vectors() -> dict[str, bytes]:
    """Return the contents of every golden vector by file name. The chunk's two frames are concatenated."""
    contents = {f"peer-{type(message).__name__}.bin": frames.encode(message) for message in CONTROLS}
    contents["peer-chunk.bin"] = frames.encode_chunk(CHUNK) + PAYLOAD
    for message in LOCAL_MESSAGES:
        contents[f"rank-{type(message).__name__}.bin"] = b"".join(encode_datagrams(message))
    return contents
