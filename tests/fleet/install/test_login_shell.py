"""The variables and the Python of an interactive login, and the remembered options of ssh."""

import os
import subprocess

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.ssh.destination import Destination
from frogzmq.fabric.ssh.logins import Login, find_login
from frogzmq.fleet.install import login_shell
from frogzmq.fleet.install.login_shell import FOLLOWED, follow_login

GPUS = "CUDA_VISIBLE_DEVICES"


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.parametrize(
    ("startup", "expected"),
    [
        ("echo Welcome; read answer", "1 ~/new/python3"),
        ("PATH=~/old:$PATH", "1 python3"),
        ("exec sh", "python3"),
        ("sleep 600", "python3"),
    ],
)
def test_startup_files_are_read_without_taking_the_input(tmp_path, startup, expected):
    for name, program in (("new", "/bin/true"), ("old", "/bin/false")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "python3").symlink_to(program)
    (tmp_path / ".profile").write_text(
        f"case $- in *i*) export {GPUS}=1 PATH=~/new:$PATH;; esac\n{startup}\n"
    )
    script = login_shell.SCRIPT
    if "sleep" in startup:
        script = script.replace(f"ticks={10 * login_shell.STARTUP_TIMEOUT_S}", "ticks=5")
    env = {"HOME": str(tmp_path), "SHELL": "/bin/bash", "PATH": os.defpath, "python": "python3"}
    command = ["sh", "-c", f"{script} echo $(login_value {GPUS}) $python $(cat)"]
    output = subprocess.check_output(command, input="input", env=env, text=True, start_new_session=True)
    assert output.replace(str(tmp_path), "~") == f"{expected} input\n"


@pytest.mark.parametrize(
    ("worker", "login", "expected"),
    [
        ({}, {GPUS: "1", FOLLOWED: GPUS}, "1"),
        ({GPUS: "0"}, {GPUS: "1", FOLLOWED: GPUS}, "0"),
        ({GPUS: "0", FOLLOWED: GPUS}, {GPUS: "", FOLLOWED: GPUS}, ""),
        ({GPUS: "0", FOLLOWED: GPUS}, {FOLLOWED: ""}, None),
        ({GPUS: "0", FOLLOWED: GPUS}, {}, "0"),
    ],
)
def test_a_worker_follows_the_login_unless_its_owner_has_chosen(worker, login, expected):
    updated = follow_login(worker, login)
    assert updated.get(GPUS) == expected
    assert follow_login(updated, login) == updated


def test_rented_machines_that_differ_only_in_the_port_are_both_remembered(tmp_path):
    for port in (2201, 2202):
        key = load_or_create(tmp_path / str(port)).public
        Login(key=key, target="root@gpu", port=port, identity_file=f"/{port}", python="python").save(tmp_path)
    assert str(find_login(tmp_path, Destination(target="root@gpu", port=2201))) == "-p 2201 -i /2201 root@gpu"
    assert find_login(tmp_path, Destination(target="root@gpu", port=2203)) is None
    with pytest.raises(ConfigError, match="several machines"):
        find_login(tmp_path, Destination(target="root@gpu"))
