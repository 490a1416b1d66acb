"""Shared buffers of the groups that live on this machine alone, and what the peer takes from them.

Ranks do ops there among themselves (``frogzmq.memory.shared_buffer``). The peer is asked for the others: it
then counts what ranks have shown that are through with the op, as if they had posted it, and answers only who
did.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from frogzmq.core.events import RankPosted
from frogzmq.daemon.driver import Driver
from frogzmq.memory.arena import Arena
from frogzmq.types import GroupId

if TYPE_CHECKING:
    from frogzmq.memory.shared_buffer import SharedBuffer

log = logging.getLogger("frogzmq.peer")


class SharedBuffers:
    """Of a peer's groups; the rank server calls this."""

    def __init__(self, driver: Driver, arena: Arena) -> None:
        self._driver = driver
        self._core = driver.core
        self._arena = arena
        self._buffers: dict[GroupId, SharedBuffer | None] = {}
        self._through: set[tuple[GroupId, int, int]] = set()  # (group, op, rank) that need no answer

    def open(self, gid: GroupId) -> SharedBuffer | None:
        """A group is complete: it has a shared buffer if all its ranks are here."""
        if gid in self._buffers:
            return self._buffers[gid]
        self._buffers[gid] = None  # for good: its ranks must all see the same
        from frogzmq.memory import shared_buffer  # needs numpy, which a peer without ranks does not load

        group = self._core.groups.get(gid)
        directory = self._arena.directory
        if group is None or len(group.hosts) > 1 or group.receipts is not None or directory is None:
            return None
        if 2 <= group.size <= shared_buffer.MOST_RANKS and shared_buffer.supported():
            path = shared_buffer.path_of(directory, group.hex)
            with suppress(OSError):
                path.unlink(missing_ok=True)
                self._buffers[gid] = shared_buffer.SharedBuffer(path, group.size, create=True)
        return self._buffers[gid]

    def gather(self, gid: GroupId, seq: int) -> None:
        """An op was posted, or is said to be done: take what ranks gave that are through with it."""
        buffer = self._buffers.get(gid)
        group = self._core.groups.get(gid)
        op = None if group is None else group.ops.get(seq)
        if buffer is None or op is None or op.plan is None or not op.local.small:
            return
        for rank in op.plan.hosts[0].ranks:
            if rank in op.posted:
                continue
            data = buffer.shown(rank, seq, op.local.gives.get(rank, 0), op.plan.descriptor)
            if data is not None:
                self._through.add((gid, seq, rank))
                if data:
                    self._driver.plane.put_input(gid, seq, rank, data, leased=False)
                self._driver.feed(RankPosted(gid, rank, seq, op.plan.descriptor, len(data)))

    def through(self, gid: GroupId, seq: int, rank: int) -> bool:
        """Whether a rank needs no answer about an op, which is done; asked once."""
        if (gid, seq, rank) not in self._through:
            return False
        self._through.discard((gid, seq, rank))
        return True

    def retire(self, gid: GroupId, rank: int) -> int:
        """A rank is gone: the last op that it called here, or 0. What it gave stays for the others."""
        buffer = self._buffers.get(gid)
        if buffer is None:
            return 0
        last = buffer.retire(rank)
        group = self._core.groups.get(gid)
        for seq in list(group.ops) if group is not None else ():
            self.gather(gid, seq)
        return last

    def count(self, row: dict[str, Any]) -> int:
        """Add to a group's snapshot what its ranks did among themselves; return by how much it has grown."""
        buffer = self._buffers.get(GroupId(bytes.fromhex(row["gid"])))
        before = int(row["ops_done"])
        latest, row["ops_direct"] = (0, 0) if buffer is None else buffer.progress()
        row["ops_done"] = max(before, latest - row["ops_in_flight"])
        return int(row["ops_done"]) - before

    def close(self, gid: GroupId) -> None:
        buffer = self._buffers.pop(gid, None)
        if buffer is not None:
            buffer.unlink()
            self._through = {key for key in self._through if key[0] != gid}

    def close_all(self) -> None:
        for gid in list(self._buffers):
            self.close(gid)
