"""Runs this machine's members of a Team. They rendezvous on their own, and exit independently."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping
from contextlib import closing

from frogzmq.base.platform import signals
from frogzmq.errors import DeadlineExceeded, FrogError
from frogzmq.fabric.client.jobs import derive_job_name, qualify_job_name
from frogzmq.fabric.config import RESTARTED_VARIABLE
from frogzmq.fleet.commands import EXIT_INTERRUPTED
from frogzmq.fleet.local import processes, restarts
from frogzmq.fleet.local.output import print_status
from frogzmq.fleet.local.queries import member_pids, peer_snapshot, read_teams
from frogzmq.fleet.local.spec import LaunchSpec
from frogzmq.fleet.local.trainings import Trainings
from frogzmq.integrations.programs.hooks import HOOKS_VARIABLE
from frogzmq.integrations.programs.refusals import EXIT_REFUSED

LEFTOVER_TIMEOUT_S = 30.0  # a killed process can be stuck in a driver
PEER_TIMEOUT_S = 30.0  # a peer that is silent for this long counts as gone


class MemberLauncher:
    """Starts ``nproc`` members, and carries out the decisions of a ``RestartPolicy``."""

    def __init__(self, spec: LaunchSpec, env: Mapping[str, str], trainings: Trainings) -> None:
        self._spec = spec
        self._env = env
        self._trainings = trainings
        self._leftover_timeout_s = LEFTOVER_TIMEOUT_S if spec.max_restarts else 0.0
        default_team = derive_job_name("team", qualify_job_name(spec.job))
        self._policy = restarts.RestartPolicy(spec.nproc, spec.max_restarts, default_team)
        prefix_width = len(str(spec.nproc - 1))
        self._ranks = processes.RankProcesses(prefix_width, for_worker=spec.for_worker)
        # by local rank, until the policy knows of the exit
        self._watched: dict[int, processes.RankProcess] = {}
        self._pids: dict[int, set[int]] = {}  # by local rank
        self._queried_at = time.monotonic()
        self._silent_since = math.inf

    def run(self) -> processes.Ending:
        """Run the members until all have ended."""
        ranks = self._ranks
        shutdown = processes.Shutdown(ranks, self._find_members)
        received: deque[int] = deque()
        with processes.handle_signals(lambda signum, _: received.append(signum)), closing(ranks):
            for rank in range(self._spec.nproc):
                self._start(rank, {})
            while not self._policy.is_over:
                ranks.output.forward(processes.POLL_INTERVAL_S)
                self._report_exits(shutdown)
                observed = self._query_peer()
                while received:  # after the query, which can be slow, so that no restart follows a signal
                    signum = received.popleft()
                    shutdown.forward(signum)
                    if signum in processes.TERMINATING_SIGNALS:
                        self._handle(restarts.Signaled())
                if observed is not None:
                    self._handle(observed)
                shutdown.escalate()
            ranks.drain(1.0)
        has_announced_crashes = self._spec.max_restarts and not shutdown.was_signaled
        by_exit = sorted(ranks.all, key=lambda rank_process: rank_process.exited_at)
        for exited in by_exit:
            if not self._spec.for_worker or (exited.process.returncode and not has_announced_crashes):
                print_status(f"{self._name(exited)}: {exited.describe()}.")
        if shutdown.was_signaled:
            return processes.Ending(EXIT_INTERRUPTED)
        code = self._exit_code()
        failed = next((exited for exited in by_exit if code and exited.process.returncode == code), None)
        return processes.Ending(signals.exit_status(code), error=failed.explain_failure() if failed else "")

    def _exit_code(self) -> int:
        """Return the first failure, except that the process which has led a worker's team decides its job."""
        if self._spec.for_worker:
            for rank, latest in {process.rank: process for process in self._ranks.all}.items():
                if self._trainings.has_led(rank):
                    return latest.process.wait()
        return self._policy.exit_code

    def _find_members(self) -> bool:
        """Note which processes are members. The job counts as a team even before any of them has joined."""
        self._ranks.note_members(member_pids())
        return True

    def _name(self, rank_process: processes.RankProcess) -> str:
        """Name a process. A worker needs the rank to find the output of the one that has failed."""
        rank = f" (rank {rank_process.rank})" if self._spec.for_worker and self._spec.nproc > 1 else ""
        return f"Process {rank_process.process.pid}{rank} of team {self._spec.job!r}"

    def _start(self, rank: int, env: Mapping[str, str]) -> None:
        env = {**self._env, **env, **self._trainings.start(rank), "LOCAL_RANK": str(rank)}
        self._ranks.start(rank, self._spec.command, env)
        self._watched[rank] = started = self._ranks.all[-1]
        self._pids[rank] = {started.process.pid}

    def _report_exits(self, shutdown: processes.Shutdown) -> None:
        for rank, process in list(self._watched.items()):
            code = process.exit_code()
            if code is None:
                continue
            is_recent = time.monotonic() < process.exited_at + self._leftover_timeout_s
            if code and is_recent and not shutdown.was_signaled and process.has_leftovers():
                continue
            del self._watched[rank]
            text = f"{self._name(process)} {process.describe_as_predicate()}"
            was_refused = code == EXIT_REFUSED and HOOKS_VARIABLE in self._env
            was_refused |= self._trainings.was_refused(rank)
            self._handle(restarts.Exited(rank, code, text, was_refused))

    def _query_peer(self) -> restarts.Observed | None:
        """Ask the peer about the team if that is due. Return None if there is no answer yet."""
        if time.monotonic() - self._queried_at < self._policy.query_interval_s:
            return None
        try:
            teams = read_teams(peer_snapshot())
            self._silent_since = math.inf
        except DeadlineExceeded:
            self._silent_since = min(self._silent_since, time.monotonic())
            if time.monotonic() - self._silent_since < PEER_TIMEOUT_S:
                return None
            teams = restarts.Teams()
        except FrogError:
            teams = restarts.Teams()
        finally:
            self._queried_at = time.monotonic()
        for rank, process in self._watched.items():  # the member can be its child, as with a shell
            self._pids[rank] |= {member.pid for member in teams.local if member.pid in process.group}
        self._ranks.note_members({member.pid for member in teams.local})
        return restarts.Observed(teams, self._pids)

    def _handle(self, event: restarts.Observed | restarts.Exited | restarts.Signaled) -> None:
        for effect in self._policy.handle(event, time.monotonic()):
            match effect:
                case restarts.Announce(text):
                    print_status(text)
                case restarts.Restart(rank):
                    self._start(rank, {RESTARTED_VARIABLE: "1"})
                case restarts.Kill(rank) if rank in self._watched:
                    self._watched[rank].signal(signals.KILL, by_launcher=True)
