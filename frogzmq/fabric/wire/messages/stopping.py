"""Asks the members of a team to write a checkpoint and stop."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U32, Control, HexId, JobName, LongText, Name, Text, WireModel
from frogzmq.fabric.wire.messages.jobs import JobJson


class TeamStop(Control, kind=56):
    """Asks the team's members on the receiver to write a checkpoint and stop. Repeated until they leave."""

    job: JobName


class TeamMemberLeft(Control, kind=57):
    """A member that received the receiver's ``TeamStop`` has left its job or failed."""

    job: JobName
    id: U32  #: The member's number as a ``Participant`` on the sender's machine.
    clean: bool  #: Whether it finished normally.
    text: Text


class TeamStopRequest(JobJson):
    """A command asks all members of a team to write a checkpoint and stop. Repeated until they leave."""

    req: U32
    job: JobName


class WorkerStopRequest(JobJson):
    """A worker stops the team of one of its jobs. The reply is a ``TeamStopReply``."""

    req: U32
    requester: Name  #: Name of the machine that ordered the stop.
    worker_job: Annotated[Name, Field(min_length=1)]  #: As in the ``JobJoin`` of the job's members.


class StoppingMember(WireModel):
    """A member that a ``TeamStopRequest`` is addressed to."""

    peer: HexId
    name: Name  #: Name of its machine.
    id: U32  #: Its number as a ``Participant`` on that machine.
    pid: U32
    reachable: bool  #: Whether the request was sent. If not, the peer is connecting to that machine.


class TeamStopReply(JobJson):
    """Reply to ``TeamStopRequest``."""

    req: U32
    members: Annotated[list[StoppingMember], Field(max_length=limits.GROUP_RANKS)]
    machines: Annotated[list[HexId], Field(max_length=limits.JOB_ROWS)]
    """The machines whose job records the peer has, including records that list no member."""
    refusal: LongText  #: Why this machine may stop only its own members; empty if it may stop all.


class TeamStopNotice(JobJson):
    """Asks a member to write a checkpoint and stop. It may be delivered repeatedly."""

    requester: Name  #: Name of the machine on which the command runs.


class MemberLeftNotice(JobJson):
    """Notifies a command that a member that it asked to stop has left its job or failed."""

    peer: HexId
    id: U32  #: As in ``StoppingMember``.
    clean: bool  #: Whether the member finished normally.
    text: Text
