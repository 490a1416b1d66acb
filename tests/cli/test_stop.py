"""``frogzmq stop`` with real peers and members without torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until
from support.team.fake_members import FakeMember, connected_peers

pytestmark = pytest.mark.integration

JOB = "team train.py"


@pytest.fixture(autouse=True)
def _without_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("frogzmq.fabric.client.snapshot.DISCOVERY_S", 0.0)


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[list[PeerProcess]]:
    with Fleet(tmp_path) as fleet:
        yield connected_peers(fleet, "laptop", "alpha", "beta")


@pytest.fixture
def join(peers: list[PeerProcess]) -> Iterator[Callable[..., FakeMember]]:
    """Yield a function that starts a member, and waits until every machine knows of it."""
    with ExitStack() as stack:

        def start(peer: PeerProcess, job: str = JOB, *, member: bool = True) -> FakeMember:
            started = stack.enter_context(closing(FakeMember(peer, job, member=member)))
            key = job, started.client.welcome.who.name
            for other in peers:
                other.wait_for(lambda state: key in [(row["job"], row["machine"]) for row in state["jobs"]])
            return started

        yield start


def leave_on_request(member: FakeMember, clean: bool = True, reason: str = "it was stopped") -> str:
    requester = member.wait_for_stop()
    member.client.close(clean, reason)
    return requester


@pytest.mark.parametrize(("name", "machine"), [("train.py", 0), (JOB, 1), ("scripts/train.py", 0)])
def test_members_are_stopped_from_any_machine(peers, join, name: str, machine: int) -> None:
    members = [join(peers[1]), join(peers[2])]
    bystander = join(peers[1], "team other.py")
    requests = []
    bystander.client.jobs.on_stop = requests.append
    with ThreadPoolExecutor() as pool:
        requesters = pool.map(leave_on_request, members)
        output = frogzmq(peers[machine].runtime_dir, "stop", name)
    requester = ("laptop", "alpha")[machine]
    assert list(requesters) == [requester] * 2
    assert output.count("has left: it was stopped") == 2
    assert "Stopped team train.py. " in output
    assert frogzmq(peers[2].runtime_dir, "events").count(f"`frogzmq stop` was run on {requester}") == 1
    bystander.client.peek()
    assert not requests


def test_name_of_several_teams_stops_none(peers, join) -> None:
    plain, other = join(peers[1]), join(peers[2], f"{JOB}-abc123")
    requests = []
    other.client.jobs.on_stop = plain.client.jobs.on_stop = requests.append
    output = frogzmq(peers[0].runtime_dir, "stop", "train.py", code=2)
    assert "matches several jobs: 'team train.py', 'team train.py-abc123'." in output
    plain.client.peek()
    assert not requests
    with ThreadPoolExecutor() as pool:
        pool.submit(leave_on_request, plain)
        assert "Stopped team train.py. " in frogzmq(peers[0].runtime_dir, "stop", JOB)
    other.client.peek()
    assert not requests


def test_member_that_fails_is_reported(peers, join) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(leave_on_request, join(peers[1]), False, "The disk is full.")
        output = frogzmq(peers[0].runtime_dir, "stop", "train.py", code=1)
    assert ") failed: The disk is full." in output


def test_request_is_repeated_until_the_member_leaves(peers, join, monkeypatch) -> None:
    monkeypatch.setattr("frogzmq.fabric.client.jobs.STOP_RENEWAL_S", 0.0)
    member = join(peers[1])
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: (member.wait_for_stop(), leave_on_request(member)))
        assert "has left: it was stopped" in frogzmq(peers[0].runtime_dir, "stop", "train.py")


def test_member_that_ignores_the_request_is_named_at_the_timeout(peers, join) -> None:
    join(peers[1])
    output = frogzmq(peers[0].runtime_dir, "stop", "train.py", "--timeout", "1", code=2)
    assert "team train.py has not stopped. Still in the job: alpha (pid" in output


def test_member_whose_peer_exits_is_not_reported_as_having_left(peers, join) -> None:
    member = join(peers[1])
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: (member.wait_for_stop(), peers[1].stop()))
        output = frogzmq(peers[0].runtime_dir, "stop", "train.py", "--timeout", "40", code=1)
    assert "may still be running" in output


def test_unknown_job_and_job_without_a_team(peers, join) -> None:
    assert "No job is running" in frogzmq(peers[0].runtime_dir, "stop", "train.py", code=2)
    join(peers[1])
    join(peers[2], "ddp.py", member=False)
    for name in ("trian.py", "é" * 100, ""):
        output = frogzmq(peers[0].runtime_dir, "stop", name, code=2)
        assert "Running jobs: 'team train.py', 'ddp.py' (not a Team)." in output
    assert "Job 'ddp.py' is not a Team" in frogzmq(peers[0].runtime_dir, "stop", "ddp.py", code=2)


def test_temporary_peer_is_started_if_none_is_running(peers, join, tmp_path: Path) -> None:
    address = peers[0].peek()["me"]["local_endpoint"]
    settings = tmp_path / "desk.toml"
    settings.write_text(
        f'name = "desk"\nencryption = "off"\nbind = "127.0.0.1"\ndiscover = false\npeers = ["{address}"]'
    )
    with_settings = ["env", f"FROGZMQ_CONFIG={settings}"]
    with ThreadPoolExecutor() as pool:
        requester = pool.submit(leave_on_request, join(peers[1]))
        output = frogzmq(tmp_path / "desk", "stop", "train.py", on=lambda command: [*with_settings, *command])
    assert "has left: it was stopped" in output
    assert requester.result() == "desk"
    wait_until(lambda: not (tmp_path / "desk" / "peer.sock").exists())
