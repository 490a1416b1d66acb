"""Finds a team that was started without ``--on``, and asks its members to write a checkpoint and stop."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path

from frogzmq.base.platform.shell import quote_operand
from frogzmq.base.text import list_some
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, DeadlineExceeded, PeerUnreachable
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.handles import PendingReply
from frogzmq.fabric.client.jobs import derive_job_name, fit_name, matching_teams
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.wire.messages.jobs import ParticipantState
from frogzmq.fabric.wire.messages.stopping import MemberLeftNotice, StoppingMember
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import launch_name, matching_jobs, require_one
from frogzmq.fleet.remote.names import job_names

RESEND_INTERVAL_S = 0.25
DEPARTURE_GRACE_S = 1.0  # how long a member's departure notice may lag behind its job record

MemberKey = tuple[PeerId, int]  # (machine, participant id)


class TeamNotFound(ConfigError):
    """No running team has the name."""


def running_matches(name: str, snapshot: PeerSnapshot, jobs: list[Job]) -> list[str]:
    """Return the full names of the active jobs on workers, and of the other teams, that ``name`` fits."""
    on_workers = [item.full_name for item in matching_jobs(jobs, name) if name and item.is_active]
    teams = matching_teams(_running_teams(snapshot), name)
    if on_workers:  # such a job and its team are one match
        launched = {job.full_name for job in jobs}
        teams = {team for team in teams if not launched & job_names(team)}
    return [*on_workers, *sorted(teams)]


def _running_teams(snapshot: PeerSnapshot) -> set[str]:
    return {job.name for job in snapshot.jobs if job.pids(ParticipantState.MEMBER)}


def find_team(client: Client, name: str, jobs_on_workers: Callable[[], list[Job]]) -> str:
    """Return the full job name of a team. A peer that has just started gets time to find all that match."""
    while True:
        snapshot = PeerSnapshot.parse(client.peek())
        teams, matches = _running_teams(snapshot), running_matches(name, snapshot, jobs_on_workers())
        require_one(name, matches)
        if matches and matches[0] not in teams:
            raise TeamNotFound(f"Job {name!r} runs on workers.")
        if name in teams or (matches and not snapshot.discovery_left_s):
            return matches[0]
        if not snapshot.discovery_left_s:
            break
        time.sleep(RESEND_INTERVAL_S)
    active = ParticipantState.WAITING, ParticipantState.RUNNING
    others = {job.name for job in snapshot.jobs if job.pids(*active)}
    others |= {group.job for group in snapshot.groups}
    others -= {"", "none", *teams}
    names = name, fit_name(name), launch_name(Path(name).name)
    if others & {*names, *(derive_job_name("torchrun", variant) for variant in names)}:
        raise TeamNotFound(
            f"Job {name!r} is not a Team, or has not created its Team yet. Only a Team can checkpoint and "
            "stop on request. To end another job, press Ctrl-C where it was started."
        )
    known = [*map(repr, sorted(teams)), *(f"{job!r} (not a Team)" for job in sorted(others))]
    text = f"Running jobs: {list_some(known)}." if known else "No job is running on any reachable machine."
    if not any(link.has_open_link for link in snapshot.links):
        text += " This machine is not connected to any other. Check `frogzmq peers`."
    raise TeamNotFound(f"No job named {name!r} was found. {text}")


class TeamStopper:
    """Repeats a stop request until every member that it has seen has left, and reports each departure."""

    def __init__(self, client: Client, job: str, report: Callable[[str], None]) -> None:
        self._report = report
        self._client = client
        self._job = job
        self._remaining: dict[MemberKey, StoppingMember] = {}
        self._listed_at: dict[MemberKey, float] = {}  # when each member was last listed in a job record
        self._notices: dict[MemberKey, MemberLeftNotice] = {}
        self._replied_at = 0.0
        self._delisted: set[MemberKey] = set()  # members that their own machine has removed from its record
        self._num_unconfirmed = 0  # members that failed, or whose machines were lost
        client.jobs.on_member_left = self._on_member_left

    def _on_member_left(self, notice: MemberLeftNotice) -> None:
        self._notices[notice.peer, notice.id] = notice

    def run(self, timeout_s: float) -> bool:
        """Return whether all members left. Raise ``DeadlineExceeded`` if some remain after ``timeout_s``."""
        deadline = time.monotonic() + timeout_s
        refusal = self._request()
        if not self._remaining:
            reason = (
                refusal or "Its members have just left, or they run on machines that this one has denied."
            )
            raise ConfigError(f"Cannot stop {self._job} from this machine. {reason}")
        if refusal:
            self._report(f"Only the members on this machine are stopped. {refusal}")
        self._report(f"Asking {self._job} to checkpoint and stop: {_describe(self._remaining.values())}.")
        while self._remaining:
            if time.monotonic() >= deadline:
                raise DeadlineExceeded(printable(self._timeout_text(timeout_s)))
            self._client.connection.wait_for(PendingReply(), time.monotonic() + RESEND_INTERVAL_S)
            if self._client.connection.lost is not None:
                raise PeerUnreachable(
                    f"Lost this machine's peer while waiting for {self._job}. Run the command again. "
                    f"Cause: {self._client.connection.lost}"
                )
            self._report_departures()
            # A request after the last departure could stop the next run under the same name.
            if self._remaining:
                self._request()
        if self._num_unconfirmed:
            counts = f"{self._num_unconfirmed} of {len(self._listed_at)}"
            self._report(
                f"Not all members of {self._job} stopped normally: {counts} failed or cannot be reached."
            )
        else:
            self._report(f"Stopped {self._job}. If it writes checkpoints, start it again to resume.")
        return not self._num_unconfirmed

    def _request(self) -> str:
        """Send the request, and note the members that it was sent to. Return the refusal, if any."""
        reply = self._client.jobs.stop_team(self._job)
        self._replied_at = time.monotonic()
        for member in reply.members:
            key = member.peer, member.id
            if key in self._remaining or key not in self._listed_at:
                self._remaining[key] = member
                self._listed_at[key] = self._replied_at
        listed = {(member.peer, member.id) for member in reply.members}
        if not reply.refusal:
            self._delisted |= {key for key in self._remaining.keys() - listed if key[0] in reply.machines}
        return reply.refusal

    def _report_departures(self) -> None:
        for key, member in list(self._remaining.items()):
            notice = self._notices.get(key)
            if notice is not None:
                outcome = "has left" if notice.clean else "failed"
                if notice.text:
                    outcome += f": {notice.text}"
                if not notice.clean:
                    self._num_unconfirmed += 1
            elif self._replied_at - self._listed_at[key] <= DEPARTURE_GRACE_S:
                continue
            elif key in self._delisted:  # it left before the request reached its machine
                outcome = "is no longer in the job."
            else:
                outcome = "cannot be reached any more, and may still be running."
                self._num_unconfirmed += 1
            del self._remaining[key]
            self._report(f"  {member.name} (pid {member.pid}) {outcome}")

    def _timeout_text(self, timeout_s: float) -> str:
        members = self._remaining.values()
        text = f"After {timeout_s:g} s, {self._job} has not stopped. Still in the job: {_describe(members)}."
        if any(member.reachable for member in members):
            return (
                f"{text} The request stays in effect, and members stop after their current step and "
                "checkpoint. Run the command again to keep waiting."
            )
        command = f"frogzmq doctor {quote_operand(next(iter(members)).name)}"
        return f"{text} Run `{command}` to check the connection."


def _describe(members: Iterable[StoppingMember]) -> str:
    notes = {True: "", False: ", not connected"}
    names = [f"{member.name} (pid {member.pid}{notes[member.reachable]})" for member in members]
    return list_some(sorted(names))
