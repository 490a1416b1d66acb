"""Fixtures and helpers for ``frogzmq add`` and ``frogzmq upgrade`` in an ``SshLab``."""

import json
import re
from contextlib import suppress

import psutil
from support.installation.ssh_lab import PYTHON_VERSION
from support.running.waiting import wait_until

COMMAND_TIMEOUT_S = 300
# Runs until the file `go` is in its worker's home.
PLAIN_SCRIPT = """\
import pathlib, sys, time
with (pathlib.Path.home() / "started").open("a") as file:
    print(*sys.argv[1:], file=file)
while sys.argv[1] != "quick" and not (pathlib.Path.home() / "go").exists():
    time.sleep(0.05)
try:
    from frogzmq.fabric.wire.messages import PROTOCOL
except ImportError:  # the oldest release under test
    from frogzmq.wire.messages import PROTOCOL
pathlib.Path(sys.argv[2]).mkdir(parents=True, exist_ok=True)
pathlib.Path(sys.argv[2], "protocol").write_text(str(PROTOCOL))
"""
# Appended to the worker's main module, it damages the records and then fails, as a bad migration would.
MIGRATE_AND_FAIL = """
def _run(self):
    for path in [*self._state.glob("worker/jobs/*/job.json"), *self._state.glob("worker/queue/*.json")]:
        path.write_text('{"format": 99}')
    (self._state / "worker/queue/migrated.json").write_text("{}")
    raise RuntimeError("a bug in the new build")
WorkerProcess.run = _run
"""


def frogzmq(machine, *arguments, **options):
    """Run the command of the environment ``~/env`` in ``~/project``, and return its output."""
    machine.write("project/plain.py", PLAIN_SCRIPT)
    options.setdefault("timeout", COMMAND_TIMEOUT_S)
    return machine.run(machine.home / "env/bin/frogzmq", *arguments, cwd="project", **options)


def start_frogzmq(machine, *arguments, **options):
    return machine.start(machine.home / "env/bin/frogzmq", *arguments, **options)


def read_until(command, *texts):
    """Read a command's output until it has printed all the texts."""
    output = ""
    while not all(text in output for text in texts):
        line = command.stdout.readline()
        assert line, output
        output += line


def finish(command, code=0):
    output = command.communicate(timeout=COMMAND_TIMEOUT_S)[0]
    assert command.returncode == code, output
    return output


def pip_install(machine, wheel):
    copy = machine.write(f"downloads/{wheel.name}", "")
    copy.write_bytes(wheel.read_bytes())
    machine.run("env/bin/python", "-m", "pip", "install", "--force-reinstall", "--no-deps", copy)


def package_of(machine):
    return machine.home / f"env/lib/python{PYTHON_VERSION}/site-packages/frogzmq"


def state_of(machine):
    (keys,) = machine.home.glob(".local/state/frogzmq/*/keys")
    return keys.parent


def contents(root, pattern="**/*"):
    return {str(path.relative_to(root)): path.read_bytes() for path in root.glob(pattern) if path.is_file()}


def build_of(machine):
    return contents(package_of(machine), "**/*.py")


def find_process(machine, pattern):
    for process in machine.processes():
        with suppress(psutil.NoSuchProcess):
            if re.search(pattern, " ".join(process.cmdline())):
                return process
    return None


def worker_of(machine):
    return find_process(machine, r"frogzmq (worker( --|$)|service run --worker)")


def wait_for_worker(machine):
    wait_until(lambda: "process is running" in frogzmq(machine, "worker", "status", code=None), "the worker")


def wait_for_jobs(laptop, count):
    """Wait until ``count`` jobs, apart from test jobs, have finished. None may fail."""

    def have_finished():
        output = frogzmq(laptop, "jobs", "--json")
        jobs = json.JSONDecoder().raw_decode(output[output.index("{") :])[0]["jobs"]
        states = [job["state"] for job in jobs if job["script"] != "test_job.py"]
        assert not {"failed", "stopped"} & set(states), output
        return states == ["finished"] * count

    wait_until(have_finished, lambda: frogzmq(laptop, "jobs"), COMMAND_TIMEOUT_S)
