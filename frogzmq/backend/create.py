"""Creates a process group when torch requests one."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from frogzmq.backend import NAME, backend_names, caller_local
from frogzmq.backend.errors import as_torch_errors
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.backend.reconfigure import GroupParticipant, acquire_client, unformed_group
from frogzmq.backend.rendezvous.init_method import departed_job_ranks, leave_job
from frogzmq.backend.rendezvous.new_group import FormedGroup, Liveness, rendezvous_group
from frogzmq.backend.torch_version import patch_barrier_and_timeout
from frogzmq.client.options import options_from
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.lifecycle import summarize_error
from frogzmq.fabric.config import environment, warn_unknown_variables
from frogzmq.fabric.wire.messages.groups import JoinGroup

# While a new group forms, a rank asks its peer this often which ranks have left the default group.
PEER_QUERY_INTERVAL_S = 5.0


@as_torch_errors()
def create_group(options: Any, pg_options: object, backend_name: str = NAME) -> FrogProcessGroup:
    """Create a process group and wait until all of its ranks have joined.

    Args:
        options: torch's ``_DistributedBackendOptions``.
        pg_options: The ``pg_options`` that the user passed to torch, if any.
        backend_name: The backend name that the user requested. If it is an alias such as "gloo", ``peek``
            and error messages show it after the group's name.
    """
    _reject_mixed_backends()
    warn_unknown_variables()
    patch_barrier_and_timeout(FrogProcessGroup)
    settings = options_from(pg_options).resolve()
    timeout_s = options.timeout.total_seconds()
    deadline = time.monotonic() + timeout_s
    name = canonical_group_name(options.group_id or "default")
    display_name = name if backend_name == NAME else f"{name} as {backend_name}"
    shared = acquire_client()
    try:
        job = environment().get("TORCHELASTIC_RUN_ID", "")
        rank = options.group_rank
        size = options.group_size
        ranks = options.global_ranks_in_group or ()
        world = dist.group.WORLD

        def request(formed: FormedGroup) -> JoinGroup:
            if ranks and isinstance(world, FrogProcessGroup):
                _reject_other_machines(formed, world.membership.request)
            return JoinGroup(
                gid=formed.gid,
                job=job[:256],
                name=display_name[:256],
                rank=rank,
                size=size,
                members=formed.members,
                timeout_s=max(1.0, deadline - time.monotonic()),
                options=settings,
            )

        # With enable_reconfigure (torch 2.14), there is no rendezvous until `reconfigure` is called. Until
        # then, the group has a placeholder ID and no members.
        if getattr(options, "enable_reconfigure", False):
            formed = FormedGroup("0" * 32, [])
            handle = unformed_group(shared.client, request(formed))
        elif ranks and isinstance(world, FrogProcessGroup) and world.membership.reconfigured:
            formed = FormedGroup(*world.membership.subgroup(ranks))
            handle = shared.client.join(request(formed))
        else:
            formed, pending_join = rendezvous_group(
                options.store,
                name,
                rank,
                size,
                shared.identity(),
                timeout_s,
                ranks,
                PeerLiveness(shared.client, ranks or range(size)),
                lambda formed: shared.client.offer(request(formed)),
            )
            handle = shared.client.join(request(formed), pending_join)
    except BaseException as error:
        shared.release()
        if not dist.is_initialized():
            leave_job(summarize_error(error), has_failed=True)
        raise
    handle.timeout_s = timeout_s
    # If torch is not initialized yet, this is the default group.
    membership = GroupParticipant(request(formed), shared, is_default=not dist.is_initialized())
    return FrogProcessGroup(handle, options.store, options.group_id or name, membership)


def canonical_group_name(name: str) -> str:
    """Return a group name that is equal on all ranks, by numbering groups relative to the default group.

    torch names groups with a counter that also advances when ``init_process_group`` fails. Such a failure may
    affect only some ranks, so the counters can differ. Names that are not numbers are returned unchanged.
    """
    if not name.isdecimal():
        return name
    c10d = dist.distributed_c10d
    world = c10d._world.pg_names[c10d._get_default_group()] if dist.is_initialized() else name
    return str(int(name) - int(world)) if world.isdecimal() else name


class PeerLiveness(Liveness):
    """Asks the local peer whether the ranks that a new group is waiting for can still arrive.

    ``ranks`` holds the global rank of each member of the new group. A process that has left the default group
    or its job can never join the new group.
    """

    def __init__(self, client: Client, ranks: Sequence[int]) -> None:
        self._client = client
        self._ranks = list(ranks)
        world = dist.group.WORLD if dist.is_initialized() else None
        self._world = world._group if isinstance(world, FrogProcessGroup) else None
        self._next_query_at = time.monotonic() + PEER_QUERY_INTERVAL_S
        self._last_error: FrogError | None = None

    def departed_ranks(self) -> dict[int, str]:
        gone = departed_job_ranks()
        if self._world is not None:
            gone |= self._departed_from_world(self._world)
        return {index: gone[rank] for index, rank in enumerate(self._ranks) if rank in gone}

    def _departed_from_world(self, world: GroupHandle) -> dict[int, str]:
        """Return the ranks that have left the default group, each with the reason.

        The peer is queried when the group's error changes and otherwise every ``PEER_QUERY_INTERVAL_S``.
        Calls in between return an empty dict.
        """
        world.pump()
        error = world.error()
        if error is self._last_error and time.monotonic() < self._next_query_at:
            return {}
        self._next_query_at = time.monotonic() + PEER_QUERY_INTERVAL_S
        self._last_error = error
        try:
            answer = self._client.queries.group(world.gid)
        except DeadlineExceeded:  # A busy peer must not fail the rendezvous.
            return {}
        reasons = {rank: f"{world.rank_text(rank)} has left the default group." for rank in answer.gone}
        if answer.lost_rank in reasons:
            reasons[answer.lost_rank] = answer.error  # it says why the rank left
        return reasons

    def is_in_any_group(self, pid: int) -> bool:
        try:
            return self._client.queries.process(pid).groups > 0
        except DeadlineExceeded:
            return False


def _reject_other_machines(subgroup: FormedGroup, world: JoinGroup) -> None:
    """Reject a machine that has joined through the store while the job runs. Anyone can write to that."""
    machines = {(member.who.peer, member.who.key) for member in world.members}
    for member in subgroup.members:
        if (member.who.peer, member.who.key) not in machines:
            raise ConfigError(
                f"Machine {member.who.name!r} claims rank {member.rank} of a new group, but is not part of "
                "this job. Check that no other job uses the same MASTER_ADDR and MASTER_PORT."
            )


def _reject_mixed_backends() -> None:
    """Reject a backend string such as ``cpu:frogzmq,cuda:nccl``, for which torch would silently drop NCCL."""
    config = caller_local("_new_process_group_helper", "backend_config")
    devices = getattr(config, "device_backend_map", {})
    if any(backend not in backend_names for backend in devices.values()):
        backend_string = ",".join(f"{device}:{backend}" for device, backend in devices.items())
        raise ConfigError(
            f"The backend {backend_string!r} is not supported, because {NAME} cannot share a process group "
            f"with another backend. Use {NAME!r} for all devices, and call new_group(backend=...) to create "
            "a separate group with the other backend."
        )
