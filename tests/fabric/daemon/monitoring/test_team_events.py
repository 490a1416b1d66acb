"""What a peer writes to its event log about the members of a team."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.peers.processes import Fleet, PeerProcess
from support.team.fake_members import FakeMember

from frogzmq.fabric.client.progress import TrainingProgress
from frogzmq.fabric.wire.messages.heartbeats import Progress

pytestmark = pytest.mark.integration

JOB = "team train.py"


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[PeerProcess]:
    with Fleet(tmp_path) as fleet:
        yield fleet.start(name="alpha", config='encryption = "off"\nbind = "127.0.0.1"')


def events(peer: PeerProcess, text: str) -> list[str]:
    return [line for line in frogzmq(peer.runtime_dir, "events").splitlines() if text in line]


@pytest.mark.parametrize("kind", ["left", "lost"])
def test_each_departure_is_logged_once_even_if_no_member_remains(peer: PeerProcess, kind: str) -> None:
    members = [FakeMember(peer, JOB) for _ in range(3)]
    for step, member in enumerate(members):
        member.announce(Progress(step=step))
        member.client.peek()  # the peer has now handled the heartbeat
    for member in members:
        if kind == "left":
            member.close()
        else:
            member.client.abandon()
    peer.wait_for(lambda state: not any(row["parties"] for row in state["jobs"]))
    lines = events(peer, f"{kind}: alpha (pid")
    assert [sum(f"at step {step}: " in line for line in lines) for step in range(3)] == [1, 1, 1]


def test_checkpoint_that_keeps_failing_does_not_flood_the_log(peer: PeerProcess) -> None:
    progress = TrainingProgress()
    errors = [*(f"No space for step {step}." for step in range(20)), "Read-only.", "", "Read-only."]
    with closing(FakeMember(peer, JOB)) as member:
        for error in errors:
            progress.report_checkpoint_error(member.client, JOB, error)
        member.client.peek()
    logged = [line.rpartition(": ")[2] for line in events(peer, "failed: checkpoint")]
    assert logged == ["No space for step 0.", "Read-only.", "Read-only."]
