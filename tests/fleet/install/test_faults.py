"""After a fault, a machine runs the old or the new build, and repeating the upgrade finishes it."""

import pytest
from support.installation.ssh_lab import SshLab
from support.installation.upgrades import (
    COMMAND_TIMEOUT_S,
    MIGRATE_AND_FAIL,
    build_of,
    contents,
    find_process,
    finish,
    frogzmq,
    package_of,
    start_frogzmq,
    state_of,
    worker_of,
)
from support.installation.wheelhouse import NEXT_PROTOCOL
from support.running.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.timeout(900)]

# Makes a function of the new build wait before its Nth call, while the file ~/hold exists.
HOLD = """
def _holding(function, calls=[]):
    def wrapper(*args, **kwargs):
        import pathlib, time
        calls.append(1)
        while len(calls) == {call} and (pathlib.Path.home() / "hold").exists():
            (pathlib.Path.home() / "held").touch()
            time.sleep(0.05)
        return function(*args, **kwargs)
    return wrapper
{function} = _holding({function})
"""
STEPS = {
    "check": ("installation.py", "Installation._pip_install", 2),
    "drain": ("agent.py", "Agent.obstacles", 1),
    "stop": ("daemons.py", "Daemons.stop", 1),
    "backup": ("backup.py", "Backup.save", 1),
    "journal": ("installation.py", "Installation.apply", 1),
    "install": ("installation.py", "_move", 200),
    "start": ("daemons.py", "Daemons._start", 2),
}


def soak(value):
    return pytest.param(value, marks=pytest.mark.soak)


@pytest.fixture(scope="module")
def shared_lab(wheel, wheels):
    with SshLab(["ws1"], wheels=wheels) as lab:
        for name in lab.names:
            lab[name].make_environment("env", wheel)
        frogzmq(lab.laptop, "add", "me@ws1", "--python", "env/bin/python")
        frogzmq(lab["ws1"], "worker", "pause")
        frogzmq(lab.laptop, "run", "--on", "ws1", "--queue", "--detach", "plain.py", "quick", "out")
        yield lab


class Upgrade:
    """An upgrade of ws1, which has an ended and a queued job, to a build with the next protocol."""

    def __init__(self, lab):
        self.laptop, self.machine = lab.laptop, lab["ws1"]
        self.old = build_of(self.machine)
        self._originals = {}
        for name, edit in NEXT_PROTOCOL.items():
            path = package_of(self.laptop).parent / name
            path.write_text(edit(path.read_text()))

    def append(self, name, code):
        path = package_of(self.laptop) / name
        path.write_text(self._originals.setdefault(path, path.read_text()) + code)

    def revert(self):
        while self._originals:
            path, text = self._originals.popitem()
            path.write_text(text)

    def run(self, code):
        return frogzmq(self.laptop, "upgrade", "--on", "all", code=code)

    def start_until(self, step):
        (self.machine.home / "held").unlink(missing_ok=True)
        self.machine.write("hold", "")
        if step == "upload":
            hold = "while [ -e hold ]; do touch held; sleep 0.05; done"
            self.machine.write(
                self.machine.bin / "sh", f'#!/bin/sh\n(head -c 9999; {hold}) | /bin/sh "$@"\n', 0o755
            )
        else:
            name, function, call = STEPS[step]
            self.append(f"fleet/install/{name}", HOLD.format(function=function, call=call))
        command = start_frogzmq(self.laptop, "upgrade", "--on", "all")
        wait_until(lambda: (self.machine.home / "held").exists() or command.poll(), step, COMMAND_TIMEOUT_S)
        assert command.poll() is None, command.stdout.read()
        return command

    def release(self):
        (self.machine.home / "hold").unlink()
        (self.machine.bin / "sh").unlink(missing_ok=True)
        wait_until(lambda: not find_process(self.machine, r"\.pyz"), "the agent to exit", COMMAND_TIMEOUT_S)

    def assert_runs(self, build):
        assert build_of(self.machine) == build
        status = self.machine.run("env/bin/frogzmq", "worker", "status")  # it needs the worker's protocol
        assert "upgrade" not in status
        assert "from laptop: finished" in status
        assert "wait while this worker is off: 1." in status

    def repeat(self):
        self.run(0)
        self.assert_runs(build_of(self.laptop))
        assert {path.name for path in self.machine.home.glob("env/.frogzmq-upgrade/ws1/*")} == {"lock"}
        assert not list(self.machine.home.rglob(".before-upgrade*"))


@pytest.fixture
def upgrade(shared_lab):
    upgrade = Upgrade(shared_lab)
    yield upgrade
    upgrade.revert()


@pytest.mark.soak
def test_a_machine_that_was_off(upgrade):
    upgrade.machine.power_off()
    output = upgrade.run(1)
    assert "Check that the machine is on" in output
    assert "To finish: frogzmq upgrade --on ws1" in output
    assert build_of(upgrade.machine) == upgrade.old
    upgrade.machine.power_on()
    upgrade.repeat()


@pytest.mark.table("ssh")
@pytest.mark.parametrize(
    "step", [*map(soak, ["upload", "check", "drain", "stop", "backup", "start"]), "install"]
)
def test_a_cut_connection(upgrade, step):
    command = upgrade.start_until(step)
    upgrade.machine.cut_connections()
    assert "The connection was lost" in finish(command, 1)
    upgrade.release()
    upgrade.assert_runs(upgrade.old if step in ("upload", "check", "drain") else build_of(upgrade.laptop))
    upgrade.repeat()


@pytest.mark.soak
def test_a_closed_laptop_ends_the_drain(upgrade):
    upgrade.append("fleet/install/ssh.py", "SILENCE_TIMEOUT_S = 15\n")
    command = upgrade.start_until("drain")
    ssh = find_process(upgrade.laptop, "^ssh ")
    ssh.suspend()
    upgrade.release()
    upgrade.assert_runs(upgrade.old)
    ssh.resume()
    assert "your machine was silent" in finish(command, 1)
    upgrade.repeat()


@pytest.mark.soak
@pytest.mark.parametrize("step", ["install", "start"])
def test_a_power_failure(upgrade, step):
    command = upgrade.start_until(step)
    upgrade.machine.cut_connections()
    upgrade.machine.power_off()
    finish(command, 1)
    upgrade.machine.power_on()
    upgrade.release()
    upgrade.repeat()


@pytest.mark.soak
@pytest.mark.parametrize("step", ["check", "drain", "backup", "journal"])
def test_a_full_disk(upgrade, step):
    command = upgrade.start_until(step)
    upgrade.machine.fill_disk()
    try:
        upgrade.release()
        output = finish(command, 1)
        assert "No space left" in output or "is full" in output, output
        upgrade.assert_runs(upgrade.old)
    finally:
        upgrade.machine.free_disk()
    upgrade.repeat()


@pytest.mark.table("ssh")
def test_a_build_that_cannot_be_imported_or_does_not_start(upgrade):
    worker = worker_of(upgrade.machine)
    upgrade.append("fleet/remote/worker/main.py", "import no_such_module\n")
    output = upgrade.run(1)
    assert "The new build cannot be imported" in output
    assert "no_such_module" in output
    assert "Not changed, because the check failed on ws1" in output
    assert worker_of(upgrade.machine) == worker
    upgrade.assert_runs(upgrade.old)

    queue = contents(state_of(upgrade.machine) / "worker/queue")
    upgrade.append("fleet/remote/worker/main.py", MIGRATE_AND_FAIL)
    output = upgrade.run(1)
    assert "a bug in the new build" in output
    assert "were restored" in output
    upgrade.assert_runs(upgrade.old)
    assert contents(state_of(upgrade.machine) / "worker/queue") == queue != {}

    upgrade.revert()
    upgrade.repeat()
