"""Tests frogzmq on this machine's first GPU, and writes a report. Without a GPU, it uses the CPU."""

import argparse
import sys
from importlib.util import find_spec
from pathlib import Path

if missing := [name for name in ("frogzmq", "torch") if not find_spec(name)]:
    sys.exit(
        f"gpu: {sys.executable} lacks {' and '.join(missing)}. Activate the environment in which you train, "
        "or run: pip install '.[finetune,dev]'"
    )
sys.path.append(str(Path(__file__).resolve().parents[1] / "comparison"))

import gpu_finetune
import gpu_steps
import gpu_tests
from gpu_machine import ROOT, inspect_machine
from gpu_report import Report, Status
from gpu_running import Part

from frogzmq.workbench.processes import interrupt_on_signals

PARTS = {"tests": gpu_tests, "finetune": gpu_finetune, "steps": gpu_steps}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python tools/gpu", description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"any of {', '.join(PARTS)} (default: all)")
    parser.add_argument("-k", default="", metavar="TEXT", help="run only the cases whose names contain TEXT")
    parser.add_argument("--out", type=Path, default=ROOT / "build/gpu", help="the directory for the report")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(PARTS):
        parser.error(f"There is no part '{min(unknown)}'. Choose from {', '.join(PARTS)}.")
    offered = {name: list(module.CASES) for name, module in PARTS.items() if name in (args.parts or PARTS)}
    chosen = {name: [case for case in cases if args.k in case] for name, cases in offered.items()}
    if not any(chosen.values()):
        names = "".join(f"\n  {case}" for cases in offered.values() for case in cases)
        parser.error(f"No case has '{args.k}' in its name. The cases are:{names}")

    interrupt_on_signals()
    machine = inspect_machine()
    print(machine.headline(), flush=True)
    try:
        report = Report(args.out.resolve(), machine, [case for cases in chosen.values() for case in cases])
    except OSError as error:
        parser.error(f"Cannot write the report into {args.out}: {error.strerror}. Choose another --out.")
    try:
        for name, cases in chosen.items():
            if cases:
                with Part(name, machine, report) as part:
                    PARTS[name].run(part, cases)
    except KeyboardInterrupt:
        print("Interrupted.")
    print(f"\n{report.totals()} The report, which you can attach to an issue, is {report.path}.")
    return 0 if report.statuses() <= {Status.PASSED, Status.SKIPPED} else 1


if __name__ == "__main__":
    sys.exit(main())
