"""The part ``tests``: the tests that are marked ``cuda``, and ``frogzmq doctor --device``."""

import re
import sys
from collections.abc import Sequence

from gpu_machine import ROOT
from gpu_running import Failed, Part, Skipped, Workspace, require

GIB_PER_WORKER = 3  # A test has up to three processes, each with its own CUDA context.


def run_tests(workspace: Workspace) -> str:
    require("pytest", "pytest_timeout", "xdist", "hypothesis")
    machine = workspace.part.machine
    workers = max(2, machine.cores * 3 // 4)
    if machine.gpu:
        workers = min(workers, max(1, int(machine.gpu_gib / GIB_PER_WORKER)))
    files = [path for path in sorted(ROOT.glob("tests/**/test_*.py")) if b".mark.cuda" in path.read_bytes()]
    options = f"-m cuda -v --color=no --tb=short --numprocesses={workers} --dist=worksteal --durations=5"
    command = [sys.executable, "-m", "pytest", *options.split(), *files]
    pytest = workspace.start(*command, cwd=ROOT, TEST_GPU=machine.device)
    workspace.wait_until(lambda: pytest.has_exited, "pytest ended")
    totals = pytest.output.strip().rpartition("\n")[2].strip("= ")
    if pytest.process.returncode:
        raise Failed(totals)
    if " passed" not in totals:
        raise Skipped(totals)
    workspace.details = "\n".join(re.findall(r"^SKIPPED .*", pytest.output, re.MULTILINE))
    return totals


def run_doctor(workspace: Workspace) -> str:
    device = workspace.part.machine.device
    doctor = workspace.start(sys.executable, "-m", "frogzmq", "doctor", "--device", device)
    workspace.details = workspace.finish(doctor)
    return "The report has its output."


CASES = {"cuda tests": run_tests, "doctor --device": run_doctor}


def run(part: Part, cases: Sequence[str]) -> None:
    part.run_together({name: CASES[name] for name in cases})
