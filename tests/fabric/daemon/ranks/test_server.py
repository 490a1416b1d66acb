"""The peer's local socket: valid requests from ranks, protocol violations and rank failures."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.peers.local import Local, connected_pair
from support.peers.processes import ROOT, Fleet, PeerProcess

from frogzmq.base.platform import PORTABLE, local_socket, polling
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.daemon.ranks.server import RankConnection
from frogzmq.fabric.memory.client import ArenaMap
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire import local as ranks
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import FINAL, INLINE, NODATA
from frogzmq.fabric.wire.messages.collectives import (
    Consumed,
    Explain,
    ExplainReply,
    Freed,
    Post,
    Ready,
    Result,
)
from frogzmq.fabric.wire.messages.groups import Failed, Leave, LocalJoined
from frogzmq.fabric.wire.messages.monitoring import Peek
from frogzmq.fabric.wire.messages.session import (
    Error,
    Lease,
    LeaseReply,
    LocalBye,
    LocalHello,
    LocalWelcome,
    ReleaseLease,
)

pytestmark = pytest.mark.integration

SUM4 = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))


def filled(value: float, count: int = 4) -> bytes:
    return np.full(count, value, np.float32).tobytes()


def form_group(peer: PeerProcess, gid: str = "ab" * 16) -> tuple[Local, Local]:
    """Form a group of two ranks on one peer, and return their connections."""
    both = peer.local(), peer.local()
    for rank, local in enumerate(both):
        local.join(rank, [local.welcome.who] * 2, gid=gid)
    for local in both:
        local.expect(LocalJoined)
    return both


def test_two_ranks_get_the_sum(fleet: Fleet) -> None:
    a, b = form_group(fleet.start())
    for seq in range(1, 4):
        a.post(seq, SUM4, filled(1))
        b.post(seq, SUM4, filled(2))
        for local in (a, b):
            result = local.expect(Result)
            assert result.seq == seq
            assert result.flags == INLINE | FINAL
            assert bytes(result.payload) == filled(3)


def test_large_contributions_go_through_the_arena_and_are_freed(fleet: Fleet) -> None:
    peer = fleet.start()
    count = 3 << 20
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))
    both = form_group(peer)
    arenas = [ArenaMap(local.welcome.arena) for local in both]
    for value, (local, arena) in enumerate(zip(both, arenas, strict=True), 1):
        local.send(ranks.encode(Lease(value, count * 4)))
        lease = local.expect(LeaseReply)
        arena.view(lease.seg, lease.off, count * 4)[:] = np.frombuffer(filled(value, count), np.uint8)
        half = count * 2
        local.send(ranks.encode(Post(1, 1, 0, lease.seg, lease.off, count * 4, half, descriptor.encoded)))
        local.send(ranks.encode(Ready(1, 1, count * 4)))
    for local, arena in zip(both, arenas, strict=True):
        result = local.expect(Result)
        while not result.flags & FINAL:
            result = local.expect(Result)
        got = arena.view(result.seg, result.off, result.total).view(np.float32)
        assert (got == 3).all()
        local.send(ranks.encode(Consumed(1, 1)))
    for local in both:
        assert local.expect(Freed).seq == 1
    for local in both:
        local.close()
    assert peer.wait_for(lambda snapshot: snapshot["arena"]["leased_bytes"] == 0)["arena"]["idle_bytes"] > 0
    # Idle memory is cached for a while and then released.
    peer.wait_for(lambda snapshot: snapshot["arena"]["idle_bytes"] == 0)


def test_error_names_the_rank_that_disconnected(fleet: Fleet) -> None:
    peer = fleet.start(name="alpha")
    a, b = form_group(peer)
    a.post(1, SUM4, filled(1))
    b.close()
    failed = a.expect(Failed)
    assert (failed.code, failed.seq) == ("RankLost", 1)
    assert "rank 1" in failed.text
    assert f"process {os.getpid()} on alpha" in failed.text
    assert "exited unexpectedly" in failed.text


def test_leases_of_a_killed_rank_are_reclaimed(fleet: Fleet) -> None:
    peer = fleet.start()
    code = (
        "import os, signal, sys; sys.path.insert(0, sys.argv[1] + '/tests'); "
        "from pathlib import Path; from support.peers.local import Local; "
        "from frogzmq.fabric.wire import local as ranks; from frogzmq.fabric.wire.messages import session; "
        "l = Local(Path(sys.argv[2]), torch='2'); l.send(ranks.encode(ranks.session.Lease(1, 8 << 20))); "
        "l.expect(session.LeaseReply); print('leased', flush=True); os.kill(os.getpid(), signal.SIGKILL)"
    )
    env = os.environ | {"PYTHONPATH": os.fspath(ROOT)}
    command = [sys.executable, "-c", code, os.fspath(ROOT), os.fspath(peer.socket_path)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert "leased" in done.stdout, done.stderr
    assert done.returncode == -9
    peer.wait_for(lambda snapshot: snapshot["arena"]["leased_bytes"] == 0)


def test_killed_rank_is_detected_even_if_its_child_holds_the_socket_open(fleet: Fleet) -> None:
    """DataLoader workers are forked and may outlive their rank."""
    peer = fleet.start(name="alpha")
    code = (
        "import os, signal, sys, time; sys.path.insert(0, sys.argv[1] + '/tests'); "
        "from pathlib import Path; from support.peers.local import Local; "
        "from frogzmq.fabric.wire.messages import groups; l = Local(Path(sys.argv[2]), torch='2'); "
        "l.join(1, [l.welcome.who] * 2, pid=1); l.expect(groups.LocalJoined); "
        "child = os.fork(); child or time.sleep(60); print(child, flush=True); "
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    env = os.environ | {"PYTHONPATH": os.fspath(ROOT)}
    command = [sys.executable, "-c", code, os.fspath(ROOT), os.fspath(peer.socket_path)]
    rank = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True)
    a = peer.local()
    a.join(0, [a.welcome.who] * 2, pid=1)
    a.expect(LocalJoined)
    assert rank.stdout is not None
    child = int(rank.stdout.readline())
    try:
        assert "rank 1" in a.expect(Failed).text
        os.kill(child, 0)  # The child is still running.
    finally:
        os.kill(child, signal.SIGKILL)
        rank.stdout.close()
        rank.wait()


def test_reason_in_bye_is_forwarded_to_the_other_ranks(fleet: Fleet) -> None:
    a, b = form_group(fleet.start())
    b.send_json(LocalBye(clean=False, reason="ValueError: bad batch"))
    assert "ValueError: bad batch" in a.expect(Failed).text


GARBAGE = {
    "empty json": bytes([ranks.KINDS[LocalHello], 0]),
    "unknown kind": b"\xc8hello",
    "short struct": bytes([3, 1]),
    "peer's own kind": ranks.encode(Freed(1, 1)),
    "too long": bytes([3]) + bytes(limits.DATAGRAM_BYTES + 100),
    "unknown handle": ranks.encode(Consumed(7, 1)),
    "foreign memory": ranks.encode(ReleaseLease(0, 4096)),
}


def test_malformed_datagram_is_rejected_counted_and_closes_only_its_connection(fleet: Fleet) -> None:
    peer = fleet.start()
    bystander = peer.local()
    for count, (name, datagram) in enumerate(GARBAGE.items(), 1):
        with peer.local() as local:
            local.send(datagram)
            assert local.expect(Error).code == "WireError", name
            assert local.read_until_closed(), name
        assert bystander.peek()["counters"]["rejected_frames"] == count, name


def test_client_that_skips_the_handshake_is_disconnected(fleet: Fleet) -> None:
    peer = fleet.start()
    with peer.local(hello=False) as local:
        local.send_json(Peek())
        assert "before the handshake" in local.expect(Error).text
        assert local.read_until_closed()


def test_protocol_mismatch_reports_both_versions(fleet: Fleet) -> None:
    peer = fleet.start()
    with peer.local(hello=False) as local:
        hello = LocalHello.model_construct(protocol=PROTOCOL + 1, pid=1, version="9", torch="2", python="3")
        local.send_json(hello)
        error = local.expect(Error)
        assert error.code == "VersionMismatch"
        assert f"this side speaks {PROTOCOL + 1}," in error.text
        assert f"peer speaks {PROTOCOL}." in error.text
    assert f"this side speaks {PROTOCOL}, the rank or command speaks {PROTOCOL + 1}." in peer.text()


def invalid_posts() -> dict[str, bytes]:
    encoded = SUM4.encoded
    data = filled(1)
    float_bxor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.BXOR, "float32", (4,)).encoded
    inline = INLINE
    return {
        "number skipped": ranks.encode(Post(1, 5, inline, 0, 0, 16, 16, encoded, data)),
        "wrong size": ranks.encode(Post(1, 1, inline, 0, 0, 12, 12, encoded, data[:12])),
        "memory that is not leased": ranks.encode(Post(1, 1, 0, 0, 0, 16, 16, encoded)),
        "missing contribution": ranks.encode(Post(1, 1, NODATA, 0, 0, 0, 0, encoded)),
        "unsupported reduce op": ranks.encode(Post(1, 1, inline, 0, 0, 16, 16, float_bxor, data)),
        "no descriptor": ranks.encode(Post(1, 1, inline, 0, 0, 16, 16, b"[1", data)),
    }


def test_invalid_post_fails_its_rank_but_not_the_peer(fleet: Fleet) -> None:
    peer = fleet.start()
    for number, (name, post) in enumerate(invalid_posts().items()):
        a, b = form_group(peer, f"{number:032x}")
        b.send(post)
        assert b.expect(Error).code == "WireError", name
        assert a.expect(Failed).code == "RankLost", name
    a, b = form_group(peer)
    a.post(1, SUM4, filled(1))
    b.post(1, SUM4, filled(1))
    assert bytes(b.expect(Result).payload) == filled(2)


def test_duplicate_rank_is_refused(fleet: Fleet) -> None:
    peer = fleet.start()
    first = peer.local()
    second = peer.local()
    first.join(0, [first.welcome.who] * 2)
    first.peek()  # The reply proves that the join has been processed.
    second.join(0, [first.welcome.who] * 2)
    failed = second.expect(Failed)
    assert (failed.code, failed.seq) == ("DuplicateIdentity", 0)
    assert f"process {os.getpid()}" in failed.text
    second.send(*ranks.encode_json(Leave(handle=failed.handle, clean=False, reason="refused")))
    assert len(second.peek()["groups"]) == 1  # The refused client is still connected.


def test_oversized_lease_is_refused_with_the_requested_size(fleet: Fleet) -> None:
    peer = fleet.start(config='arena_bytes = "16MiB"')
    with peer.local() as local:
        local.send(ranks.encode(Lease(9, 1 << 30)))
        error = local.expect(Error)
        assert (error.code, error.req) == ("StoreFull", 9)
        assert str(1 << 30) in error.text


def test_client_that_never_reads_does_not_block_the_others(fleet: Fleet) -> None:
    peer = fleet.start()
    stalled = peer.local()
    for _ in range(2_000):  # The replies fill its socket, but not its outbox.
        try:
            stalled.sock.send(ranks.encode_json(Peek())[0], local_socket.SEND_NOW)
        except BlockingIOError:
            break
    a, b = form_group(peer)
    a.post(1, SUM4, filled(1))
    b.post(1, SUM4, filled(2))
    assert bytes(a.expect(Result).payload) == filled(3)
    stalled.close()


def test_explain_names_the_missing_rank(fleet: Fleet) -> None:
    a, _ = form_group(fleet.start())
    a.post(1, SUM4, filled(1))
    a.send(ranks.encode(Explain(1, 1)))
    assert "rank 1 is alive but has not called the operation" in a.expect(ExplainReply).text


def test_ranks_are_notified_when_the_peer_stops(fleet: Fleet) -> None:
    peer = fleet.start(name="alpha")
    a, _ = form_group(peer)
    a.post(1, SUM4, filled(1))
    assert peer.stop() == 0
    failed = a.expect(Failed)
    assert failed.code == "PeerUnreachable"
    assert "alpha is stopping: SIGTERM" in failed.text


@pytest.mark.skipif(PORTABLE, reason="connecting to a suspended peer needs a Unix socket")
def test_new_client_is_not_confused_with_a_process_that_exits_at_the_same_time(fleet: Fleet) -> None:
    """One poll reports a closed connection, new connections, and the exit of the first process."""
    peer = fleet.start()
    code = (
        "import sys; from pathlib import Path; from support.peers.local import Local\n"
        "local = Local(Path(sys.argv[1]), torch='2')\nprint('here', flush=True)\n"
        "sys.stdin.readline()\nlocal.sock.close()\nprint('closed', flush=True)\nsys.stdin.readline()"
    )
    env = os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}"}
    command = [sys.executable, "-c", code, os.fspath(peer.socket_path)]
    hello = LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="test", torch="", python="3.11")
    for _ in range(3):
        with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
            assert rank.stdin is not None
            assert rank.stdout is not None
            assert rank.stdout.readline() == b"here\n"
            os.kill(peer.pid, signal.SIGSTOP)
            try:
                rank.stdin.write(b"close\n")
                rank.stdin.flush()
                assert rank.stdout.readline() == b"closed\n"
                clients = [peer.local(hello=False) for _ in range(4)]
                rank.stdin.close()
                rank.wait()
            finally:
                os.kill(peer.pid, signal.SIGCONT)
        for client in clients:
            client.send_json(hello)
            client.expect(LocalWelcome)
            assert client.peek()["me"]["name"]


def test_sending_to_a_closed_connection_is_not_reported_as_a_full_queue(tmp_path: Path) -> None:
    theirs, ours = connected_pair(tmp_path)
    with closing(polling.create_poller()) as poller:
        stalled: list[RankConnection] = []
        conn = RankConnection(1, ours, poller, stalled.append)
        theirs.close()
        conn.send(b"too late")
        conn.close()
        conn.send(b"later still")
    assert not stalled
