"""The peer's side of the intranode fast path: the shared buffers of groups that run on this machine only.

Ranks run ops among themselves in these buffers (see ``frogzmq.fabric.memory.shared_buffer``). Some ranks may
complete an op there while others fall back and post it to the peer. The peer then reads the missing inputs
from the buffer, as if they had been posted, and replies only to the ranks that did post.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from frogzmq.base.types import GroupId
from frogzmq.fabric.core.events import RankPosted
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.memory.arena import Arena

if TYPE_CHECKING:
    from frogzmq.fabric.memory.shared_buffer import SharedBuffer


class SharedBuffers:
    """The shared buffers of this peer's groups. Used by ``RankServer``."""

    def __init__(self, driver: Driver, arena: Arena) -> None:
        self._driver = driver
        self._core = driver.core
        self._arena = arena
        self._buffers: dict[GroupId, SharedBuffer | None] = {}
        # (group, op, rank) for ranks that completed the op on the fast path and need no reply.
        self._completed: set[tuple[GroupId, int, int]] = set()

    def open(self, gid: GroupId) -> SharedBuffer | None:
        """Return the buffer of a group that has formed, creating it on the first call.

        Return None if the group cannot use the fast path, for example because it spans several machines.
        """
        if gid in self._buffers:
            return self._buffers[gid]
        self._buffers[gid] = None  # a failure is permanent, because all ranks must get the same answer
        from frogzmq.fabric.memory import (
            shared_buffer,  # needs numpy, which a peer without ranks does not load
        )

        group = self._core.groups.get(gid)
        directory = self._arena.directory
        if group is None or len(group.hosts) > 1 or group.receipts is not None or directory is None:
            return None
        if 2 <= group.size <= shared_buffer.MAX_RANKS and shared_buffer.supported():
            path = shared_buffer.path_of(directory, group.gid_hex)
            with suppress(OSError):
                path.unlink(missing_ok=True)
                self._buffers[gid] = shared_buffer.SharedBuffer(path, group.size, create=True)
        return self._buffers[gid]

    def collect_inputs(self, gid: GroupId, seq: int) -> None:
        """Feed the core the inputs of the ranks that completed op ``seq`` on the fast path.

        Called when a rank posts the op, and when a rank reports that it has completed the op.
        """
        buffer = self._buffers.get(gid)
        group = self._core.groups.get(gid)
        op = None if group is None else group.ops.get(seq)
        if buffer is None or op is None or op.plan is None or not op.local_plan.small_intranode:
            return
        for rank in op.plan.hosts[0].ranks:
            if rank in op.posted:
                continue
            data = buffer.published_input(
                rank, seq, op.local_plan.input_bytes.get(rank, 0), op.plan.descriptor
            )
            if data is not None:
                self._completed.add((gid, seq, rank))
                if data:
                    self._driver.plane.put_input(gid, seq, rank, data, leased=False)
                self._driver.feed(RankPosted(gid, rank, seq, op.plan.descriptor, len(data)))

    def pop_completed(self, gid: GroupId, seq: int, rank: int) -> bool:
        """Return whether a rank completed an op on the fast path and needs no reply, and forget it."""
        if (gid, seq, rank) not in self._completed:
            return False
        self._completed.discard((gid, seq, rank))
        return True

    def retire(self, gid: GroupId, rank: int) -> int:
        """Handle a rank's departure. Return the last op that it called on the fast path, or 0.

        The inputs that it has published remain available to the other ranks.
        """
        buffer = self._buffers.get(gid)
        if buffer is None:
            return 0
        last = buffer.retire(rank)
        group = self._core.groups.get(gid)
        if group is not None:
            for seq in list(group.ops):
                self.collect_inputs(gid, seq)
        return last

    def add_op_counts(self, row: dict[str, Any]) -> int:
        """Add the fast-path ops to a group's status ``row``. Return by how much ``ops_done`` increased.

        ``ops_direct`` is set to the number of ops that used the fast path.
        """
        buffer = self._buffers.get(GroupId(bytes.fromhex(row["gid"])))
        previous_ops_done = int(row["ops_done"])
        latest, row["ops_direct"] = (0, 0) if buffer is None else buffer.progress()
        row["ops_done"] = max(previous_ops_done, latest - row["ops_in_flight"])
        return int(row["ops_done"]) - previous_ops_done

    def close(self, gid: GroupId) -> None:
        buffer = self._buffers.pop(gid, None)
        if buffer is not None:
            buffer.unlink()
            self._completed = {key for key in self._completed if key[0] != gid}

    def close_all(self) -> None:
        for gid in list(self._buffers):
            self.close(gid)
