"""A process's membership in its groups, which share one ``Client``, and torch's ``reconfigure``.

To change a group's members in place, each process calls ``get_reconfigure_handle()``, and the user passes all
handles and a fresh integer ``uuid`` to ``reconfigure()`` on every member. A handle carries everything that
ranks would otherwise exchange through a store. The new group's ID is derived from the uuid and the handles.

No store is needed, which matters because the store may have been lost with a failed member. Each process
leaves its current group and joins the new one, and the peers form that group as they do any other.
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
from collections.abc import Iterable, Sequence, Set

import torch.distributed as dist
from blake3 import blake3
from pydantic import BaseModel

from frogzmq.backend.rendezvous.init_method import leave_job
from frogzmq.backend.work import completer
from frogzmq.base.platform import forks
from frogzmq.errors import ConfigError, FrogError, GroupBroken, Mismatch, VersionMismatch
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.config import environment
from frogzmq.fabric.core.connections.contact import host_of
from frogzmq.fabric.wire.limits import GROUP_RANKS
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import JoinGroup, Member

logger = logging.getLogger(__name__)


class SharedClient:
    """A reference-counted ``Client``. Each group holds one reference; ``_process_lock`` guards the count."""

    def __init__(self) -> None:
        self.client = Client()
        self.ref_count = 0

    def release(self) -> None:
        """Drop one reference.

        Dropping the last one closes the client, which allows the peer to exit, and stops all frogzmq threads.
        """
        global _shared
        with _process_lock:
            self.ref_count -= 1
            if self.ref_count > 0:
                return
            if _shared is self:
                _shared = None
        self.client.close(True, "destroyed")
        completer.stop()

    def identity(self) -> Identity:
        """Return the local peer's identity, with the address that routes to ``MASTER_ADDR`` first.

        Other machines are most likely to reach this machine at that address.
        """
        identity = self.client.welcome.who
        master = environment().get("MASTER_ADDR", "")
        if not master or len(identity.endpoints) < 2:
            return identity
        from frogzmq.fabric.addresses import candidate_addresses

        preferred_hosts = candidate_addresses(master)

        def preference(endpoint: str) -> int:
            host = host_of(endpoint)
            return preferred_hosts.index(host) if host in preferred_hosts else len(preferred_hosts)

        return identity.model_copy(update={"endpoints": sorted(identity.endpoints, key=preference)})


_shared: SharedClient | None = None
_process_lock = forks.lock()


def acquire_client() -> SharedClient:
    """Take a reference to this process's client.

    A new client is created on first use, after a fork, and after the connection to the peer was lost.
    """
    global _shared
    with _process_lock:
        if _shared is None or _shared.client.forked or _shared.client.connection.lost is not None:
            _shared = SharedClient()
        _shared.ref_count += 1
        return _shared


class ReconfigureHandle(BaseModel):
    """The data that other members need to form a group with a process, sent as ``frogzmq:PROTOCOL:JSON``."""

    token: str  # Identifies one process group object in one process.
    member: Member
    world_rank: int


class GroupParticipant:
    """This process's membership in a group, which persists across reconfigurations and peer restarts.

    ``request`` is the request with which the current group was joined. Releasing the default group also
    closes the client of its ``FrogStore``, if it was created with one.
    """

    def __init__(self, request: JoinGroup, client_ref: SharedClient, *, is_default: bool) -> None:
        self.request = request
        self.reconfigured = self.destroyed = False
        self._client_ref: SharedClient | None = client_ref
        self._is_default = is_default
        self._token = secrets.token_hex(16)
        self._used_uuids: set[int] = set()
        self._subgroup_counts: Counter[tuple[int, ...]] = Counter()

    @property
    def released(self) -> bool:
        return self._client_ref is None

    def release(self) -> None:
        client_ref, self._client_ref = self._client_ref, None
        if client_ref is not None:
            client_ref.release()
            if self._is_default:
                leave_job("destroyed")

    def _ensure_connected(self) -> SharedClient:
        """Return the client reference, taking a new one after ``abort`` or if the peer was lost."""
        if self.destroyed:
            raise GroupBroken(f"Group {self.request.name!r} was destroyed and cannot be reconfigured.")
        old = self._client_ref
        if old is not None:
            if old.client.forked:
                old.client.check_usable()
            old.client.connection.pump()
            if old.client.connection.lost is None:
                return old
        client_ref = self._client_ref = acquire_client()
        if old is not None:
            old.client.abandon()  # nothing is left to deliver over a lost connection
            old.release()
        return client_ref

    def handle(self) -> str:
        """Return this process's serialized ``ReconfigureHandle``."""
        identity = self._ensure_connected().identity()
        rank = self.request.rank
        member = Member(rank=rank, pid=os.getpid(), host=socket.gethostname(), who=identity)
        world_rank = dist.get_rank() if dist.is_initialized() else rank
        handle = ReconfigureHandle(token=self._token, member=member, world_rank=world_rank)
        return f"frogzmq:{PROTOCOL}:{handle.model_dump_json()}"

    def switch_group(
        self, old: GroupHandle, uuid: object, handles: list[ReconfigureHandle], timeout_s: float
    ) -> GroupHandle:
        """Leave ``old`` and join the group whose members are ``handles``.

        If this method rejects its arguments with a ``ConfigError``, nothing has changed.
        """
        deadline = time.monotonic() + timeout_s
        client = self._ensure_connected().client
        if not isinstance(uuid, int):
            raise ConfigError(
                f"reconfigure: The uuid must be an integer that is equal on all members, but got {uuid!r}."
            )
        if uuid in self._used_uuids:
            raise ConfigError(
                f"reconfigure: The uuid {uuid} was already used on this group. Each attempt needs a new one."
            )
        rank = self._own_rank(handles, client)
        self._used_uuids.add(uuid)
        # Leave first, so that members blocked in a collective get an error and can reconfigure as well.
        _leave(old, f"left to reconfigure (uuid {uuid})", timeout_s)
        request = self.request.model_copy(
            update={
                # The group ID includes the tokens because other jobs may use the same uuid. The tokens are
                # sorted, so members that pass the handles in different orders still compute the same ID and
                # get an error about the order.
                "gid": _group_id(uuid, sorted(handle.token for handle in handles)),
                "rank": rank,
                "size": len(handles),
                "members": _with_new_ranks(handle.member for handle in handles),
                "timeout_s": max(1.0, deadline - time.monotonic()),
            }
        )
        group = client.join(request)
        group.timeout_s = old.timeout_s
        self.request = request
        self.reconfigured = True
        self._subgroup_counts.clear()
        return group

    def _own_rank(self, handles: list[ReconfigureHandle], client: Client) -> int:
        """Return the position of this process's handle in ``handles``, which is its new rank."""
        for rank, handle in enumerate(handles):
            if handle.token != self._token:
                continue
            # `instance` changes whenever the peer restarts.
            if handle.member.who.instance != client.welcome.who.instance:
                raise ConfigError(
                    "reconfigure: The peer on this machine has restarted since this process created its "
                    "handle. Call get_reconfigure_handle() again and send the new handle to all members."
                )
            return rank
        raise ConfigError(
            f"reconfigure: This process's handle for group {self.request.name!r} is not among the "
            f"{len(handles)} handles that were passed. To leave the group, call destroy_process_group() "
            "instead."
        )

    def subgroup(self, ranks: Sequence[int]) -> tuple[str, list[Member]]:
        """Return the ID and the members of a new subgroup of ``ranks``. Each call returns a different ID.

        Both are derived without communication. After the default group is reconfigured, its members may have
        no store in common, and torch's group counter may differ between them.
        """
        self._subgroup_counts[tuple(ranks)] += 1
        gid = _group_id(self.request.gid, list(ranks), self._subgroup_counts[tuple(ranks)])
        return gid, _with_new_ranks(self.request.members[rank] for rank in ranks)


def unformed_group(client: Client, request: JoinGroup) -> GroupHandle:
    """Return a placeholder group that is unknown to the peer and fails every operation."""
    group = GroupHandle(client, 0, request)
    group.left = True
    problem = f"Group {request.name!r} was created with enable_reconfigure=True."
    group.fail(0, GroupBroken(f"{problem} Call reconfigure() before using it."))
    return group


def parse_handles(texts: object) -> list[ReconfigureHandle]:
    """Parse and validate serialized handles, and return them in the order of the new ranks.

    A list keeps its order. A set is ordered by the members' previous ranks.
    """
    if isinstance(texts, str | bytes) or not isinstance(texts, Sequence | Set):
        raise ConfigError(
            f"reconfigure: The handles must be a list or a set, but got {type(texts).__name__}."
        )
    if not 1 <= len(texts) <= GROUP_RANKS:
        raise ConfigError(
            f"reconfigure: A group must have 1 to {GROUP_RANKS} members, but got {len(texts)} handles."
        )
    handles = [_parse(index, text) for index, text in enumerate(texts)]
    counts = Counter(handle.token for handle in handles)
    duplicate = next((handle.member for handle in handles if counts[handle.token] > 1), None)
    if duplicate is not None:
        raise ConfigError(
            f"reconfigure: The handles must be unique, but process {duplicate.pid} on {duplicate.who.name} "
            "appears more than once."
        )
    if isinstance(texts, Set):
        handles.sort(key=lambda handle: (handle.member.rank, handle.token))
    return handles


def _parse(index: int, text: object) -> ReconfigureHandle:
    if isinstance(text, bytes):  # A handle that was read from a store is bytes.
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
            raise VersionMismatch(PROTOCOL, protocol, f"the process that created handle {index}")
    raise ConfigError(
        f"reconfigure: Handle {index} is truncated or was not returned by get_reconfigure_handle() of a "
        f"frogzmq group: {text!r:.60}"
    )


def _leave(group: GroupHandle, reason: str, timeout_s: float) -> None:
    """Close ``group`` within ``timeout_s``, without letting its errors prevent the reconfiguration."""
    saved_timeout_s = group.timeout_s
    group.timeout_s = min(group.timeout_s, timeout_s)
    try:
        group.close(reason)
    except Mismatch as error:
        logger.warning("Ignoring an error from the group that reconfigure() replaces: %s", error)
    except FrogError:
        pass  # The peer is gone, so the group no longer exists.
    finally:
        group.timeout_s = saved_timeout_s


def _group_id(*parts: object) -> str:
    return blake3(json.dumps(parts).encode(), derive_key_context="frogzmq 2026 v1 reconfigure").hexdigest(16)


def _with_new_ranks(members: Iterable[Member]) -> list[Member]:
    return [member.model_copy(update={"rank": rank}) for rank, member in enumerate(members)]


def update_rank_maps(
    group: dist.ProcessGroup, old_members: Sequence[Member], handles: Sequence[ReconfigureHandle]
) -> None:
    """Update torch's maps from global ranks to group ranks, which its ``_reconfigure`` leaves stale.

    torch uses these maps for ``get_rank(group)`` and for every ``src`` and ``dst`` argument. A group member
    that is not in the default group is assigned an unused global rank at or above the world size.
    """
    rank_maps = dist.distributed_c10d._world.pg_group_ranks
    if group not in rank_maps:
        return
    size = dist.get_world_size()
    own_rank = dist.get_rank()
    unused_ranks = itertools.count(size)
    if group is dist.group.WORLD:
        rank_by_process = {_process_key(handle.member): rank for rank, handle in enumerate(handles)}
        new_rank_of = {
            member.rank: rank_by_process[_process_key(member)]
            for member in old_members
            if _process_key(member) in rank_by_process
        }
        # A group that was never formed has no previous members.
        new_rank_of = new_rank_of or {handle.world_rank: rank for rank, handle in enumerate(handles)}
        for other_group, rank_map in rank_maps.items():
            rank_maps[other_group] = {
                new_rank_of[old] if old in new_rank_of else next(unused_ranks): r
                for old, r in rank_map.items()
            }
        rank_maps[group] = {rank: rank for rank in range(size)}
        return
    rank_map = rank_maps[group] = {}
    for rank, handle in enumerate(handles):
        if rank == group.rank():
            rank_map[own_rank] = rank
        elif handle.world_rank < size and handle.world_rank != own_rank and handle.world_rank not in rank_map:
            rank_map[handle.world_rank] = rank
        else:
            rank_map[next(unused_ranks)] = rank


def _process_key(member: Member) -> tuple[str, str, int]:
    """Return a key that identifies a member's process: (network namespace, host name, PID)."""
    return member.who.netns, member.host, member.pid
