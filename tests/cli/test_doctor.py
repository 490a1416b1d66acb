"""The findings that ``frogzmq doctor`` reports about a peer's snapshot and the disks that it writes to."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.cli.peek_samples import full_snapshot, parsed_snapshot

from frogzmq.base import files
from frogzmq.cli.doctor import checks


def check_first(links):
    snapshot = parsed_snapshot(peers=links)
    return next(checks._check_link(snapshot, snapshot.links[0]))


def test_internal_errors_are_reported_with_the_log_path() -> None:
    snapshot = parsed_snapshot()
    assert not list(checks._check_internal_errors(snapshot, Path("/run/frogzmq")))
    snapshot = parsed_snapshot(counters={"internal_errors": 2})
    (finding,) = checks._check_internal_errors(snapshot, Path("/run/frogzmq"))
    assert finding.state == "bad"
    assert "2 internal errors" in finding.message
    assert "/run/frogzmq/peer.log" in finding.fix


def test_route_is_reported_with_its_reason_if_there_is_one() -> None:
    snapshot = full_snapshot()
    assert check_first(snapshot["peers"]).message == "beta is up (RTT 31ms): tcp://192.0.2.2:29650"
    snapshot["peers"][0] |= {"way": "direct", "why": "RTT 1.3 ms instead of 48 ms via 10.77.1.2"}
    message = check_first(snapshot["peers"]).message
    assert message.endswith("tcp://192.0.2.2:29650 (RTT 1.3 ms instead of 48 ms via 10.77.1.2)")


@pytest.mark.parametrize(
    ("free", "has_free_inodes", "state", "text"),
    [
        (64 << 30, True, "ok", "The disk /home has 64.0 GiB free of 256.0 GiB"),
        (8 << 20, True, "note", "only 8.0 MiB free"),
        (4096, True, "bad", "the disk /home is full (0 of 262144 MiB free)"),
        (64 << 30, False, "bad", "the disk /home is full (no free inodes)"),
    ],
)
def test_each_disk_is_reported_once_with_a_warning_before_it_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, has_free_inodes: bool, state: str, text: str
) -> None:
    monkeypatch.setattr(
        checks.space, "measure", lambda _: files.Disk(Path("/home"), free, 256 << 30, has_free_inodes)
    )
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path))
    (finding,) = checks._check_disks()
    assert finding.state == state
    assert text in finding.message


def test_doctor_suggests_forgetting_the_old_entry_of_a_reinstalled_machine() -> None:
    snapshot = full_snapshot()
    new = snapshot["peers"][0]
    old = new | {"peer": "ab" * 8, "state": "down", "reason": "gone"}
    assert "forget" not in check_first([old | {"name": "gamma"}, new]).fix
    new["name"] = f"beta-{new['peer'][:4]}"
    assert check_first([old, new]).fix.endswith(f"is now {new['name']}, run `frogzmq forget beta`.")
