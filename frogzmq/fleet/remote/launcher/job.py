"""The state of one job, from the reports of its machines and from the history. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from frogzmq.base.types import PeerId
from frogzmq.fabric.client.launches import combine_reports
from frogzmq.fabric.wire.launch import JobState, JobStatus, Results
from frogzmq.fabric.wire.runs import LoopState
from frogzmq.fleet.commands import EXIT_INTERRUPTED
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.names import join_names, quote_job


def attempt_number(status: JobStatus) -> int:
    return status.attempt.number if status.attempt else 0


def has_started(status: JobStatus) -> bool:
    """Return whether a machine has run the job's processes, or has failed in the attempt."""
    return status.duration_s is not None or status.exit_code is not None or status.state is JobState.FAILED


@dataclass(frozen=True)
class Job:
    """A job as the machines report it now, and as this machine remembers it.

    A job with retries is described by the attempt that counts, or between attempts by its ``entry``.

    Attributes:
        statuses: From the workers that have it.
        entry: From its keeper, unless that is one of those workers.
        remembered: From the history, for the other workers.
        launched: From the history, for a job that no machine reports.
        absent: The machines that have not answered.
        entries: From each of its keepers. ``entry`` is the most recent one.
        parts: For a job with retries, its entry and all its attempts, each as a job.
        declined: The machines that this command has reserved for it, but that have not accepted it.
    """

    statuses: dict[Machine, JobStatus]
    entry: JobStatus | None = None
    remembered: dict[Machine, JobStatus] = field(default_factory=dict)
    launched: JobStatus | None = None
    absent: Mapping[Machine, Absence] = field(default_factory=dict)
    entries: Mapping[Machine, JobStatus] = field(default_factory=dict)
    parts: Sequence[Job] = ()
    declined: Mapping[Machine, Absence] = field(default_factory=dict)

    @property
    def info(self) -> JobStatus:
        """Any of the statuses, for the fields that all machines share."""
        candidates = (*self.statuses.values(), self.entry, *self.remembered.values(), self.launched)
        return next(filter(None, candidates))

    @property
    def id(self) -> str:
        """The id by which its workers know it. It changes with each attempt."""
        return self.info.id

    @property
    def job_id(self) -> str:
        """The id under which it was launched."""
        return self.info.job_id

    @property
    def is_attempt(self) -> bool:
        return self.id != self.job_id

    @property
    def has_fixed_ranks(self) -> bool:
        """Whether it is a fixed job on several machines without a team, which may each save a shard."""
        has_team = any(status.training for status in self.last_seen.values())
        return not self.info.elastic and not has_team and len(self.workers) > 1

    @property
    def was_repeated(self) -> bool:
        """Whether several workers have each run the whole script, without a team or a process group."""
        statuses = self.last_seen.values()
        are_alone = all(status.ran_alone and status.state is JobState.FINISHED for status in statuses)
        return are_alone and len(statuses) > 1 and not self.unended

    @property
    def was_cut_off(self) -> bool:
        """Whether a restart or a pause of a worker has ended it, possibly in the middle of a save."""
        failed = (status for status in self.known.values() if status.state is JobState.FAILED)
        return any(status.exit_code in (None, EXIT_INTERRUPTED) for status in failed)

    @property
    def other_attempts(self) -> list[Job]:
        """The attempts that do not count, oldest first."""
        return [part for part in self.parts if part.is_attempt and part.id != self.id]

    @property
    def full_name(self) -> str:
        return self.info.full_name

    @property
    def last_seen(self) -> dict[Machine, JobStatus]:
        """The latest status of each machine, whether or not it is current."""
        return self.remembered | self.statuses

    @property
    def unended(self) -> list[Machine]:
        """The machines that have or must have the job, and have not reported its end."""
        statuses = self.last_seen
        machines = [machine for machine, status in statuses.items() if not status.state.is_final]
        if statuses and not self.info.elastic:
            unseen = self.workers - {machine.peer for machine in (*statuses, *self.declined)}
            machines += [machine for machine in self.absent if machine.peer in unseen]
        return machines

    @property
    def known(self) -> dict[Machine, JobStatus]:
        """The statuses that are current, including remembered ones that cannot have changed."""
        ended = {machine: status for machine, status in self.remembered.items() if status.state.is_final}
        return ended | self.statuses

    @property
    def leaders(self) -> set[PeerId]:
        """The machines that led when an elastic job's last loop ended. A partition can leave several."""
        reports = [status.training for status in self.last_seen.values() if status.training]
        last = max((report.number for report in reports), default=0)
        leaders = {report.leader for report in reports if report.leader and report.number == last}
        return set(leaders) if self.info.elastic else set()

    @property
    def deciding(self) -> dict[Machine, JobStatus]:
        """The known statuses that decide how the job ends: its leaders', if there are any."""
        leaders = self.leaders
        return {
            machine: status for machine, status in self.known.items() if machine.peer in leaders
        } or self.known

    @property
    def has_reached_end(self) -> bool:
        """Whether an elastic job's script has run to its end, so that no further machine is of use.

        A member that has left its loop early may have caught an error, so the others must have ended too.
        """
        finished = [status for status in self.known.values() if status.state is JobState.FINISHED]
        if any(status.training is None or not status.training.is_open for status in finished):
            return True
        has_members = any(status.state is JobState.RUNNING for status in self.last_seen.values())
        return bool(finished) and not has_members

    @property
    def results(self) -> Results:
        """The results on the machine from which the least has been fetched."""
        states = {Results.NONE, *(status.results for status in self.known.values())}
        order = (Results.UNFETCHED, Results.PARTLY_FETCHED, Results.FETCHED, Results.NONE)
        return next(state for state in order if state in states)

    @property
    def workers(self) -> set[str]:
        """The machines that may have the job. A queued job has none until it is assigned."""
        statuses = self.last_seen
        found = {peer for machine, status in statuses.items() for peer in (machine.peer, *status.workers)}
        return found.union(self.info.workers)

    @property
    def absent_keeper(self) -> tuple[Machine, Absence] | None:
        """A keeper that has not answered, unless the other one has."""
        if self.entries:
            return None
        absent = {machine.peer: (machine, why) for machine, why in self.absent.items()}
        return next((absent[peer] for peer in self.info.keepers if peer in absent), None)

    @property
    def mismatched(self) -> dict[Machine, Absence]:
        """The machines that may be running the job or may start it, but have another protocol version."""
        peers = self.workers
        if self.known and self.info.elastic and not self.info.keeper:  # the others were only invited
            peers = {machine.peer for machine in self.remembered}
        elif not self.statuses and not self.has_ended:
            peers.update(self.info.keepers)
        return {
            machine: why
            for machine, why in self.absent.items()
            if why.cause is Cause.OTHER_PROTOCOL and machine.peer in peers and machine not in self.known
        }

    @property
    def is_active(self) -> bool:
        """Whether the job is known not to have ended."""
        if self.known:
            return not all(status.state.is_final for status in self.statuses.values())
        return not self.is_unknown and not self.state.is_final

    @property
    def is_unknown(self) -> bool:
        """Whether ``state`` is only the last that was seen, because the job's workers do not report it."""
        if self.statuses:
            return False
        if self.known:
            is_decided = self.info.elastic and self.has_reached_end
            return not is_decided and len(self.known) < len(self.remembered)
        if self.entry is not None:
            return self.entry.state is JobState.RUNNING
        keeper = self.absent_keeper  # one that refuses this machine has stopped its jobs
        is_waiting = self.state is JobState.QUEUED and keeper and keeper[1].cause is not Cause.REFUSED
        return not is_waiting and not self.state.is_final

    @property
    def has_ended(self) -> bool:
        return not self.is_active and not self.is_unknown

    @property
    def state(self) -> JobState:
        """The state of the job as a whole."""
        states = {status.state for status in self.known.values()} or {self.info.state}
        order = [JobState.RUNNING, JobState.PREPARING, JobState.STOPPING, JobState.QUEUED]
        if self.info.elastic:
            order += [JobState.FINISHED, JobState.PAUSED, JobState.STOPPED, JobState.FAILED]
            if self.known:
                states = {state for state in states if not state.is_final} | self.final_states
            if {status.state for status in self.known.values() if has_started(status)} == {JobState.FAILED}:
                states.discard(JobState.STOPPED)  # on machines that were still waiting to start it
        else:
            order += [JobState.PAUSED, JobState.FAILED, JobState.STOPPED, JobState.FINISHED]
        return next(state for state in order if state in states)

    @property
    def final_states(self) -> set[JobState]:
        """The ends that count for an elastic job."""
        statuses = self.deciding.values()
        states = {status.state for status in statuses if status.state.is_final}
        reports = [status.training for status in statuses if status.state is JobState.FINISHED]
        was_paused = any(
            status.state is JobState.STOPPED and status.training and status.training.state is LoopState.PAUSED
            for status in statuses
        )
        if was_paused and all(report and report.is_open for report in reports):
            states.discard(JobState.FINISHED)  # the team was still training when it was stopped
        return states

    @property
    def was_paused(self) -> bool:
        """Whether ``frogzmq stop`` has ended its team's last loop. The processes may still exit with 0."""
        report = combine_reports(status.training for status in self.last_seen.values() if status.training)
        return report is not None and report.state is LoopState.PAUSED

    @property
    def label(self) -> str:
        """The state as the user sees it."""
        if self.is_unknown:
            return "unknown"
        return (
            JobState.STOPPED.value
            if self.state is JobState.FINISHED and self.was_paused
            else self.state.value
        )

    @property
    def reason(self) -> str:
        """Why no worker reports the job: it waits, has never started, or its machines are offline."""
        if self.statuses or (self.known and not self.is_unknown):
            return ""
        silent = {machine: why for machine, why in self.absent.items() if machine.peer in self.workers}
        if self.has_ended or (self.entry and not self.is_unknown and not silent):
            return self.info.detail
        keeper = None if self.entry else self.absent_keeper
        for _, why in [*silent.items(), *filter(None, [keeper])]:
            if why.cause is Cause.REFUSED:
                return why.text
        for machine, why in self.mismatched.items():
            return f"Its current state is not known, because {machine.name} {why.clause}."
        if silent:
            clauses = join_names(f"{machine.name} {why.clause}" for machine, why in silent.items())
            text = f"It was sent to a worker that does not answer: {clauses}."
            attempts = max((attempt_number(part.info) for part in self.parts), default=0)
            if self.entries and 0 < attempts <= self.info.retries:
                text += " It runs again after five minutes without that worker."
            return text
        if keeper:
            name = keeper[0].name
            remedy = "stop it and launch it again"
            if self.info.sweep:
                remedy = "repeat the launch with `--rerun queued`"
            return (
                f"Its keeper {name} {keeper[1].clause}. The job waits, unless {name} has started it. To move "
                f"it, {remedy}."
            )
        return "Its workers no longer have it."

    @property
    def stop_advice(self) -> str:
        return f"To end it, run `frogzmq stop {quote_job(self.full_name)}`."

    @property
    def furthest(self) -> JobStatus:
        """The status with the most progress."""
        statuses = self.last_seen.values()
        return max(statuses, key=lambda status: (status.step or 0, status.duration_s or 0), default=self.info)
