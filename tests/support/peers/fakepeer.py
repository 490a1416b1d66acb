"""A fake single-machine peer that runs in one thread, for testing the client without the daemon.

It reduces with NumPy in rank order once all contributions are complete. Set ``hold`` to withhold results, and
call ``kill`` to drop all connections.
"""

from __future__ import annotations

import os
import selectors
import threading
import time
from pathlib import Path

import numpy as np
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.platform import local_socket
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire import local as w
from frogzmq.fabric.wire.descriptors import decode_descriptor
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import FINAL, INLINE, NODATA, Identity
from frogzmq.fabric.wire.messages.collectives import Explain, ExplainReply, Freed, Post, Ready, Result
from frogzmq.fabric.wire.messages.groups import (
    Failed,
    JoinGroup,
    Leave,
    LocalJoin,
    LocalJoined,
    LocalNote,
    Member,
)
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply
from frogzmq.fabric.wire.messages.session import (
    Error,
    Lease,
    LeaseReply,
    LocalBye,
    LocalHello,
    LocalWelcome,
    ReleaseLease,
)

ARENA_BYTES = 1 << 30
REDUCE_FUNCTIONS = {
    ReduceOp.SUM: np.add,
    ReduceOp.PRODUCT: np.multiply,
    ReduceOp.MIN: np.minimum,
    ReduceOp.MAX: np.maximum,
    ReduceOp.BAND: np.bitwise_and,
    ReduceOp.BOR: np.bitwise_or,
    ReduceOp.BXOR: np.bitwise_xor,
}
IDENTITY = Identity(peer="ab" * 8, instance="i", name="fake", endpoints=["tcp://192.0.2.1:5"])


def join_request(rank: int, size: int, gid: str = "0" * 32, timeout_s: float = 20.0) -> JoinGroup:
    """Build the join request of one rank in a single-machine group."""
    members = [Member(rank=r, pid=1000 + r, host="fake", who=IDENTITY) for r in range(size)]
    return JoinGroup(
        gid=gid, job="", name="test", rank=rank, size=size, timeout_s=timeout_s, options={}, members=members
    )


class _Op:
    def __init__(self, descriptor: Descriptor) -> None:
        self.descriptor = descriptor
        self.posts: dict[int, Post] = {}
        self.data: dict[int, np.ndarray | None] = {}
        self.ready: dict[int, int] = {}


class FakePeer:
    """A fake peer that listens in ``directory``. Use it as a context manager."""

    def __init__(self, directory: Path, *, max_lease: int = ARENA_BYTES) -> None:
        self.directory = directory
        self.max_lease = max_lease
        self.hold = False
        self.explanation = ""
        self.log: list[object] = []
        self.sock = local_socket.listen(directory / "peer.sock")
        self.path = directory / "arena.0"
        with open(self.path, "wb") as file:
            file.truncate(ARENA_BYTES)
        self.arena = np.memmap(self.path, np.uint8, "r+")
        self.next_offset = 0
        self.leased = 0
        self.sizes: dict[int, int] = {}
        self.free: dict[int, list[int]] = {}
        self.conns: dict[local_socket.Connection, w.Assembler] = {}
        self.groups: dict[str, dict[int, tuple[local_socket.Connection, int]]] = {}
        self.joins: dict[tuple[local_socket.Connection, int], LocalJoin] = {}
        self.ops: dict[tuple[str, int], _Op] = {}
        self.hold_seqs: set[int] = set()  # operations whose results are withheld even without ``hold``
        self.held: list[tuple[str, int]] = []
        self.selector = selectors.DefaultSelector()
        self.selector.register(self.sock, selectors.EVENT_READ)
        self.running = True
        self.thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> FakePeer:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.path.unlink(missing_ok=True)

    def kill(self) -> None:
        self.running = False
        self.thread.join(DEADLINE_S)
        for conn in (*self.conns, self.sock):
            conn.close()
        self.conns.clear()
        self.selector.close()

    def received(self, kind: type, count: int = 1) -> list:
        """Wait for ``count`` messages of one type, and return all messages of that type."""
        wait_until(
            lambda: sum(type(message) is kind for message in self.log) >= count,
            f"{count} {kind.__name__} messages",
        )
        time.sleep(0.05)  # Give unexpected further messages a chance to arrive.
        return [message for message in self.log if type(message) is kind]

    def release(self) -> None:
        """Deliver the results that ``hold`` has withheld."""
        self.hold = False
        for gid, seq in self.held:
            self._finish(gid, seq)
        self.held.clear()

    def fail(self, seq: int, code: str, text: str) -> None:
        """Fail every group, starting at operation ``seq``."""
        for (conn, handle), _ in list(self.joins.items()):
            self._send_json(conn, Failed(handle=handle, seq=seq, code=code, text=text))

    def _run(self) -> None:
        while self.running:
            for key, _ in self.selector.select(0.05):
                if key.fileobj is self.sock:
                    conn = self.sock.accept()
                    self.conns[conn] = w.Assembler(w.FROM_RANK)
                    self.selector.register(conn, selectors.EVENT_READ)
                else:
                    try:
                        self._read(key.fileobj)
                    except OSError:  # the client has closed its end
                        self._disconnect(key.fileobj)

    def _read(self, conn: local_socket.Connection) -> None:
        data = conn.recv(limits.DATAGRAM_BYTES + 1)
        if not data:
            self._disconnect(conn)
            return
        message = self.conns[conn].feed(data)
        if message is not None:
            self.log.append(message)
            handler = getattr(self, f"_on_{type(message).__name__.removeprefix('Local').lower()}", None)
            if handler is not None:
                handler(conn, message)

    def _disconnect(self, conn: local_socket.Connection) -> None:
        self.selector.unregister(conn)
        del self.conns[conn]
        conn.close()

    def _send_json(self, conn: local_socket.Connection, message: object) -> None:
        for piece in w.encode_json(message):
            conn.send(piece)

    def _on_hello(self, conn: local_socket.Connection, message: LocalHello) -> None:
        arena = [os.fspath(self.path)]
        self._send_json(
            conn,
            LocalWelcome(who=IDENTITY, pid=os.getpid(), arena=arena, protocol=PROTOCOL, ephemeral=False),
        )

    def _on_join(self, conn: local_socket.Connection, message: LocalJoin) -> None:
        group = self.groups.setdefault(message.gid, {})
        group[message.rank] = (conn, message.handle)
        self.joins[conn, message.handle] = message
        self._send_json(conn, LocalNote(handle=message.handle, text=f"rank {message.rank} is here"))
        if len(group) == message.size:
            for rank_conn, handle in group.values():
                self._send_json(rank_conn, LocalJoined(handle=handle))

    def _on_leave(self, conn: local_socket.Connection, message: Leave) -> None:
        self.joins.pop((conn, message.handle), None)

    def _on_bye(self, conn: local_socket.Connection, message: LocalBye) -> None:
        self._disconnect(conn)

    def _on_peek(self, conn: local_socket.Connection, message: Peek) -> None:
        self._send_json(conn, PeekReply(snapshot={"groups": len(self.groups), "filler": "x" * 100_000}))

    def _on_explain(self, conn: local_socket.Connection, message: Explain) -> None:
        if self.explanation:
            self._send_json(conn, ExplainReply(handle=message.handle, seq=message.seq, text=self.explanation))

    def _on_lease(self, conn: local_socket.Connection, message: Lease) -> None:
        pool = self.free.setdefault(message.size, [])
        if not pool and self.leased + message.size > self.max_lease:
            self._send_json(conn, Error(code="StoreFull", text="the arena is full", req=message.req))
            return
        if pool:
            off = pool.pop()
        else:
            off, self.next_offset = self.next_offset, self.next_offset + message.size
        self.leased += message.size
        self.sizes[off] = message.size
        conn.send(w.encode(LeaseReply(message.req, 0, off, message.size)))

    def _on_unlease(self, conn: local_socket.Connection, message: ReleaseLease) -> None:
        size = self.sizes[message.off]
        self.leased -= size
        self.free.setdefault(size, []).append(message.off)

    def _on_post(self, conn: local_socket.Connection, message: Post) -> None:
        join = self.joins.get((conn, message.handle))
        if join is None:
            return
        op = self.ops.setdefault((join.gid, message.seq), _Op(decode_descriptor(message.descriptor)))
        op.posts[join.rank] = message
        op.ready[join.rank] = message.ready
        if message.flags & INLINE:
            op.data[join.rank] = np.frombuffer(bytes(message.payload), np.uint8)
        elif message.flags & NODATA:
            op.data[join.rank] = None
        else:
            op.data[join.rank] = self.arena[message.off : message.off + message.nbytes]
        self._finish_if_complete(join, message.seq)

    def _on_ready(self, conn: local_socket.Connection, message: Ready) -> None:
        join = self.joins[conn, message.handle]
        self.ops[join.gid, message.seq].ready[join.rank] = message.ready
        self._finish_if_complete(join, message.seq)

    def _finish_if_complete(self, join: LocalJoin, seq: int) -> None:
        op = self.ops[join.gid, seq]
        complete = len(op.posts) == join.size
        if not complete or any(op.ready[r] < post.nbytes for r, post in op.posts.items()):
            return
        if self.hold or seq in self.hold_seqs:
            self.held.append((join.gid, seq))
        else:
            self._finish(join.gid, seq)

    def _finish(self, gid: str, seq: int) -> None:
        op = self.ops.pop((gid, seq))
        result = _compute_result(op)
        off = -1
        for rank, (conn, handle) in sorted(self.groups[gid].items()):
            d = op.descriptor
            gets_result = d.kind in (OpKind.ALL_REDUCE, OpKind.ALL_GATHER)
            gets_result |= d.kind == OpKind.BROADCAST and rank != d.root
            gets_result |= d.kind == OpKind.REDUCE and rank == d.root
            if not gets_result:
                conn.send(w.encode(Result(handle, seq, NODATA | FINAL, 0, 0, 0, 0)))
            elif len(result) <= limits.INLINE_BYTES:
                size = len(result)
                conn.send(w.encode(Result(handle, seq, INLINE | FINAL, 0, 0, size, size, result.tobytes())))
            else:
                if off < 0:
                    off, self.next_offset = self.next_offset, self.next_offset + len(result)
                    self.arena[off : off + len(result)] = result
                half = len(result) // 2
                conn.send(w.encode(Result(handle, seq, 0, 0, off, half, len(result))))
                conn.send(w.encode(Result(handle, seq, FINAL, 0, off, len(result), len(result))))
            if op.posts[rank].flags == 0:
                conn.send(w.encode(Freed(handle, seq)))


def _compute_result(op: _Op) -> np.ndarray:
    d = op.descriptor
    inputs = [op.data[rank] for rank in sorted(op.data)]
    if d.kind == OpKind.BARRIER:
        return np.empty(0, np.uint8)
    if d.kind == OpKind.BROADCAST:
        return op.data[d.root]
    if d.kind == OpKind.ALL_GATHER:
        return np.concatenate(inputs)
    typed = [data.view(d.dtype) for data in inputs]
    total = typed[0].copy()
    for operand in typed[1:]:
        total = REDUCE_FUNCTIONS[ReduceOp.SUM if d.reduce == ReduceOp.AVG else d.reduce](total, operand)
    if d.reduce == ReduceOp.AVG:
        total = np.trunc(total / len(typed)) if total.dtype.kind in "iu" else total / len(typed)
    return total.astype(d.dtype).view(np.uint8)
