"""The bodies of the calls that ask the members of a team to write a checkpoint and stop.

Every peer provides these services itself (see ``core.jobs.stopping``).
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U32, HexId, JobName, LongText, Name, Text, WireModel

LIST_MEMBERS = "list members"
STOP_MEMBER = "stop member"
STOP_WORKER_JOB = "stop worker job"


class MembersQuery(WireModel):
    """Asks the service ``list members`` of the caller's own peer which members of a team it may stop."""

    job: JobName


class StoppingMember(WireModel):
    """A member that may be asked to stop."""

    peer: HexId
    name: Name  #: Name of its machine.
    id: U32  #: Its number as a ``Participant`` on that machine.
    pid: U32
    reachable: bool  #: If not, the peer is connecting to that machine.


class MembersAnswer(WireModel):
    """Reply to ``MembersQuery``."""

    members: Annotated[list[StoppingMember], Field(max_length=limits.TEAM_MEMBERS)]
    machines: Annotated[list[HexId], Field(max_length=limits.JOB_ROWS)]
    """The machines whose job records the peer has, including records that list no member."""
    refusal: LongText  #: Why this machine may stop only its own members; empty if it may stop all.


class MemberStop(WireModel):
    """Asks the service ``stop member`` to stop a member on its machine. It replies once that has left."""

    id: U32  #: As in ``StoppingMember``.


class MemberLeftNotice(WireModel):
    """Reply to ``MemberStop``: the member has left its job or failed."""

    peer: HexId
    id: U32
    clean: bool  #: Whether the member finished normally.
    text: Text


class WorkerStop(WireModel):
    """A worker asks the service ``stop worker job`` of its own peer to stop the members of one of its jobs.

    The reply is empty. The call fails if the job has no member.
    """

    requester: Name  #: Name of the machine that ordered the stop.
    worker_job: Annotated[Name, Field(min_length=1)]  #: As in the ``JobJoin`` of the job's members.
