"""Credentials and the values of ``--env`` go only where the user has said, in virtual time."""

import os
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.storage.stores import write_tree
from support.workers.command_world import CommandWorld

from frogzmq.errors import ConfigError
from frogzmq.fabric.store.checkout import list_files
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fleet.remote.launcher import cluster
from frogzmq.fleet.remote.launcher.contents import CommandLine
from frogzmq.fleet.remote.launcher.session import watch
from frogzmq.fleet.remote.launcher.start import options, queueing
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions

CERTIFICATE = b"-----BEGIN CERTIFICATE-----\n"
SECRETS = {
    **dict.fromkeys([".env", "a/.Env.local", "prod.env", ".netrc", "id_ed25519", "my dir/kaggle.json"], b"x"),
    **dict.fromkeys([".ssh/work", ".aws/sso/a.json", ".docker/config.json", "huggingface/token"], b"x"),
    **dict.fromkeys(["server.pem", "a.KEY", "deploy_key"], CERTIFICATE + b"-----BEGIN EC PRIVATE KEY-----"),
    **dict.fromkeys(["deploy", "id_rsa.bak", "lab-0123456789ab.json"], b"-----BEGIN PRIVATE KEY-----"),
    "wandb.key": b"0123456789abcdef" * 2 + b"\n",
}
HARMLESS = {
    **dict.fromkeys([".env.example", ".ssh/work.pub", "token", "credentials.py", "config.json"], b"x"),
    **dict.fromkeys(["answers.key", "scan.pem", "id_17", "kaggle.json/rows.csv"], b"1 2 3"),
    "authority.pem": CERTIFICATE,
    "sample17.key": b"0123456789abcdef" * 2,
}


def write_with_links(directory):
    write_tree(directory, SECRETS | HARMLESS)
    (directory / "notes.txt").symlink_to(".netrc")
    (directory / "keyring").symlink_to(".aws")


def files_in(directory):
    paths = (Path(top, name) for top, _, names in os.walk(directory, followlinks=True) for name in names)
    return {path.relative_to(directory).as_posix() for path in paths}


class World(CommandWorld):
    """Jobs finish at once. ``found`` has the files that the latest one had."""

    def _train(self, starts):
        for start in starts:
            processes = start.machine.live[start.spec.id]
            self.found = files_in(processes.root)
            processes.exit(0)

    def launch(self, on="all", command=(), **fields):
        result = self.run(CommandLine("train.py", **dict(command)), LaunchOptions(on, nproc=1, **fields))
        assert result.exit_code == 0, result.lines
        return "\n".join(result.lines)


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", os.fspath(tmp_path / "cache"))
    with World(tmp_path, workers=3) as world:
        write_tree(world.root, {"train.py": b"", "rates.txt": b"x\n"})
        yield world


@pytest.mark.parametrize("command", [{}, {"shares": ["data"]}, {"output": "data"}], ids=str)
def test_a_launch_lists_credentials_and_leaves_them_at_home(world, command):
    write_with_links(world.root / "data")
    before = files_in(world.root)
    messages = world.launch(command=command, nnodes="1")
    assert world.found == {"train.py", "rates.txt", *(f"data/{path}" for path in HARMLESS)}
    [listed] = [line for line in messages.splitlines() if "look like credentials" in line]
    assert all(f"data/{path}" in listed for path in SECRETS)
    assert files_in(world.root) == before


@pytest.mark.parametrize("shares", [[], ["data"]], ids=str)
def test_a_named_credential_is_shipped(world, shares):
    write_tree(world.root / "data", SECRETS)
    named = ["data/.env", "data/.ssh/work", "data/my dir/kaggle.json"]
    world.launch(command={"shares": [*shares, *named]}, nnodes="1")
    assert world.found == {"train.py", "rates.txt", *named}


def test_the_store_adds_a_credential_only_if_it_is_named(tmp_path):
    root = tmp_path / "my data"
    write_with_links(root)
    write_tree(tmp_path, {".ssh/other": b"x"})
    (root / "outside").symlink_to(tmp_path / ".ssh")
    warnings = []
    with Store(tmp_path / "store") as store:
        digest = add_path(store, root, warn=warnings.append).digest
        assert {entry.path for entry in list_files(store, digest)} == HARMLESS.keys()
        [warning] = warnings
        assert all(os.fspath(root / path) in warning for path in [*SECRETS, "notes.txt", "outside/other"])
        named = shlex.split(warning.partition("name it: ")[2])[-1]
        assert add_path(store, named, warn=pytest.fail).size == 1


@pytest.fixture
def readers(world, monkeypatch):
    """Return the names of the workers for which any job has been sealed."""
    names, seal = set(), watch.seal_instruction

    def record(keys, recipients, spec):
        sealed = seal(keys, recipients, spec)
        names.update(worker.name for worker in world.workers if worker.id in sealed.grants)
        return sealed

    for module in (watch, queueing):
        monkeypatch.setattr(module, "seal_instruction", record)
    monkeypatch.setattr(
        options, "find_machines", lambda found, name: [item for item in found.machines if item.name == name]
    )
    return names


def survey(world):
    connection = world._connect()
    cluster.Survey(connection, connection.machines).of_connected()


KINDS = [{"nnodes": "1:3"}, {"queue": True}, {"queue": True, "retries": 1}, {"sweep": "rates.txt"}]
TOKEN = {"env": ["TOKEN=secret"]}


@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_variables_go_only_to_machines_that_last_allowed_the_launcher(world, readers, monkeypatch, kind):
    _, b, c = world.workers
    survey(world)
    with monkeypatch.context() as patch:
        patch.setattr(c, "handle", Mock(side_effect=ConfigError("It is not allowed.")))
        survey(world)
    world.switch_off(b)
    world.switch_off(c)
    messages = world.launch(command=TOKEN, **kind)
    assert readers == {"a", "b"}
    assert "c does not take part: It is offline or does not answer. It is not known to run" in messages
    assert c.id not in world.starts[-1].spec.workers


@pytest.mark.parametrize("kind", KINDS[:2], ids=str)
@pytest.mark.parametrize(
    ("on", "command", "expected"), [("all", TOKEN, "ab"), ("all,c", TOKEN, "abc"), ("all", {}, "abc")]
)
def test_an_unknown_machine_is_left_out_only_of_variables_that_do_not_name_it(
    world, readers, kind, on, command, expected
):
    _, b, c = world.workers
    b.set_paused(True)
    world.switch_off(c)
    messages = world.launch(on, command, **kind)
    assert readers == set(expected)
    assert ("pass --on all,c." in messages) == ("c" not in expected)
