"""A machine has one identity and one peer, whether or not ``XDG_RUNTIME_DIR`` is set."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.installation.accounts import Account
from support.running.waiting import wait_until

from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts

pytestmark = [pytest.mark.integration, pytest.mark.linux]


def create_two_keys(user: Account, paired: list[str]) -> dict[str, tuple[Path, str]]:
    """Create the state that 0.2.0 left after use from both a login shell and cron."""
    login = state_dir(user.login_runtime, user.login)
    states = {"login": login, "cron": login.with_name(f"{login.name}-tmp")}
    for name in paired:
        with KnownHosts(states[name]).edit() as contents:
            contents.allow(load_or_create(user.root / "other").public, "other")
    return {name: (state, peer_id_of(load_or_create(state).public)) for name, state in states.items()}


def test_cron_and_a_login_shell_have_the_same_key(user: Account) -> None:
    assert user.frogzmq(user.cron, "keygen") == user.frogzmq(user.login, "keygen")


@pytest.mark.parametrize("first", ["login", "cron", "old unit"])
def test_a_job_finds_the_peer_that_another_session_started(user: Account, first: str) -> None:
    other_tmp = user.root / "tmp" / "job-17"  # as a batch system sets it
    other_tmp.mkdir()
    first_env, directory, second_env = {
        "login": (user.login, user.login_runtime, user.cron),
        "cron": (user.cron, user.cron_runtime, user.login | {"TMPDIR": str(other_tmp)}),
        "old unit": (
            user.login | {"FROGZMQ_RUNTIME_DIR": str(user.login_runtime)},
            user.login_runtime,
            user.cron,
        ),
    }[first]
    peer = user.start_peer(first_env, directory)
    peer_info = user.job(second_env)
    assert peer_info["pid"] == peer.pid
    assert peer_info["key"] == load_or_create(state_dir(directory, second_env)).public
    assert f"already running in {directory} (process {peer.pid})" in user.frogzmq(second_env, "peer", code=2)


def test_sessions_that_start_concurrently_share_one_peer(user: Account) -> None:
    script = "import sys; exec(open('report.py').read()); sys.stdout.flush(); sys.stdin.read()"
    ranks = [user.python(env, "-c", script) for env in (user.login, user.cron)]
    assert len({user.report(rank.stdout.readline())["pid"] for rank in ranks}) == 1


@pytest.mark.parametrize(
    ("paired", "expected"),
    [(["cron"], "cron"), (["login"], "login"), (["login", "cron"], "login"), ([], "login")],
)
def test_paired_key_is_preferred_if_there_are_two(user: Account, paired: list[str], expected: str) -> None:
    keys = create_two_keys(user, paired)
    assert state_dir(user.login_runtime, user.login) == keys[expected][0]
    assert f"This is peer {keys[expected][1]}." in user.frogzmq(user.cron, "keygen")


def test_a_job_uses_the_paired_key_and_neither_is_deleted(user: Account) -> None:
    keys = create_two_keys(user, ["cron"])
    assert user.job(user.login)["peer"] == keys["cron"][1]
    wait_until(lambda: not user.processes(), "the job's peer to exit")
    for state, peer in keys.values():
        assert peer_id_of(load_or_create(state).public) == peer


def test_explicit_runtime_directory_acts_as_a_separate_machine(user: Account) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    other = user.job(user.cron | {"FROGZMQ_RUNTIME_DIR": str(user.root / "second")})
    assert other["pid"] != peer.pid
    assert other["peer"] == peer_id_of(load_or_create(user.root / "second").public)
    assert other["peer"] != peer_id_of(load_or_create(state_dir(user.login_runtime, user.login)).public)
