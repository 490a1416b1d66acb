"""``make gpu`` on the CPU: one case of each part, and what becomes of cases that fail or hang."""

import importlib
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
from support.running.waiting import wait_until

ROOT = Path(__file__).parents[2]
TOOL = ROOT / "tools" / "gpu"
RUN_TOOL = f"import runpy, torch; runpy.run_path({str(TOOL)!r}, run_name='__main__')"

pytestmark = [pytest.mark.linux, pytest.mark.integration, pytest.mark.torch]
needs_trl = pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed")


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(sys, "path", [str(TOOL), str(ROOT / "tools" / "comparison"), *sys.path])
    return lambda name: importlib.import_module(f"gpu_{name}")


@pytest.fixture
def part(load, tmp_path):
    machine = load("machine").Machine(gpu="", gpu_gib=0, cores=2)
    return load("running").Part("test", machine, load("report").Report(tmp_path, machine, []))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "case", "summary"),
    [
        ("tests", "cuda tests", "1 passed"),
        pytest.param("finetune", "fine-tune alone", "The loss fell", marks=needs_trl),
        pytest.param(
            "steps", "LoRA 1B, 10 Gbit/s, team", "ms per step", marks=[needs_trl, pytest.mark.netns]
        ),
    ],
    ids=["tests", "finetune", "steps"],
)
def test_one_case_of_each_part_passes(tmp_path, name, case, summary):
    env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_XDIST")}
    env |= {"OMP_NUM_THREADS": "1", "PYTEST_ADDOPTS": "--cold-start -k test_fsdp2_on_one_machine"}
    command = [sys.executable, "-c", RUN_TOOL, name, "-k", case, "--out", tmp_path]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (tmp_path / "report.md").exists(), done.stderr
    report = (tmp_path / "report.md").read_text()
    (row,) = [line for line in report.splitlines() if line.startswith(f"| {case} |")]
    if "| skipped |" in row and os.geteuid():
        pytest.skip(row)
    assert done.returncode == 0, report
    assert "| passed |" in row
    assert summary in row


def test_a_failure_and_a_hang_hide_no_other_case_and_leave_no_process(load, part, tmp_path):
    detaches = "setsid sleep 3600 & echo $! > \"$0\"; echo 'still here'; wait"

    def hang(workspace):
        workspace.finish(workspace.start("sh", "-c", detaches, tmp_path / "pid"))

    def fail(workspace):
        workspace.finish(workspace.start("sh", "-c", "echo 'the cause'; exit 3"))

    def pass_last(workspace):
        wait_until(lambda: "| fails |" in part.report.path.read_text(), "the failure")
        log = tmp_path / "logs/hangs-1.log"
        wait_until(lambda: log.exists() and "still here" in log.read_text(), "the hang")
        part.deadline = 1
        return "It worked."

    def skip(workspace):
        load("running").require("torch", "not_installed")

    part.run_together({"hangs": hang, "fails": fail, "skips": skip, "passes": pass_last})

    report = part.report.path.read_text()
    assert "1 passed, 1 skipped, 2 failed." in report
    assert "| hangs | failed | The part's time ran out before the program ended. |" in report
    assert "| fails | failed | The program exited with code 3. |" in report
    assert "| skips | skipped | It needs not_installed." in report
    assert "the cause" in report
    detached = int((tmp_path / "pid").read_text())
    wait_until(lambda: not psutil.pid_exists(detached), "the detached process to end")


# Stands in for the training program. DDP on frogzmq crashes, and a team changes GPT-2's weights differently.
FAKE_TRAINING = """
import json, sys
for measurement in json.loads(sys.argv[1])["measurements"]:
    if measurement["system"] == "frogzmq":
        sys.exit("the cause")
    change = 2.0 if measurement["name"].startswith("GPT-2") and measurement["system"] == "team" else 1.0
    for number, machine in [(4, 0), (6, 0), (5, 1), (6, 1)]:
        step = [measurement["name"], machine, number, 2, number / 8, change if number == 6 else None]
        print("step", json.dumps(step))
"""


def test_the_steps_continue_after_a_crash_or_a_wrong_result(load, part, monkeypatch):
    steps = load("steps")
    monkeypatch.setattr(steps, "require", lambda *modules: None)
    monkeypatch.setattr(steps, "link_obstacle", lambda: "")
    monkeypatch.setattr(
        steps, "sandboxed", lambda command: [sys.executable, "-c", FAKE_TRAINING, command[-1]]
    )
    steps.run(part, [name for name in steps.CASES if ", 1 Gbit/s" in name])

    report = part.report.path.read_text()
    assert "5 passed, 3 skipped, 4 failed." in report
    assert report.count("DDP on frogzmq | failed | The program exited with code 1. |") == 3
    assert "team | failed | The weights changed by 2, and with the first system by 1. |" in report
    assert "| 1 Gbit/s, team | 250.0 |  | 250.0 |" in report
