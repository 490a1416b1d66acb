"""The line that says why a job has failed."""

import pytest
from support.workers.real_workers import Cluster
from support.workers.virtual_workers import World

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.local.bar_records import encode_bars
from frogzmq.fleet.local.failure_cause import MAX_CHARS, find_cause

FRAMES = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n    main()\n'
ERROR = FRAMES + "ValueError: bad\n"


def printed(text, rank=0):
    return "".join(f"[{rank}] {line}\n" for line in text.splitlines()).encode()


def blamed(rank=0, how="exited with code 1"):
    return f"frogzmq run: Stopping the job: rank {rank} on a {how}\n".encode()


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (ERROR + "Hint: try again\n", "ValueError: bad"),
        (FRAMES + "AssertionError", "AssertionError"),
        (FRAMES + "\x1b[1;35mValueError\x1b[0m: \x1b[35mbad\x1b[0m", "ValueError: bad"),
        (FRAMES + "KeyError: 1\n\nDuring handling of the above exception:\n\n" + ERROR, "ValueError: bad"),
        (FRAMES + "RuntimeError: Loading:\n" + "\tmismatch\n" * 99, "RuntimeError: Loading: mismatch"),
        (ERROR + "[rank0]:[W101 12:00:00 a.cpp:1] Warning: not destroyed\n" * 99, "ValueError: bad"),
        (ERROR + "Exception ignored in: <function>\n" + FRAMES + "OSError: closed", "ValueError: bad"),
        (ERROR + "step\n" * 99 + "No data.\na.py:1: UserWarning: leak\n  warn()", "Last output: No data."),
        (FRAMES + "E: " + "x" * 9999, "E: " + "x" * (MAX_CHARS - 6) + "..."),
        ("", ""),
    ],
    ids=lambda text: text[-20:],
)
def test_the_cause_is_found_in_the_output(output, cause):
    assert find_cause(b"\xff\n" + encode_bars(["[0] 5%"]).encode() + printed(output) + blamed()) == cause


def test_only_the_rank_that_failed_first_counts():
    log = printed(FRAMES, 1) + printed(FRAMES + "RankLost: 1") + printed("KeyError: 1", 1)
    assert find_cause(log + blamed(1)) == "KeyError: 1"
    assert find_cause(log + blamed(2)) == ""
    assert "out of memory" in find_cause(log + blamed(1, "was killed by SIGKILL"))


def test_a_crash_before_a_restart_does_not_count():
    crash = b"frogzmq run: Process 7 of team 't' was killed by SIGKILL. Restarting it (restart 1 of 1).\n"
    end = b"frogzmq run: Process 8 of team 't' exited with code 1. It is not restarted.\n"
    assert find_cause(crash + printed(ERROR) + end) == "ValueError: bad"


@pytest.mark.parametrize(("code", "cause"), [(1, "ValueError: bad"), (0, "")])
def test_the_cause_is_stored_and_stays_out_of_the_event_log(tmp_path, code, cause):
    with World(tmp_path, workers=1) as world:
        [machine] = world.workers
        spec = world.launch(machine, world.spec([machine]))
        machine.settle()
        machine.processes.print(printed(ERROR) + blamed())
        machine.processes.exit(code)
        machine.settle()
        machine.restart()
        assert machine.status(spec).error == cause
        assert "ValueError" not in str(machine.events)


DATA_LOADER = """
import torch, tqdm
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
list(tqdm.tqdm(torch.utils.data.DataLoader([1], num_workers=1, collate_fn=int)))
"""
TWO_RANKS = """
import os, time
while os.environ["LOCAL_RANK"] == "0" and not os.path.exists("failing"):
    time.sleep(0.05)
if os.environ["LOCAL_RANK"] == "1":
    os.symlink(f"/proc/{os.getpid()}", "link")
    open("failing", "w").close()
    raise KeyError("first")
while os.path.exists("link"):
    time.sleep(0.05)
raise KeyError("second")
"""
REAL_FAILURES = [
    (TWO_RANKS, {"nproc": 2, "elastic": False}, "KeyError: 'first'"),
    (TWO_RANKS, {"nproc": 2, "elastic": True, "max_restarts": 0}, "KeyError: 'first'"),
    (DATA_LOADER, {"elastic": False}, "TypeError: int() argument"),
    ("x = = 1", {"elastic": True, "max_restarts": 1}, "SyntaxError: invalid syntax"),
    ("import os; os.kill(os.getpid(), 9)", {}, "Killed by SIGKILL"),
    ("import sys, tqdm; bar = tqdm.tqdm(total=2); sys.exit('No data.')", {}, "Last output: No data."),
    ("import argparse; argparse.ArgumentParser().parse_args(['-x'])", {}, "train.py: error: unrecognized"),
    ("import rich.traceback; rich.traceback.install(); 1 / 0", {}, "ZeroDivisionError: division by zero"),
]


@pytest.mark.linux
@pytest.mark.integration
def test_the_causes_of_real_failures(tmp_path):
    with Cluster(tmp_path, "a") as cluster:
        [a] = cluster.machines
        a.start_worker()
        for script, fields, cause in REAL_FAILURES:
            job = a.launch(a.spec({"train.py": script}, [a], **fields), [a])
            assert a.wait_for(a, job, JobState.FAILED).error.startswith(cause), a.log(a, job)
