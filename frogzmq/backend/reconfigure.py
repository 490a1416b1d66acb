"""A group that changes its members in place: torch's ``reconfigure``.

A handle holds all that ranks otherwise tell each other in a store, and the id of the next group follows from
the uuid and the handles. So no store is needed, which may have died with a member: each process leaves its
group and joins the next, and the peers form that as any other.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence, Set
from typing import Protocol

import torch.distributed as dist
from blake3 import blake3
from pydantic import BaseModel

from frogzmq.client.client import Client
from frogzmq.client.group import GroupHandle
from frogzmq.errors import ConfigError, FrogError, GroupBroken, Mismatch, VersionMismatch
from frogzmq.wire.limits import MEMBERS
from frogzmq.wire.messages import PROTOCOL, Identity, JoinGroup, Member

logger = logging.getLogger("frogzmq")


class ClientShare(Protocol):
    """One group's use of the process's client."""

    client: Client

    def identity(self) -> Identity: ...

    def release(self) -> None: ...


class ReconfigureHandle(BaseModel):
    """What a process tells the others; as text, ``frogzmq:PROTOCOL:JSON``."""

    token: str  # names one group object of one process
    member: Member
    world_rank: int


class GroupParticipant:
    """This process's part in a group, through all changes of its members and restarts of the peer.

    ``request``: how the present group was joined. ``on_release`` is called when the client is given back.
    """

    def __init__(
        self,
        request: JoinGroup,
        share: ClientShare,
        acquire: Callable[[], ClientShare],
        on_release: Callable[[], None],
    ) -> None:
        self.request = request
        self.reconfigured = self.destroyed = False
        self._share: ClientShare | None = share
        self._acquire = acquire
        self._on_release = on_release
        self._token = secrets.token_hex(16)
        self._uuids: set[int] = set()
        self._subgroups: Counter[tuple[int, ...]] = Counter()

    @property
    def released(self) -> bool:
        return self._share is None

    def release(self) -> None:
        share, self._share = self._share, None
        if share is not None:
            share.release()
            self._on_release()

    def _connected(self) -> ClientShare:
        """The client, or a new one after ``abort`` and where the peer is gone."""
        if self.destroyed:
            raise GroupBroken(f"group {self.request.name!r} was destroyed and cannot be reconfigured")
        old = self._share
        if old is not None:
            if old.client.forked:
                old.client.check_usable()
            if old.client.connection.lost is None:
                old.client.connection.pump()
            if old.client.connection.lost is None:
                return old
        share = self._share = self._acquire()
        if old is not None:
            old.release()
        return share

    def handle(self) -> str:
        who = self._connected().identity()
        rank = self.request.rank
        member = Member(rank=rank, pid=os.getpid(), host=socket.gethostname(), who=who)
        world_rank = dist.get_rank() if dist.is_initialized() else rank
        handle = ReconfigureHandle(token=self._token, member=member, world_rank=world_rank)
        return f"frogzmq:{PROTOCOL}:{handle.model_dump_json()}"

    def change(
        self, old: GroupHandle, uuid: object, handles: list[ReconfigureHandle], timeout_s: float
    ) -> GroupHandle:
        """Leave ``old`` and join the group of ``handles``. A ``ConfigError`` of ours leaves all as it was."""
        deadline = time.monotonic() + timeout_s
        client = self._connected().client
        if not isinstance(uuid, int):
            raise ConfigError(f"reconfigure: uuid must be an integer, equal on all members, not {uuid!r}")
        if uuid in self._uuids:
            raise ConfigError(
                f"reconfigure: uuid {uuid} was already used on this group; every try needs a fresh one"
            )
        rank = self._own_rank(handles, client)
        self._uuids.add(uuid)
        # First, so that members that still wait in a collective hear of it and can follow.
        _leave(old, f"left to reconfigure (uuid {uuid})", timeout_s)
        request = self.request.model_copy(
            update={
                # Not by the uuid alone, which other jobs may use; not by the order, so that members that
                # disagree about it meet and are told.
                "gid": _group_id(uuid, sorted(handle.token for handle in handles)),
                "rank": rank,
                "size": len(handles),
                "members": _numbered(handle.member for handle in handles),
                "timeout_s": max(1.0, deadline - time.monotonic()),
            }
        )
        group = client.join(request)
        group.timeout_s = old.timeout_s
        self.request = request
        self.reconfigured = True
        self._subgroups.clear()
        return group

    def _own_rank(self, handles: list[ReconfigureHandle], client: Client) -> int:
        for rank, handle in enumerate(handles):
            if handle.token != self._token:
                continue
            if handle.member.who.instance != client.welcome.who.instance:
                raise ConfigError(
                    "reconfigure: this machine's peer has restarted since this process's handle was made; "
                    "give all members a new one from get_reconfigure_handle()"
                )
            return rank
        raise ConfigError(
            f"reconfigure: this process's own handle for group {self.request.name!r} is not among the "
            f"{len(handles)} given; a process that is to leave calls destroy_process_group() instead"
        )

    def subgroup(self, ranks: Sequence[int]) -> tuple[str, list[Member]]:
        """Id and members of the next group of these ranks.

        Members of a reconfigured world need have no store in common, nor torch's count of groups.
        """
        self._subgroups[tuple(ranks)] += 1
        gid = _group_id(self.request.gid, list(ranks), self._subgroups[tuple(ranks)])
        return gid, _numbered(self.request.members[rank] for rank in ranks)


def unformed(client: Client, request: JoinGroup) -> GroupHandle:
    """A group that the peer does not know, and that refuses every operation."""
    group = GroupHandle(client, 0, request)
    group.left = True
    text = f"group {request.name!r} was made with enable_reconfigure=True: call reconfigure() before using it"
    group.fail(0, GroupBroken(text))
    return group


def parse_handles(texts: object) -> list[ReconfigureHandle]:
    """Handles in the order of ranks: a list's own; of a set, that of the ranks that they had."""
    if isinstance(texts, str | bytes) or not isinstance(texts, Sequence | Set):
        raise ConfigError(f"reconfigure: handles must be a list or a set, not {type(texts).__name__}")
    if not 1 <= len(texts) <= MEMBERS:
        raise ConfigError(f"reconfigure: a group has 1 to {MEMBERS} members, got {len(texts)} handles")
    handles = [_parse(index, text) for index, text in enumerate(texts)]
    counts = Counter(handle.token for handle in handles)
    twice = next((handle.member for handle in handles if counts[handle.token] > 1), None)
    if twice is not None:
        raise ConfigError(
            f"reconfigure: handles must be unique, but process {twice.pid} on {twice.who.name} has several"
        )
    if isinstance(texts, Set):
        handles.sort(key=lambda handle: (handle.member.rank, handle.token))
    return handles


def _parse(index: int, text: object) -> ReconfigureHandle:
    if isinstance(text, bytes):  # as a store returns it
        text = text.decode(errors="replace")
    try:
        backend, number, body = str(text).split(":", 2)
        protocol = int(number)
        if (backend, protocol) == ("frogzmq", PROTOCOL):
            return ReconfigureHandle.model_validate_json(body)
    except ValueError:
        pass
    else:
        if backend == "frogzmq":
            raise VersionMismatch(PROTOCOL, protocol, f"the process of handle {index}")
    raise ConfigError(
        f"reconfigure: handle {index} is not what get_reconfigure_handle() of a frogzmq group returns, or is "
        f"cut short: {text!r:.60}"
    )


def _leave(group: GroupHandle, why: str, timeout_s: float) -> None:
    kept, group.timeout_s = group.timeout_s, min(group.timeout_s, timeout_s)
    try:
        group.close(why)
    except Mismatch as error:
        logger.warning("before reconfigure: %s", error)
    except FrogError:
        pass  # the peer is gone, and the group with it
    finally:
        group.timeout_s = kept


def _group_id(*parts: object) -> str:
    return blake3(json.dumps(parts).encode(), derive_key_context="frogzmq 2026 v1 reconfigure").hexdigest(16)


def _numbered(members: Iterable[Member]) -> list[Member]:
    return [member.model_copy(update={"rank": rank}) for rank, member in enumerate(members)]


def renumber(
    group: dist.ProcessGroup, before: Sequence[Member], handles: Sequence[ReconfigureHandle]
) -> None:
    """Update torch's tables from global ranks to those in groups, which its ``_reconfigure`` leaves stale.

    ``get_rank(group)`` reads them, and every ``src`` and ``dst``. A member of a group that is not in the
    world gets a number beyond the world's.
    """
    tables = dist.distributed_c10d._world.pg_group_ranks
    if group not in tables:
        return
    size = dist.get_world_size()
    me = dist.get_rank()
    beyond = itertools.count(size)
    if group is dist.group.WORLD:
        now = {_process(handle.member): rank for rank, handle in enumerate(handles)}
        moved = {member.rank: now[_process(member)] for member in before if _process(member) in now}
        moved = moved or {handle.world_rank: rank for rank, handle in enumerate(handles)}  # it was unformed
        for other, table in tables.items():
            tables[other] = {moved[old] if old in moved else next(beyond): r for old, r in table.items()}
        tables[group] = {rank: rank for rank in range(size)}
        return
    table = tables[group] = {}
    for rank, handle in enumerate(handles):
        free = handle.world_rank < size and handle.world_rank != me and handle.world_rank not in table
        table[me if rank == group.rank() else handle.world_rank if free else next(beyond)] = rank


def _process(member: Member) -> tuple[str, str, int]:
    return member.who.netns, member.host, member.pid
