"""Runs this machine's part of a job. The same command is run on every machine, in any order.

The launchers of a job rendezvous through their peers and communicate through the job's key-value store. The
key ``failed`` holds the first failure on any machine, and ``end/N/...`` holds the outcomes (how each rank
ended) from the launcher with node rank N.
"""

from __future__ import annotations

import itertools
import json
import math
import os
import secrets
import signal
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType

from frogzmq.base.platform import signals, terminal
from frogzmq.base.platform.network import free_port
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.base.types import PeerId
from frogzmq.errors import DeadlineExceeded, FrogError
from frogzmq.fabric.client import recipes
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.jobs import qualify_job_name, validate_job_name
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.run_records import LEFT_EARLY, OpenRecord
from frogzmq.fabric.client.script import (
    command_digest,
    configuration_digests,
    describe_difference,
    digest_words,
)
from frogzmq.fabric.config import DEFAULT_THREADS_VARIABLE, WORKER_JOB_VARIABLE, environment, store_variable
from frogzmq.fabric.core.connections.contact import host_of
from frogzmq.fabric.core.jobs.kv_store import owner_of
from frogzmq.fabric.wire.launch import JobState, exit_text
from frogzmq.fabric.wire.limits import VALUE_BYTES
from frogzmq.fabric.wire.messages.jobs import JobFormed, JobJoin, ParticipantGone
from frogzmq.fabric.wire.messages.key_value import KeyValueCall, KeyValueOp
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.commands import EXIT_ERROR, EXIT_INTERRUPTED
from frogzmq.fleet.local.members import MemberLauncher
from frogzmq.fleet.local.output import print_status
from frogzmq.fleet.local.processes import (
    POLL_INTERVAL_S,
    STOP_GRACE_S,
    TERMINATING_SIGNALS,
    Ending,
    RankProcess,
    RankProcesses,
    Shutdown,
    handle_signals,
)
from frogzmq.fleet.local.queries import JobGroups, member_pids, peer_snapshot
from frogzmq.fleet.local.scripts import resolve_command
from frogzmq.fleet.local.spec import LaunchSpec
from frogzmq.fleet.local.stragglers import Straggler, describe_stragglers, local_wait_shares
from frogzmq.fleet.local.trainings import Trainings, default_seed
from frogzmq.integrations.programs.cooperation import ALONE_FILE
from frogzmq.integrations.programs.hooks import Hooks, startup_path

MEMBER_QUERY_INTERVAL_S = 5.0  # between checks whether the ranks have created a Team
PROGRESS_INTERVAL_S = 30.0  # between messages that another machine is still running
# timeout for storing the local outcomes; also the delay before the first "still running" message
OUTCOME_WRITE_TIMEOUT_S = 10.0
# After a failure, how long to wait for the other machines' outcomes (their ranks are stopped within 5 s,
# unless they are writing a Team's checkpoint). A requested stop adds STOP_GRACE_S.
OUTCOME_WAIT_TIMEOUT_S = 15.0
# how long to wait for the other launchers' script digests before starting the job without comparing them
SCRIPT_TIMEOUT_S = 10.0
# how long a rank that has broken the process group may take to exit, so that its own exit code is reported
DEPARTED_EXIT_TIMEOUT_S = 10.0
FAILURE_KEY = "failed"
STOP_KEY = "stop"  # is set when any launcher receives a terminating signal
KILL_KEY = "kill"  # is set after a second Ctrl-C
RankOutcome = tuple[int, str, float]  # rank, how it ended, fraction of the time that the others waited for it


def launch(spec: LaunchSpec) -> int:
    """Run this machine's part of the job, and return the exit code."""
    command = resolve_command(spec.command)
    spec = replace(spec, hooks=_complete_hooks(spec))
    info = describe_launch(spec)
    record = None if spec.for_worker else _open_record(spec)
    if record is not None:
        info = info.model_copy(update={"record": os.fspath(record.directory)})
    if info.seed is not None:
        print_status(f"The seed is {info.seed}, unless the program sets its own. --seed changes it.")
    with ExitStack() as stack:
        if spec.for_worker:
            journals = environment()[WORKER_JOB_VARIABLE]
            if spec.has_other_workers:
                with suppress(OSError):
                    Path(journals, ALONE_FILE).touch()
        else:
            journals = stack.enter_context(
                TemporaryDirectory(prefix="frogzmq-run-", ignore_cleanup_errors=True)
            )
        trainings = Trainings(info, Path(journals))
        try:
            ending = _run(replace(spec, command=command), trainings)
        except FrogError as error:
            _record_ending(record, Ending(EXIT_ERROR, str(error)))
            raise
        exit_code = trainings.conclude(ending.exit_code, for_worker=spec.for_worker)
        if not exit_code and trainings.has_left_early():
            ending = Ending(0, LEFT_EARLY)
        _record_ending(record, ending._replace(exit_code=exit_code))
        return exit_code


def _open_record(spec: LaunchSpec) -> OpenRecord:
    name = spec.chosen_name or Path(spec.typed_command[0]).name
    return OpenRecord(None, name, qualify_job_name(spec.job), spec.typed_command)


def _record_ending(record: OpenRecord | None, ending: Ending) -> None:
    if record is None:
        return
    if ending.exit_code == 0:
        record.end(JobState.FINISHED, ending.detail)
    elif ending.exit_code == EXIT_INTERRUPTED:
        record.end(JobState.STOPPED, "It was interrupted, or stopped with `frogzmq stop`.")
    else:
        record.end(JobState.FAILED, ending.detail or exit_text(ending.exit_code), ending.error)


def _run(spec: LaunchSpec, trainings: Trainings) -> Ending:
    if spec.max_nodes is None:
        return Launcher(spec, trainings).run()
    env = _rank_environment(spec) | {"FROGZMQ_NNODES": f"{spec.nnodes}:{spec.max_nodes}"}
    return MemberLauncher(spec, env, trainings).run()


def describe_launch(spec: LaunchSpec) -> LaunchInfo:
    """Return what the processes need to know to choose between a new run and a resume."""
    words = spec.typed_command
    hooks = Hooks.decode(spec.hooks) if spec.hooks else None
    return LaunchInfo(
        id=spec.launch_id or secrets.token_hex(16),
        choice=RunChoice(spec.choice),
        shares={
            name: digest for name, digest in spec.recipe.items() if name.startswith(recipes.SHARE_PREFIX)
        },
        command=recipes.identify_command(words[0], words[1:]),
        team_command=hooks.command if hooks and hooks.mode == "team" else "",
        seed=hooks.seed if hooks else None,
        directory=os.getcwd(),
        output=spec.output,
        job=spec.chosen_name,
    )


def _complete_hooks(spec: LaunchSpec) -> str:
    """Return the hooks with the fields that depend on this machine's files and working directory."""
    if not spec.hooks:
        return ""
    hooks = Hooks.decode(spec.hooks)
    words = spec.command[1:]
    checkpoint = hooks.checkpoint and os.path.abspath(os.path.expanduser(hooks.checkpoint))
    algorithm = "diloco" if hooks.exchange == "diloco" else "gradients"  # neither can resume the other's run
    command = digest_words([algorithm, *words, *configuration_digests(words), *hooks.batch_flags])
    if hooks.mode == "team" and hooks.seed is None:
        hooks = hooks._replace(seed=default_seed(spec.sweep_line, checkpoint, RunChoice(spec.choice)))
    return hooks._replace(checkpoint=checkpoint, command=command).encode()


def _rank_environment(spec: LaunchSpec) -> dict[str, str]:
    env = {"PYTHONUNBUFFERED": "1", **terminal.UTF8_ENVIRONMENT, **environment()}
    if "OMP_NUM_THREADS" not in env:
        threads = str(max(1, usable_cpu_count() // spec.nproc))
        env |= {"OMP_NUM_THREADS": threads, DEFAULT_THREADS_VARIABLE: threads}
    env |= {"LOCAL_WORLD_SIZE": str(spec.nproc), "TORCHELASTIC_RUN_ID": spec.job}
    if spec.has_other_workers:  # for ``cooperation.watch``
        env["PYTHONPATH"] = startup_path(env)
    hash_seed = 0
    if spec.hooks:
        hooks = Hooks.decode(spec.hooks)
        env |= hooks.variables(env)
        hash_seed = hooks.seed or 0
    if not env.get("PYTHONHASHSEED"):  # it determines the order of a set of strings
        env["PYTHONHASHSEED"] = str(hash_seed)
    return env


class Interrupted(BaseException):
    """A terminating signal arrived before the ranks were started."""


class Launcher:
    """Runs this machine's ranks of a job with a fixed number of machines.

    It joins the rendezvous, starts the ranks with torchrun's environment variables, stops them if a rank
    fails on any machine, and finally prints the outcome of every rank in the job.
    """

    def __init__(self, spec: LaunchSpec, trainings: Trainings) -> None:
        self.spec = spec
        self._trainings = trainings
        self.client = Client()
        self.client.jobs.on_note = print_status
        self._departed: dict[int, ParticipantGone] = {}  # launchers that have left, by their node rank
        self.client.jobs.on_participant_left = lambda notice: self._departed.update(
            {notice.node_rank: notice}
        )
        self._signals: deque[int] = deque()
        self._was_signaled = False
        self._waiting = True  # until the ranks start, a terminating signal raises Interrupted
        self._formed: JobFormed
        self._poll_failure: Callable[[], bytes | None]  # returns the first failure on any machine, or None
        self._poll_stop: Callable[[], bytes | None]
        self._cause = ""  # why the job failed; empty if it has not
        self._exit_code = 0
        self._blamed: RankProcess | None = None  # the local rank that has failed first
        self._outcome_deadline = math.inf

    # ---------------------------------------------------------------------- lifecycle
    def run(self) -> Ending:
        """Run the job until its ranks have ended on all machines."""
        started_at = time.monotonic()
        with handle_signals(self._on_signal):
            try:
                self._join()
                self._compare_scripts()
                prefix_width = len(str(self._world_size - 1))
                with closing(RankProcesses(prefix_width, for_worker=self.spec.for_worker)) as ranks:
                    self._start(ranks)
                    self._watch(ranks)
                self._report(ranks, started_at)
            except Interrupted:
                print_status("Interrupted while waiting for the job to start.")
                self._exit_code = EXIT_INTERRUPTED
            finally:
                is_clean, reason = not self._cause, self._cause or "done"
                self.client.jobs.leave(is_clean, reason)
                self.client.close(is_clean, reason)
        error = self._blamed.explain_failure() if self._blamed else ""
        return Ending(self._exit_code, self._cause and f"The job failed, because {self._cause}.", error)

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        is_terminating = signum in TERMINATING_SIGNALS
        if is_terminating or not self._waiting:
            self._signals.append(signum)  # also while waiting, because a finalizer swallows exceptions
        if is_terminating and self._waiting:
            raise Interrupted

    def _join(self) -> None:
        """Wait until all machines have joined, and determine this machine's ranks."""
        spec = self.spec
        join = JobJoin(
            job=qualify_job_name(validate_job_name(spec.job)),
            num_ranks=spec.nproc,
            node_rank=spec.node_rank,
            min_size=spec.nnodes,
            max_size=spec.nnodes,
            last_call_s=0.0,  # how long to wait for more launchers once the minimum has joined
            timeout_s=spec.timeout_s,
        )
        self._formed = self.client.jobs.join(join)
        machines = self._formed.participants
        self._first_rank = sum(machine.num_ranks for machine in machines[: self._formed.node_rank])
        self._world_size = sum(machine.num_ranks for machine in machines)
        self._machine_name = machines[self._formed.node_rank].name
        if len(machines) > 1 and not spec.for_worker:
            names = ", ".join(machine.name for machine in machines)
            last = self._first_rank + spec.nproc - 1
            ranks_text = f"ranks {self._first_rank} to {last}" if spec.nproc > 1 else f"rank {last}"
            print_status(f"Starting job {spec.job!r} on {names}. This machine runs {ranks_text}.")

    def _compare_scripts(self) -> None:
        """Exchange script digests through the job's store, and warn if they differ."""
        formed = self._formed
        if len(formed.participants) == 1:
            return
        digest = command_digest(self.spec.command)
        keys = [f"script/{index}" for index in range(len(formed.participants))]
        try:
            self._key_value_call(KeyValueOp.SET, keys[formed.node_rank], digest.encode(), SCRIPT_TIMEOUT_S)
            calls = [KeyValueCall(op=KeyValueOp.GET, key=key, wait_s=SCRIPT_TIMEOUT_S) for key in keys]
            outcomes = self.client.jobs.store_all(formed.round, calls)
        except FrogError as error:
            print_status(f"warning: Could not compare the script with the other machines: {error}")
            return
        scripts = [
            (machine.name, outcome.value.decode("ascii", "replace"))
            for machine, outcome in zip(formed.participants, outcomes, strict=True)
        ]
        if text := describe_difference(digest, scripts):
            print_status(f"warning: {text}")

    # ------------------------------------------------------------------------- ranks
    def _start(self, ranks: RankProcesses) -> None:
        """Agree on MASTER_PORT through the store, for the script's own use, and start the local ranks."""
        formed = self._formed
        nproc = self.spec.nproc
        address = host_of(formed.participants[0].address) or "127.0.0.1"
        if formed.node_rank == 0:
            self._key_value_call(KeyValueOp.SET, "master port", value=str(free_port()).encode())
        port = int(self._key_value_call(KeyValueOp.GET, "master port"))
        machines = len({machine.peer for machine in formed.participants})
        shared = {
            "WORLD_SIZE": self._world_size,
            "FROGZMQ_NNODES": machines,
            "GROUP_RANK": formed.node_rank,
            "GROUP_WORLD_SIZE": len(formed.participants),
            "ROLE_WORLD_SIZE": self._world_size,
            "ROLE_NAME": "default",
            "MASTER_ADDR": address,
            "MASTER_PORT": port,
            "TORCHELASTIC_RESTART_COUNT": 0,
            "TORCHELASTIC_MAX_RESTARTS": 0,
            "TORCHELASTIC_USE_AGENT_STORE": False,
            "FROGZMQ_STORE": store_variable(formed.round, machines, address, port),
        }
        env = _rank_environment(self.spec)
        env |= {name: str(value) for name, value in shared.items()}
        self._groups = JobGroups(self.spec.job, self._world_size)
        self._waiting = False
        for local_rank in range(nproc):
            rank = self._first_rank + local_rank
            per_rank = {"RANK": str(rank), "ROLE_RANK": str(rank), "LOCAL_RANK": str(local_rank)}
            ranks.start(rank, self.spec.command, env | per_rank | self._trainings.start(local_rank))
        # Start the client's background reader, so that notifications arrive while this thread is in _watch.
        self.client.connection.add_demand()

    def _watch(self, ranks: RankProcesses) -> None:
        """Forward signals until all local ranks have exited. Stop them if a rank fails on any machine."""
        # A Team is detected in advance, because a signal to all processes, as Slurm and systemd send it, can
        # end the peer or make the members leave their team before the launcher could ask.
        had_team = False
        query_at = time.monotonic() + MEMBER_QUERY_INTERVAL_S
        shutdown = Shutdown(ranks, lambda: ranks.note_members(member_pids()) or had_team)
        self._poll_failure = self._key_value_async(KeyValueOp.GET, FAILURE_KEY)
        self._poll_stop = self._key_value_async(KeyValueOp.GET, STOP_KEY)
        poll_kill = self._key_value_async(KeyValueOp.GET, KILL_KEY)
        while ranks.running:
            ranks.output.forward(POLL_INTERVAL_S)
            while self._signals:
                signum = self._signals.popleft()
                shutdown.forward(signum)
                if signum in TERMINATING_SIGNALS:
                    self._on_interrupt(signum)
            if not self._cause and (self._check_local_failure(ranks) or self._check_remote_failure()):
                shutdown.begin()
            if self._poll_stop():
                shutdown.request()
            if poll_kill():
                shutdown.hurry()
            shutdown.escalate()
            if not (had_team or self._cause) and time.monotonic() >= query_at:
                had_team = ranks.note_members(member_pids())
                query_at = time.monotonic() + MEMBER_QUERY_INTERVAL_S
        ranks.drain(1.0)
        if not self._cause:
            self._check_local_failure(ranks)

    def _publish_signal(self, signum: int) -> None:
        """Tell all launchers to give their ranks time to exit, or after a second Ctrl-C, to kill them."""
        key = KILL_KEY if self._was_signaled and signum == signal.SIGINT else STOP_KEY
        self._was_signaled = True
        with suppress(FrogError):  # the signal may have ended the peer too
            self._key_value_async(KeyValueOp.SET, key, b"1")

    def _on_interrupt(self, signum: int) -> None:
        self._publish_signal(signum)
        self._exit_code = EXIT_INTERRUPTED
        self._fail(f"the launcher on {self._machine_name} received {signal.Signals(signum).name}")

    def _check_local_failure(self, ranks: RankProcesses) -> bool:
        """Return whether a local rank has failed. If so, report the failure to the other launchers."""
        failed = [rank_process for rank_process in ranks.all if rank_process.exit_code()]
        if not failed:
            return False
        blamed = min(failed, key=lambda rank_process: rank_process.exited_at)
        departure = self._groups.first_departure()
        context = ""
        if departure is not None and departure.rank != blamed.rank:
            departed = self._await_failure_of(departure.rank, ranks)
            if departed is None:
                context = f", because {departure.text}"
            blamed = departed or blamed
        self._blamed = blamed
        self._exit_code = signals.exit_status(blamed.process.returncode)
        self._fail(f"rank {blamed.rank} on {self._machine_name} {blamed.describe_as_predicate()}{context}")
        return True

    def _await_failure_of(self, rank: int, ranks: RankProcesses) -> RankProcess | None:
        """Wait until ``rank`` exits, or its launcher reports it. Return it if it is local and has failed."""
        local = next((process for process in ranks.all if process.rank == rank), None)
        deadline = time.monotonic() + DEPARTED_EXIT_TIMEOUT_S
        while time.monotonic() < deadline and not self._signals and self._poll_failure() is None:
            if local is not None and local.exit_code() is not None:
                break
            ranks.output.forward(POLL_INTERVAL_S)
        return local if local is not None and local.exit_code() else None

    def _fail(self, cause: str) -> None:
        """Publish a local failure. If another machine published one first, adopt that as the cause."""
        self._record_failure(self._cause or cause, self._exit_code)
        with suppress(FrogError):  # the other launchers then learn of the failure when this one leaves
            first = self._key_value_call(
                KeyValueOp.COMPARE_SET, FAILURE_KEY, cause.encode()[:4096], wait_s=2.0
            )
            self._cause = first.decode("utf-8", "replace")
        print_status(f"Stopping the job: {self._cause}")

    def _record_failure(self, cause: str, code: int) -> None:
        """Record that the job has failed, and set the deadline for the other machines' outcomes."""
        self._cause = cause
        self._exit_code = code
        self._outcome_deadline = min(self._outcome_deadline, time.monotonic() + OUTCOME_WAIT_TIMEOUT_S)

    def _check_remote_failure(self) -> bool:
        """Return whether another launcher has published a failure or left uncleanly. If so, record it."""
        cause = (self._poll_failure() or b"").decode("utf-8", "replace")
        unclean_exit = next((notice for notice in list(self._departed.values()) if not notice.clean), None)
        if not cause and unclean_exit is not None:
            cause = f"{self._formed.participants[unclean_exit.node_rank].name} is gone: {unclean_exit.text}"
        if cause:
            self._record_failure(cause, 1)
            print_status(f"Stopping the job: {cause}")
        return bool(cause)

    # ------------------------------------------------------------------- final report
    def _report(self, ranks: RankProcesses, started_at: float) -> None:
        """Exchange outcomes with the other launchers, and print them together with any stragglers."""
        elapsed_s = time.monotonic() - started_at
        shares = self._wait_shares(started_at)
        rows = [(process.rank, process.describe(), shares.get(process.rank, 0.0)) for process in ranks.all]
        with suppress(FrogError):
            key = self._outcome_key(self._formed.node_rank)
            value = json.dumps(rows).encode()[:VALUE_BYTES]
            self._key_value_call(KeyValueOp.SET, key, value, OUTCOME_WRITE_TIMEOUT_S)
        machines = self._formed.participants
        all_outcomes = [
            rows if node_rank == self._formed.node_rank else self._fetch_outcomes(node_rank)
            for node_rank in range(len(machines))
        ]
        if not self._cause:
            self._check_remote_failure()
        status = f"failed ({self._cause})" if self._cause else "finished"
        lines = [f"Job {self.spec.job!r} {status} after {elapsed_s:.0f} s."]
        wait_shares = []
        for machine, outcomes in zip(machines, all_outcomes, strict=True):
            for rank, text, share in outcomes:
                if self._cause:
                    lines.append(f"  rank {rank} on {machine.name}: {text}")
                wait_shares.append(Straggler(rank, machine.name, share))
        if not self.spec.for_worker:
            print_status("\n".join(lines))
        if summary := describe_stragglers(wait_shares):
            print_status(summary)

    def _wait_shares(self, since: float) -> dict[int, float]:
        """Ask the local peer for the fraction of the time that the others waited for each local rank."""
        ranks = range(self._first_rank, self._first_rank + self.spec.nproc)
        try:
            snapshot = peer_snapshot()
            return local_wait_shares(snapshot, self.spec.job, ranks, self._world_size, since)
        except FrogError:
            return {}

    def _fetch_outcomes(self, node_rank: int) -> list[RankOutcome]:
        """Return the outcomes of another launcher's ranks.

        This waits as long as that launcher is running, but only ``OUTCOME_WAIT_TIMEOUT_S`` after a failure.
        If the outcomes cannot be fetched, the job counts as failed, and the reason is returned as the outcome
        of each of those ranks.
        """
        machine = self._formed.participants[node_rank]
        report_at = time.monotonic() + OUTCOME_WRITE_TIMEOUT_S
        missing_reason = ""
        while not missing_reason:
            self._process_signals()
            try:
                value = self._key_value_call(KeyValueOp.GET, self._outcome_key(node_rank), wait_s=1.0)
                return [(int(rank), str(text), float(share)) for rank, text, share in json.loads(value)]
            except (FrogError, ValueError, TypeError) as error:
                if node_rank in self._departed:
                    missing_reason = self._departed[node_rank].text
                elif not isinstance(error, DeadlineExceeded):  # after a timeout, try again
                    missing_reason = str(error)
            now = time.monotonic()
            if now >= self._outcome_deadline + (STOP_GRACE_S if self._poll_stop() else 0.0):
                missing_reason = "its launcher did not report an outcome in time"
            elif now >= report_at:
                report_at = now + PROGRESS_INTERVAL_S
                print_status(f"The ranks on this machine have exited. Waiting for {machine.name} to finish.")
        if not self._cause:
            self._record_failure(f"{machine.name}: {missing_reason}", 1)
            print_status(f"The job has failed: {self._cause}")
        first = sum(other.num_ranks for other in self._formed.participants[:node_rank])
        return [(rank, missing_reason, 0.0) for rank in range(first, first + machine.num_ranks)]

    def _process_signals(self) -> None:
        """Handle signals while waiting for other machines.

        A terminating signal fails the job. If the job has already failed, the signal ends the wait instead.
        """
        while self._signals:
            signum = self._signals.popleft()
            if signum in TERMINATING_SIGNALS and self._cause:
                self._publish_signal(signum)
                self._outcome_deadline = -math.inf
            elif signum in TERMINATING_SIGNALS:
                self._on_interrupt(signum)

    def _outcome_key(self, node_rank: int) -> str:
        """Return the store key for a launcher's outcomes, chosen so that its own machine owns the key."""
        peers = list(dict.fromkeys(PeerId(machine.peer) for machine in self._formed.participants))
        names = (f"end/{node_rank}/{number}" for number in itertools.count())
        return next(key for key in names if owner_of(key, peers) == self._formed.participants[node_rank].peer)

    def _key_value_async(self, op: KeyValueOp, key: str, value: bytes = b"") -> Callable[[], bytes | None]:
        call = KeyValueCall(op=op, key=key, value=value, wait_s=1e9)
        return self.client.jobs.store_async(self._formed.round, call)

    def _key_value_call(self, op: KeyValueOp, key: str, value: bytes = b"", wait_s: float = 60.0) -> bytes:
        call = KeyValueCall(op=op, key=key, value=value, wait_s=wait_s)
        return self.client.jobs.store(self._formed.round, call).value
