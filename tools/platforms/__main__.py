"""``make platforms``: test the checkout on other architectures, systems, versions, schedulers and programs.

Each job runs in a sandbox that has no route out. The exit code is 1 if a job fails or cannot run.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import textwrap
import time
from contextlib import ExitStack
from pathlib import Path

from environments import (
    Arm64,
    Axolotl,
    Environment,
    Host,
    LlamaFactory,
    Newest,
    Oldest,
    OldestTransformers,
    Ray,
    Slurm,
    Swift,
    Windows,
)
from filelock import FileLock, Timeout
from hatchling.builders.wheel import WheelBuilder
from lowest import LowestTransformers, LowestVersions
from on_programs import OnProgram
from on_ray import OnRay
from on_slurm import OnSlurm
from processes import JobError, isolated, run
from requirements import ROOT
from scenario import Scenario

JOBS: dict[str, tuple[type[Environment], ...]] = {
    "arm64": (Host, Arm64),
    "windows": (Host, Windows),
    "versions": (Oldest, Newest),
    "lowest": (Oldest,),
    "transformers": (OldestTransformers,),
    "slurm": (Slurm,),
    "ray": (Ray,),
    "llamafactory": (LlamaFactory,),
    "swift": (Swift,),
    "axolotl": (Axolotl,),
}
GROUPS = {"programs": ["llamafactory", "swift", "axolotl"]}
# These jobs test one environment. The others run the scenario, with one machine for each environment.
SINGLE_CHECKS = {"lowest": LowestVersions, "transformers": LowestTransformers, "slurm": OnSlurm, "ray": OnRay}
SINGLE_CHECKS |= dict.fromkeys(GROUPS["programs"], OnProgram)
JOB_TIMEOUT_S = 3600.0
INTERRUPTED = 130  # exit code
INSTALL_HINTS = {
    "apt-get": "This job needs Debian 12.",
    "dpkg": "This job needs Debian 12.",
    "ip": "On Debian: apt install iproute2",
    "ld": "On Debian: apt install binutils",
    "micromamba": "See https://mamba.readthedocs.io for how to install it.",
    "nsenter": "On Debian: apt install util-linux",
    **dict.fromkeys(
        ("slurmctld", "slurmd", "sbatch", "munged"),
        "On Debian: apt install slurmctld slurmd slurm-client munge. Their services need not run.",
    ),
    "setpriv": "On Debian: apt install util-linux",
    "unshare": "On Debian: apt install util-linux",
    "wine": "On Debian: apt install --no-install-recommends wine wine64",
    "wineserver": "On Debian: apt install --no-install-recommends wine wine64",
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make platforms", description=__doc__.split("\n", 1)[0])
    names = ", ".join([*JOBS, *GROUPS])
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"One of {names} (default: all).")
    parser.add_argument(
        "--cache", type=Path, default=ROOT / ".platforms", help="Directory for the installations and logs."
    )
    parser.add_argument("--in-sandbox", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.jobs = [job for name in args.jobs for job in GROUPS.get(name, [name])]
    if unknown := [job for job in args.jobs if job not in JOBS]:
        parser.error(f"There is no job {unknown[0]!r}. The jobs are {names}.")
    args.cache = args.cache.resolve()
    return args


def check_prerequisites(environments: list[Environment]) -> None:
    """Raise ``JobError`` unless this computer can set up the environments and create a sandbox."""
    if os.uname().machine != "x86_64":
        raise JobError("The jobs need a Linux computer with an x86-64 processor.")
    path = os.environ.get("PATH", "") + ":/usr/sbin:/sbin"
    for program in [*(name for env in environments for name in env.programs), "setpriv", "unshare", "ip"]:
        if shutil.which(program, path=path) is None:
            raise JobError(f"The program `{program}` is missing. {INSTALL_HINTS[program]}")
    try:
        run(isolated(["true"]), 60)
    except JobError as error:
        raise JobError(
            f"Cannot create namespaces. Run as root, or enable user namespaces.\n{error}"
        ) from None


def run_checks(job: str, cache: Path) -> None:
    """Run a job's checks in this process, which is in the sandbox, and write their outcome to a file."""
    logs = cache / "logs" / job
    environments = [kind(cache) for kind in JOBS[job]]
    checks = (
        SINGLE_CHECKS[job](environments[0], logs) if job in SINGLE_CHECKS else Scenario(environments, logs)
    )
    problem = ""
    try:
        checks.run()
    except JobError as error:
        problem = f"{error}\nThe logs are in {logs}."
    (logs / "outcome.json").write_text(json.dumps([checks.findings, problem]))


def run_job(job: str, cache: Path, wheel: Path) -> tuple[list[str], str]:
    """Set up and run a job. Returns what passed, and the problem that ended it or ""."""
    environments = [kind(cache) for kind in JOBS[job]]
    logs = cache / "logs" / job
    try:
        check_prerequisites(environments)
        with ExitStack() as locks:
            for environment in environments:
                if not isinstance(environment, Host):
                    locks.enter_context(FileLock(cache / f"{environment.name}.lock", timeout=0))
                    environment.set_up()
                    environment.install(wheel)
            shutil.rmtree(logs, ignore_errors=True)
            logs.mkdir(parents=True)
            command = [sys.executable, Path(__file__).resolve().parent, job, "--cache", cache, "--in-sandbox"]
            run(isolated(command), JOB_TIMEOUT_S, quiet=False)
            findings, problem = json.loads((logs / "outcome.json").read_text())
    except Timeout:
        return [], f"Another run is using {cache}. Wait for it, or choose another PLATFORMS_CACHE."
    except (JobError, OSError) as error:
        return [], str(error)
    return findings, problem


def run_jobs(jobs: list[str], cache: Path) -> bool:
    """Run the jobs and print a summary. Returns whether all of them passed."""
    summary = []
    passed = True
    with tempfile.TemporaryDirectory() as directory:
        wheel = Path(next(WheelBuilder(os.fspath(ROOT)).build(directory=directory, versions=["standard"])))
        for job in jobs:
            print(f"Job {job}", flush=True)
            started_at = time.monotonic()
            findings, problem = run_job(job, cache, wheel)
            passed &= not problem
            summary.append(
                f"{job}: {'FAILED' if problem else 'passed'} ({time.monotonic() - started_at:.0f} s)"
            )
            summary += [textwrap.indent(text, "  ") for text in (*findings, problem) if text]
    print("\nSummary", *summary, sep="\n")
    return passed


def main() -> int:
    args = parse()
    if args.in_sandbox:
        run_checks(args.jobs[0], args.cache)
        return 0
    try:
        return 0 if run_jobs(args.jobs or list(JOBS), args.cache) else 1
    except KeyboardInterrupt:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
