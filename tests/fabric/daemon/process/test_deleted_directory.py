"""Jobs keep working after the runtime directory of a running peer is deleted."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen

import pytest
from support.installation.accounts import Account, accepts
from support.peers.local import Local
from support.running.leftovers import shared_memory
from support.running.waiting import wait_until

from frogzmq.fabric.daemon.monitoring.subscriber import Subscriber
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.wire import local
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply

pytestmark = [pytest.mark.integration, pytest.mark.linux]


@contextmanager
def suspended(peer: Popen[str]) -> Iterator[None]:
    """Keep the peer from restoring files while they are still being deleted."""
    peer.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        peer.send_signal(signal.SIGCONT)


def lease(directory: Path) -> list[str]:
    """Lease shared memory, as a rank with a large tensor does, and return the arena's paths."""
    with Local(directory / "peer.sock") as rank:
        rank.send(local.encode(Lease(1, 1 << 20)))
        rank.expect(LeaseReply)
        with Local(directory / "peer.sock") as other:
            return list(other.welcome.arena)


@pytest.mark.parametrize("busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("logout", [False, True], ids=["cleaned", "logout"])
def test_the_next_job_uses_the_same_peer(user: Account, busy: bool, logout: bool) -> None:
    peer = user.start_peer(user.login, user.login_runtime)
    rank = user.start_rank(user.login) if busy else None
    with suspended(peer):
        shutil.rmtree(user.root / "run" if logout else user.login_runtime)
    assert user.job(user.cron if logout else user.login)["pid"] == peer.pid
    if logout:
        assert not (user.root / "run").exists(), "only logind may create XDG_RUNTIME_DIR"
        (user.root / "run").mkdir(mode=0o700)
    if rank is not None:
        user.finish(rank)
    assert f"(pid {peer.pid})" in user.frogzmq(user.login, "peer", "--stop")


@pytest.mark.parametrize("recreated_with", [None, 0o700, 0o755])
def test_an_explicit_directory_keeps_its_key_and_known_hosts(
    user: Account, recreated_with: int | None
) -> None:
    directory = user.root / "chosen"
    env = user.cron | {"FROGZMQ_RUNTIME_DIR": str(directory)}
    key = load_or_create(directory)
    with KnownHosts(directory).edit() as contents:
        contents.allow(load_or_create(user.root / "other").public, "other")
    peer = user.start_peer(env, directory)
    with suspended(peer):
        shutil.rmtree(directory)
        if recreated_with is not None:
            directory.mkdir()
            directory.chmod(recreated_with)
    assert user.job(env)["pid"] == peer.pid
    assert load_or_create(directory) == key
    assert [host.name for host in KnownHosts(directory).read().machines] == ["other"]


def test_background_peer_restores_its_log_and_event_socket_automatically(user: Account) -> None:
    user.frogzmq(user.login, "invite")
    user.login_runtime.rename(user.root / "deleted")
    wait_until(lambda: accepts(user.login_runtime), "the socket to be restored")
    log = user.login_runtime / "peer.log"
    wait_until(lambda: "was deleted" in log.read_text(), "the peer to log to the new file")
    subscriber = Subscriber(user.login_runtime, ["counters"])
    try:
        wait_until(lambda: list(subscriber.pending_events()), "a published event")
    finally:
        subscriber.close()


def test_shared_memory_that_logind_removed_is_replaced(user: Account) -> None:
    """With ``RemoveIPC=yes``, the last logout also deletes the user's files in /dev/shm."""
    peer = user.start_peer(user.login, user.login_runtime)
    lease(user.login_runtime)
    with suspended(peer):
        shutil.rmtree(shared_memory(user.login_runtime))
        shutil.rmtree(user.login_runtime)
    assert user.job(user.login)["pid"] == peer.pid
    assert all(Path(path).exists() for path in lease(user.login_runtime))
