"""A seeded sequence of a user's actions and of accidents, in which exit code 0 must mean the right model."""

from __future__ import annotations

import json
import re
import shutil
from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

from support.storage.faulty_disk import FaultyDisk
from support.workers.command_world import CommandWorld
from support.workers.relaunched_members import MODEL, SAVE_INTERVAL, STEPS, FrontEnd, Member, Step
from support.workers.sweep_simulation import TIMEOUTS

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.job_metrics import FILE_NAME
from frogzmq.fabric.wire.launch import JobMetrics
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.commands import EXIT_INTERRUPTED
from frogzmq.fleet.remote.launcher.contents import CommandLine
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.worker import job as worker_job
from frogzmq.integrations.programs.hooks import Hooks
from frogzmq.team.protocol.setups import SetupRegistry

LAST_LINES = 2
REFUSAL = "data.txt has changed since step"
LEADER_WARNING = "Files that only the leader writes"
LOSS_MESSAGES = (
    "is set aside in",
    "Restored the run",
    "lacks the results of the previous job",
    "Using the checkpoint",
    "starts without the",
    "The results may be incomplete",
    "had the files of another attempt",
)


class Bug(Enum):
    """What goes wrong in the script of one launch."""

    NONE = auto()
    FIRST_STEP = auto()  # every member raises there
    LEADER_SAVE = auto()  # the leader leaves a damaged model, and raises
    AFTER_TRAINING = auto()  # every member raises before it saves the model


@dataclass
class Launched:
    number: int
    label: tuple[int, int]  # the data and the rate
    choice: RunChoice
    bug: Bug
    oldest_job: int  # whose steps its model may have
    name: str = ""
    log: list[str] = field(default_factory=list)  # all that its processes and its commands have printed
    saved: dict = field(default_factory=dict)  # the latest checkpoint's step, by attempt and machine
    lost: Launched | None = None  # the job whose latest checkpoint it has not started from
    quitters: set = field(default_factory=set)  # the machines whose members have left their loop with code 0
    trainers: dict = field(default_factory=dict)  # each machine's latest step, by attempt

    def was_left_by_last_members(self):
        """Return whether all members of an attempt's last step have left their loop, as with a ``break``."""
        return any(
            {machine for machine in steps if steps[machine] == max(steps.values())} <= self.quitters
            for steps in self.trainers.values()
        )


@dataclass
class Process:
    member: Member
    job: Launched
    busy_until: float  # it is importing, or saving the model
    is_leader: bool | None = None  # once its loop has ended
    is_stopping: bool = False


class RelaunchSimulation(CommandWorld):
    def __init__(self, directory, seed):
        super().__init__(directory, workers=(2, 2, 3)[seed // 3 % 3], seed=seed)
        self.front_end = list(FrontEnd)[seed % 3]
        self.trace = []
        self.jobs: list[Launched] = []
        self._data = self._rate = 0
        self._deleted_before = 0  # the first launch after the output directory was deleted
        self._processes = {}  # by machine
        self._suspended = set()
        self._abandoned = set()  # the jobs whose output directory was deleted before their results came

    def replacements(self):
        return [*super().replacements(), *TIMEOUTS, (worker_job, "stop_team", self._stop_team)]

    def note(self, text):
        self.trace.append(f"{self.clock.now:7.2f} {text}")

    def __enter__(self):
        super().__enter__()
        (self.root / "train.py").write_text("import frogzmq\nfrogzmq.Team\nopen('data.txt')\n")
        (self.root / "data.txt").write_text("0")
        return self

    def play(self):
        with self:
            try:
                actions = [self._edit, self.delete_output, self._fetch, self.stop_latest_job]
                self._launch()
                for _ in range(self.random.randint(2, 4)):
                    for action in self.random.choices(actions, [6, 1, 2, 2], k=self.random.randint(0, 2)):
                        action()
                    self._launch()
                self._fetch()
            except BaseException:
                print(self.front_end, *self.trace, sep="\n")
                raise

    # --------------------------------------------------------------------------------------- the user
    def _edit(self):
        if self.random.random() < 0.4:
            self.edit(1 - self._data, self._rate)
        else:
            self.edit(self._data, 1 - self._rate)

    def edit(self, data, rate):
        """Set the content of the data file, and the script's argument."""
        self._data, self._rate = data, rate
        (self.root / "data.txt").write_text(str(data))
        self.note(f"the data is {self._data}, and the rate {self._rate}")
        self.seen["edit"] += 1

    def delete_output(self):
        if (self.root / "out").exists():
            self.note("out is deleted")
            self.seen["delete"] += 1
            shutil.rmtree(self.root / "out")
            self._deleted_before = len(self.jobs)

    def _launch(self):
        random = self.random
        [choice] = random.choices(list(RunChoice), [6, 1, 1])
        [bug] = random.choices(list(Bug), [12, 2, 1, 1])
        options = {"detach": random.random() < 0.3}
        if random.random() < 0.35:
            nnodes, retries = random.choice([(None, 0), ("1:3", 0), (None, 2), ("2", 2)])
            options |= {"queue": True, "nnodes": nnodes, "retries": retries}
        for _ in range(random.choice([0, 0, 1, 1, 2])):
            self.later(random.uniform(1, STEPS + 8), self._have_accident)
        if random.random() < 0.3:
            self.interrupt_at = self.clock.now + random.uniform(1, STEPS + 4)
        self.launch(choice, bug, **options)
        self.wait(random.choice([0, 4, 30]))

    def launch(self, choice=RunChoice.DEFAULT, bug=Bug.NONE, **fields):
        """Run ``frogzmq run`` with these fields of ``LaunchOptions``. Check its result, and return it."""
        number = len(self.jobs)
        oldest_job = number if choice is RunChoice.NEW else self._deleted_before
        job = Launched(number, (self._data, self._rate), choice, bug, oldest_job, name=f"job{number}")
        options = LaunchOptions("all", job.name, nproc=1, choice=choice, **fields)
        if self.front_end is FrontEnd.PROGRAM:
            options = options._replace(hooks=Hooks("team"))
        self.note(f"launch {job}, with {fields}")
        self.seen[f"{'queued' if options.queue else 'direct'} launch with {choice}"] += 1
        self.jobs.append(job)
        result = self.run(CommandLine("train.py", ["--rate", str(self._rate)], output="out"), options)
        self._check(job, result, is_fetched=not options.detach)
        return result

    def _latest_job(self):
        """Return the latest launch that was not refused."""
        return next((job for job in reversed(self.jobs) if job.name in self._launched_names()), None)

    def _launched_names(self):
        return {job.info.name for job in self.laptop.jobs()}

    def _fetch(self):
        if job := self._latest_job():
            self.note(f"logs -f {job.name}")
            self.seen["fetch"] += 1
            self._deleted_before = min(self._deleted_before, job.oldest_job)  # the user wants it back
            self._check(job, self.follow(job.name), is_fetched=True)

    def stop_latest_job(self):
        if job := self._latest_job():
            self.note(f"stop {job.name}")
            self._check(job, self.stop(job.name), is_fetched=False)

    # ---------------------------------------------------------------------------------- the accidents
    def _have_accident(self):
        accidents = [self._crash, self._quit, self._pause, self._reboot, self._partition, self._suspend]
        accident, machine = self.random.choice(accidents), self.random.choice(self.workers)
        if machine in self.offline:
            return
        duration_s = self.random.choice([2, 6, 25, 70])
        self.note(f"{accident.__name__} {machine.name} for {duration_s} s")
        self.seen[accident.__name__.strip("_")] += 1
        if repair := accident(machine):
            self.later(duration_s, repair)

    def _crash(self, machine):
        if process := self._process_on(machine):
            process.member.exit(1)

    def _quit(self, machine):
        """Let a member catch an error in its loop, and exit with 0."""
        process = self._process_on(machine)
        if process and process.member.position is not None and process.is_leader is None:
            process.job.quitters.add(machine)
            process.member.exit(0)

    def _pause(self, machine):
        def set_paused(paused):
            with FaultyDisk().active():
                machine.set_paused(paused)

        set_paused(True)
        return partial(set_paused, False)

    def _reboot(self, machine):
        self.switch_off(machine)
        return partial(self.switch_on, machine)

    def _partition(self, machine):
        self.offline.add(machine)
        return partial(self.offline.discard, machine)

    def _suspend(self, machine):
        def wake_up():
            self.offline.discard(machine)
            self._suspended.discard(machine)

        self.offline.add(machine)
        self._suspended.add(machine)
        return wake_up

    # ---------------------------------------------------------------------------------- the processes
    def _process_on(self, machine):
        process = self._processes.get(machine)
        if process and process.member.processes is not machine.processes:  # it has exited, or was killed
            process.member.release()
            del self._processes[machine]
        return self._processes.get(machine)

    def _start_processes(self, directory, spec, *arguments, **options):
        processes = super()._start_processes(directory, spec, *arguments, **options)
        machine, job = self.current, self.jobs[int(spec.name.removeprefix("job"))]
        self._process_on(machine)
        member = Member(processes, directory, self.front_end, job.number, job.log)
        self._processes[machine] = Process(
            member, job, self.clock.now + self.random.choice([0, 0, 0, 2, 5, 12])
        )
        return processes

    def _stop_team(self, runtime_dir, directory, requester):
        process = self._process_on(self.current)
        if process is None or process.member.position is None or process.is_leader is not None:
            return False
        process.is_stopping = True
        return True

    def _pass_second(self):
        teams = defaultdict(list)
        with FaultyDisk().active():
            for machine in self.workers:
                process = self._process_on(machine)
                if process and machine not in self._suspended and self._is_training(machine, process):
                    teams[process.member.processes.spec.id, machine in self.offline and machine].append(
                        machine
                    )
            for machines in teams.values():
                self._train_together(machines)

    def _is_training(self, machine, process):
        """Do what a process does outside of its loop."""
        member, job = process.member, process.job
        if member.processes.is_terminated:
            if member.position is not None and member.position.step and process.is_leader is None:
                self._save(machine)
            member.exit(EXIT_INTERRUPTED)
            return False
        if self.clock.now < process.busy_until:
            return False
        if process.is_leader is not None:
            self._end_script(process)
            return False
        if member.position is None:
            try:
                member.join(self.random.getrandbits(60))
            except ConfigError as error:
                self.note(f"{job.name} is refused on {machine.name}: {error}")
                self._check_refusal(job, str(error))
                member.exit(1)
                return False
            self.note(f"{job.name} joins on {machine.name} at step {member.position.step}")
            job.trainers.setdefault(member.processes.spec.id, {})[machine] = member.position.step
            self._check_start(job, machine, member)
        return True

    def _end_script(self, process):
        member, bug = process.member, process.job.bug
        if bug is Bug.AFTER_TRAINING:
            member.exit(1)
        elif bug is Bug.LEADER_SAVE and process.is_leader:
            member.save_model(is_damaged=True)
            self.seen["failed save of the leader"] += 1
            member.exit(1)
        else:
            if self.front_end is not FrontEnd.TEAM or (process.is_leader and not process.is_stopping):
                member.save_model()
            member.exit(0)

    def _train_together(self, machines):
        machines.sort(key=lambda machine: self._processes[machine].busy_until)  # by seniority
        processes = [self._processes[machine] for machine in machines]
        members, job, setups = [process.member for process in processes], processes[0].job, SetupRegistry()
        for member in members[1:]:
            conflict = setups.conflict(members[0].experiment(setups), member.experiment(setups))
            assert conflict is None, f"The members of one launch refuse each other: {conflict}"
        is_stopping = any(process.is_stopping for process in processes)
        best = max(members, key=lambda member: member.position.step)
        if best.position.step < STEPS and not is_stopping:
            if len(members) < members[0].processes.spec.min_nodes:
                return
            for member in members:
                member.begin(best.position)
            if job.bug is Bug.FIRST_STEP:
                self.seen["crash in the first step"] += 1
                for member in members:
                    member.exit(1)
                return
            best.take_step()
        for machine, process in zip(machines, processes, strict=True):
            member = process.member
            member.adopt(best)
            job.trainers[member.processes.spec.id][machine] = member.position.step
            metrics = JobMetrics(step=member.position.step).model_dump_json()
            (member.job_dir / FILE_NAME).write_text(metrics)
            if is_stopping or member.position.step == STEPS:
                process.is_leader, process.is_stopping = machine is machines[0], is_stopping
                process.busy_until = self.clock.now + self.random.choice([0, 0, 3, 8])
                member.end_loop(machines[0], is_leader=process.is_leader, is_paused=is_stopping)
                job.saved[member.processes.spec.id, machine] = member.saved_step
            elif member.position.step % SAVE_INTERVAL == 0:
                self._save(machine)
        self.note(f"{job.name} is at step {best.position.step} on {[machine.name for machine in machines]}")

    def _save(self, machine):
        process = self._processes[machine]
        process.member.save()
        process.job.saved[process.member.processes.spec.id, machine] = process.member.saved_step

    # ------------------------------------------------------------------------------------- the checks
    def _check_refusal(self, job, text):
        assert REFUSAL in text
        assert job.choice is RunChoice.DEFAULT, "A launch with an option was refused."
        assert not job.saved, "A restart was refused."
        data, rate = job.label
        assert any(other.saved and other.label == (1 - data, rate) for other in self.jobs), (
            "Nothing has changed."
        )
        self.seen["refusal"] += 1

    def _check_start(self, job, machine, member):
        step, attempt = member.position.step, member.processes.spec.id
        if (own := job.saved.get((attempt, machine))) is not None:
            self.seen["restart from the job's own checkpoint"] += 1
            assert step == own, f"{machine.name} has lost the job's checkpoint of step {own}."
        self.seen["resumed launch"] += bool(step and not job.saved)
        earlier = next((other for other in reversed(self.jobs[: job.number]) if other.saved), None)
        if job.saved or earlier is None or earlier.number < job.oldest_job:
            return
        last_attempt = list(earlier.saved)[-1][0]
        progress = max(saved for (attempt, _), saved in earlier.saved.items() if attempt == last_attempt)
        if step < progress and len({attempt for attempt, _ in earlier.saved}) == 1:
            job.lost = earlier

    def _check(self, job, result, *, is_fetched):
        self.trace += [f"          {line}" for line in result.lines]
        self.note(f"exit code {result.exit_code}")
        job.log += result.lines
        for name in re.findall(
            r"was deleted, so this job starts without the results of job (\S+)\.", str(job.log)
        ):
            self._abandoned.add(name)
        reminders = " ".join(line for line in result.lines if "without the unfetched results" in line)
        assert not any(name in reminders for name in self._abandoned), "It keeps naming a deleted run."
        self._check_progress()
        if job.name not in self._launched_names() and any(REFUSAL in line for line in result.lines):
            self._check_refusal(job, " ".join(result.lines))
            self.seen["refusal by the launcher"] += 1
        last_lines = " ".join(result.lines[-LAST_LINES:])
        if LEADER_WARNING in last_lines:
            self.seen["warning about the leader"] += 1
        if result.exit_code or not is_fetched:
            return
        path = self.root / MODEL
        rows = json.loads(path.read_text()) if path.exists() else None
        steps = [Step(*row) for row in rows or ()]
        if job.was_left_by_last_members():
            self.seen["loop that all members have left"] += 1
        else:
            assert len(steps) == STEPS, f"Exit code 0 came without a complete model: {rows}"
            assert min(step.job for step in steps) >= job.oldest_job, f"An earlier run has come back: {steps}"
            if others := [step.job for step in steps if (step.data, step.rate) != job.label]:
                choices = {later.choice for later in self.jobs[max(others) + 1 : job.number + 1]}
                assert RunChoice.RESUME in choices, f"Exit code 0 came with another model: {steps}"
            self.seen["change that --resume has accepted" if others else "right model"] += 1

    def _check_progress(self):
        for job in self.jobs:
            if job.saved and (earlier := job.lost) is not None:
                printed = " ".join(line for other in self.jobs[earlier.number :] for line in other.log)
                is_explained = any(message in printed for message in LOSS_MESSAGES)
                assert is_explained, f"{job.name} has lost the progress of {earlier.name} without a message."
            for message in ("Restored the run", "was deleted, so", "because it has finished"):
                self.seen[message] |= any(message in line for line in job.log)
