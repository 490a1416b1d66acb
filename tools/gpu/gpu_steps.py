"""The part ``steps``: times the training steps of real models, alone and on two emulated machines."""

import math
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean

import torch.distributed as dist
from comparison_lab import WARM_UP_STEPS, Output
from comparison_report import table
from gpu_machine import ROOT, Machine
from gpu_plans import Job, Link, Measurement
from gpu_report import Outcome, Status
from gpu_running import Failed, Part, Program, Skipped, require

from frogzmq.workbench.lab.emulator import LabError
from frogzmq.workbench.lab.sandbox import sandboxed

MODELS = {"ResNet-50": 64, "GPT-2": 16, "LoRA 1B": 4}  # with their smallest batch sizes on a GPU
CPU_BATCH = 4
LINKS = (Link("alone", 1, 0, 20), Link("10 Gbit/s", 2, 10e9, 10), Link("1 Gbit/s", 2, 1e9, 4))
LONE_SYSTEMS = {"stock": "stock", "team": "team"}
SHARED_SYSTEMS = {"NCCL": "nccl", "Gloo": "gloo", "DDP on frogzmq": "frogzmq", "team": "team"}
SILENCE_LIMIT_S = 60.0  # without a step, after which a measurement hangs
CHANGE_TOLERANCE = 0.05  # Rounding and the batch statistics of ResNet depend on how a batch is split.
GIB_PER_BATCH = 16  # A larger GPU gets a multiple of the batch.
MAX_BATCH_SCALE = 4
PROBE_TIMEOUT_S = 20.0
LINK_PROBE = (
    "ip netns add probe && ip link add one type veth peer name two && "
    "tc qdisc add dev one root tbf rate 1gbit burst 1mb latency 1ms"
)


def systems_of(link: Link) -> dict[str, str]:
    return LONE_SYSTEMS if link.machines == 1 else SHARED_SYSTEMS


CASES = {
    f"{model}, {link.name}, {label}": (link, model, system)
    for link in LINKS
    for model in MODELS
    for label, system in systems_of(link).items()
}


def batch_sizes(machine: Machine) -> dict[str, int]:
    if not machine.gpu:
        return dict.fromkeys(MODELS, CPU_BATCH)
    scale = max(1, min(MAX_BATCH_SCALE, int(machine.gpu_gib / GIB_PER_BATCH)))
    return {model: size * scale for model, size in MODELS.items()}


def link_obstacle() -> str:
    """Return why two machines cannot be emulated here, or "" if they can."""
    if shutil.which("unshare") is None:
        return "It needs Linux with `unshare`."
    command = sandboxed(["sh", "-c", LINK_PROBE])
    try:
        probe = subprocess.run(command, capture_output=True, text=True, timeout=PROBE_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        return f"Creating an emulated link took more than {PROBE_TIMEOUT_S:g} s."
    if probe.returncode == 0:
        return ""
    error = " ".join(probe.stderr.split())
    return f"It needs `ip` and `tc` from iproute2, and root or user namespaces ({error})."


def check_requirements(machine: Machine, link: Link, measurement: Measurement, obstacle: str) -> None:
    require("transformers", *["peft"] if measurement.model == "LoRA 1B" else [])
    if measurement.system == "nccl" and not (machine.gpu and dist.is_nccl_available()):
        raise Skipped("It needs a GPU, and a PyTorch with NCCL.")
    if link.machines > 1 and obstacle:
        raise Skipped(obstacle)


def steps_of(program: Program) -> Output:
    output = Output()
    for line in program.output.split("\n")[:-1]:  # The last line may be incomplete.
        output.add(line)
    return output


class Timing:
    """Makes measurements. After a failure, new processes make the remaining ones."""

    def __init__(self, part: Part) -> None:
        self.step_ms: dict[str, float] = {}
        self._part = part
        self._changes: dict[tuple[Link, str], float] = {}  # of each model's weights, with the first system

    def measure(self, job: Job) -> Measurement | None:
        """Run a job, and remove each measurement that ends from it. Returns the one that failed, if any."""
        with self._part.workspace(f"steps {job.link.name}") as workspace:
            script = "gpu_training.py" if job.link.machines == 1 else "gpu_two_machines.py"
            command = [sys.executable, str(Path(__file__).with_name(script)), job.model_dump_json()]
            if job.link.machines > 1:
                command = sandboxed(command)
            program = workspace.start(*command, **training_variables())
            try:
                while job.measurements:
                    self._follow(program, job)
            except (Failed, LabError) as error:
                failed = job.measurements.pop(0)
                summary = str(error).partition("\n")[0]
                self._part.report.add(failed.name, Outcome(Status.FAILED, summary, workspace.last_output()))
                return failed
        return None

    def _follow(self, program: Program, job: Job) -> None:
        """Wait for the job's first measurement, and report it."""
        name = job.measurements[0].name
        is_last = len(job.measurements) == 1  # Its processes must also exit without an error.
        progress = (0, time.monotonic())
        while True:
            has_exited = program.has_exited
            output = steps_of(program)
            finished = [step for step in output.steps if step.system == name and step.loss is not None]
            if len(finished) == job.link.machines and (not is_last or program.process.returncode == 0):
                break
            if has_exited:
                raise Failed(f"The program exited with code {program.process.returncode}.")
            if len(output.steps) > progress[0]:
                progress = (len(output.steps), time.monotonic())
            if (silence_s := time.monotonic() - progress[1]) > SILENCE_LIMIT_S * self._part.slowness:
                raise Failed(f"It made no step for {silence_s:.0f} s.")
            if time.monotonic() > self._part.deadline:
                raise Failed("The part's time ran out. Select fewer cases with -k.")
            time.sleep(0.2)
        times, change = output.timed_steps(name, job.link.machines)
        expected = self._changes.setdefault((job.link, job.measurements[0].model), change)
        if not (change > 0 and math.isclose(change, expected, rel_tol=CHANGE_TOLERANCE)):
            raise Failed(f"The weights changed by {change:.4g}, and with the first system by {expected:.4g}.")
        self.step_ms[name] = mean(times) * 1000
        summary = f"{self.step_ms[name]:,.1f} ms per step. The weights changed by {change:.4g}."
        self._part.report.add(name, Outcome(Status.PASSED, summary))
        job.measurements.pop(0)


def training_variables() -> dict[str, str]:
    paths = [str(ROOT / "tools/comparison"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(paths), "MACHINE": "0", "GLOO_SOCKET_IFNAME": "lo"}


def overview(step_ms: dict[str, float], machine: Machine) -> str:
    rows = []
    for link in LINKS:
        for label in systems_of(link):
            times = [step_ms.get(f"{model}, {link.name}, {label}") for model in MODELS]
            if any(times):
                rows.append([f"{link.name}, {label}", *(f"{ms:,.1f}" if ms else "" for ms in times)])
    batches = ", ".join(str(size) for size in batch_sizes(machine).values())
    return (
        f"{table(['Milliseconds per step', *MODELS], rows)}\n\n"
        f"These are means after {WARM_UP_STEPS} steps of warm-up, with autocast and batches of {batches}. "
        "Two machines share the device and the batch, so a perfect step takes as long as the stock one. "
        "NCCL waits in kernels, which slows the other machine on a shared GPU."
    )


def run(part: Part, cases: Sequence[str]) -> None:
    machine = part.machine
    obstacle = link_obstacle()
    jobs = {
        link: Job(link=link, measurements=[], device=machine.device, batch_sizes=batch_sizes(machine))
        for link in LINKS
    }
    for name in cases:
        link, model, system = CASES[name]
        measurement = Measurement(name=name, model=model, system=system)
        try:
            check_requirements(machine, link, measurement, obstacle)
            jobs[link].measurements.append(measurement)
        except Skipped as error:
            part.report.add(name, Outcome(Status.SKIPPED, str(error)))

    timing = Timing(part)
    queue = [job for job in jobs.values() if job.measurements]
    while queue and time.monotonic() < part.deadline:
        if failed := timing.measure(queue[0]):
            queue = postpone(failed.system, queue)
        queue = [job for job in queue if job.measurements]
    if timing.step_ms:
        part.report.add_note(overview(timing.step_ms, machine))


def postpone(system: str, queue: Sequence[Job]) -> list[Job]:
    """Move a system's measurements to the end, so that one which always hangs cannot use up the time."""

    def select(job: Job, is_postponed: bool) -> Job:
        selected = [other for other in job.measurements if (other.system == system) == is_postponed]
        return job.model_copy(update={"measurements": selected})

    return [select(job, is_postponed) for is_postponed in (False, True) for job in queue]
