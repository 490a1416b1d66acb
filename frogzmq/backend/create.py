"""Make a group when torch asks for one, and share one client among all groups of the process."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from frogzmq import forks
from frogzmq.backend import NAME, names, seen_in
from frogzmq.backend.errors import surfaced
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.backend.reconfigure import GroupParticipant, unformed
from frogzmq.backend.rendezvous.init_method import departed, world_ended, world_failed
from frogzmq.backend.rendezvous.new_group import Liveness, Meeting, meet
from frogzmq.backend.work import completer
from frogzmq.client.client import Client
from frogzmq.client.group import GroupHandle
from frogzmq.client.lifecycle import reason_of
from frogzmq.client.options import options_from
from frogzmq.config import environment, warn_unknown_variables
from frogzmq.core.connections.contact import host_of
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.wire.messages import Identity, JoinGroup

PEER_ASK_S = 5.0  # how often a rank that waits for a group asks its peer who has left the world

_process_lock = forks.lock()


@surfaced()
def create_group(options: Any, pg_options: object, asked_as: str = NAME) -> FrogProcessGroup:
    """Build the group for torch's ``_DistributedBackendOptions``.

    ``asked_as``: the name that it stands behind; peek and errors show it with the group's name.
    """
    _refuse_mixed()
    warn_unknown_variables()
    settings = options_from(pg_options).resolve()
    timeout_s = options.timeout.total_seconds()
    deadline = time.monotonic() + timeout_s
    name = common_name(options.group_id or "default")
    shown = name if asked_as == NAME else f"{name} as {asked_as}"
    shared = _acquire()
    try:
        job = environment().get("TORCHELASTIC_RUN_ID", "")
        rank = options.group_rank
        size = options.group_size
        ranks = options.global_ranks_in_group or ()

        def request(met: Meeting) -> JoinGroup:
            return JoinGroup(
                gid=met.gid,
                job=job[:256],
                name=shown[:256],
                rank=rank,
                size=size,
                members=met.members,
                timeout_s=max(1.0, deadline - time.monotonic()),
                options=settings,
            )

        world = dist.group.WORLD
        if getattr(options, "enable_reconfigure", False):  # torch 2.14: nobody is met before `reconfigure`
            met = Meeting("0" * 32, [])
            handle = unformed(shared.client, request(met))
        elif ranks and isinstance(world, FrogProcessGroup) and world.membership.reconfigured:
            met = Meeting(*world.membership.subgroup(ranks))
            handle = shared.client.join(request(met))
        else:
            met, offered = meet(
                options.store,
                name,
                rank,
                size,
                shared.identity(),
                timeout_s,
                ranks,
                PeerLiveness(shared.client, ranks or range(size)),
                lambda met: shared.client.offer(request(met)),
            )
            handle = shared.client.join(request(met), offered)
    except BaseException as error:
        shared.release()
        if not dist.is_initialized():
            world_failed(reason_of(error))
        raise
    handle.timeout_s = timeout_s
    # The world, and not a group in it: a store of ours that it was made with goes with it.
    on_release = (lambda: None) if dist.is_initialized() else world_ended
    membership = GroupParticipant(request(met), shared, _acquire, on_release)
    return FrogProcessGroup(handle, options.store, options.group_id or name, membership)


def common_name(name: str) -> str:
    """A group's name as it is the same on all ranks: its number, counted from the world's.

    torch's count goes on after an ``init_process_group`` that failed, which need not have failed everywhere.
    """
    if not name.isdecimal():
        return name
    c10d = dist.distributed_c10d
    world = c10d._world.pg_names[c10d._get_default_group()] if dist.is_initialized() else name
    return str(int(name) - int(world)) if world.isdecimal() else name


class PeerLiveness(Liveness):
    """What the peer has heard of the processes that a new group waits for.

    ``ranks``: its members as the world numbers them. Who has left the world or its job will not come either.
    """

    def __init__(self, client: Client, ranks: Sequence[int]) -> None:
        self._client = client
        self._ranks = list(ranks)
        world = dist.group.WORLD if dist.is_initialized() else None
        self._world = world._group if isinstance(world, FrogProcessGroup) else None
        self._ask_at = time.monotonic() + PEER_ASK_S
        self._asked_why: FrogError | None = None

    def gone(self) -> dict[int, str]:
        gone = departed()
        if self._world is not None:
            gone |= self._left_world(self._world)
        return {index: gone[rank] for index, rank in enumerate(self._ranks) if rank in gone}

    def _left_world(self, world: GroupHandle) -> dict[int, str]:
        """Who is gone from the world: asked when its ops began to fail, and now and then."""
        world.pump()
        error = world.error()
        if error is self._asked_why and time.monotonic() < self._ask_at:
            return {}
        self._ask_at = time.monotonic() + PEER_ASK_S
        self._asked_why = error
        try:
            answer = self._client.queries.group(world.gid)
        except DeadlineExceeded:  # a busy peer is no reason to fail
            return {}
        names = {rank: world.rank_text(rank) for rank in answer.gone}
        return {
            rank: answer.error if answer.error.startswith(name) else f"{name} has left the world"
            for rank, name in names.items()
        }

    def at_work(self, pid: int) -> bool:
        try:
            return self._client.queries.process(pid).groups > 0
        except DeadlineExceeded:
            return False


def _facing_master(who: Identity) -> Identity:
    """Put the address by which this machine reaches the job's master first: others likely come that way."""
    master = environment().get("MASTER_ADDR", "")
    if not master or len(who.endpoints) < 2:
        return who
    from frogzmq.addresses import candidate_addresses

    order = candidate_addresses(master)
    pubs = dict(zip(who.endpoints, who.pub_endpoints, strict=False))

    def preference(endpoint: str) -> int:
        host = host_of(endpoint)
        return order.index(host) if host in order else len(order)

    endpoints = sorted(who.endpoints, key=preference)
    rest = who.pub_endpoints[len(who.endpoints) :]
    pub_endpoints = [*(pubs[e] for e in endpoints if e in pubs), *rest]
    return who.model_copy(update={"endpoints": endpoints, "pub_endpoints": pub_endpoints})


def _refuse_mixed() -> None:
    """Refuse ``cpu:frogzmq,cuda:nccl``: torch would drop the other entry without a word."""
    config = seen_in("_new_process_group_helper", "backend_config")
    devices = getattr(config, "device_backend_map", {})
    if any(backend not in names for backend in devices.values()):
        listed = ",".join(f"{device}:{backend}" for device, backend in devices.items())
        raise ConfigError(
            f"backend {listed!r}: {NAME} cannot share a group with other backends; use {NAME!r} for all "
            "devices, and new_group(backend=...) for a group of another backend"
        )


class SharedClient:
    """One client and the number of groups that use it; guarded by ``_process_lock``."""

    def __init__(self) -> None:
        self.client = Client()
        self.users = 0

    def release(self) -> None:
        """One group less; after the last the peer may end, and no thread of ours is left."""
        global _shared
        with _process_lock:
            self.users -= 1
            if self.users > 0:
                return
            if _shared is self:
                _shared = None
        self.client.close(True, "destroyed")
        completer.stop()

    def identity(self) -> Identity:
        """This machine's peer, as other ranks are told of it."""
        return _facing_master(self.client.welcome.who)


_shared: SharedClient | None = None


def _acquire() -> SharedClient:
    """The process's client, made at first use, after a fork, and after a lost peer."""
    global _shared
    with _process_lock:
        if _shared is None or _shared.client.forked or _shared.client.connection.lost is not None:
            _shared = SharedClient()
        _shared.users += 1
        return _shared
