"""What ``frogzmq doctor`` says of a peer's snapshot and of the disks that it writes to."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.peek_samples import full_snapshot

from frogzmq import files
from frogzmq.cli import doctor


def test_a_peers_own_bugs_are_bad_and_their_place_is_named() -> None:
    snapshot = full_snapshot()
    assert not list(doctor._check_internal_errors(snapshot, Path("/run/frogzmq")))
    snapshot["counters"]["internal_errors"] = 2
    (found,) = doctor._check_internal_errors(snapshot, Path("/run/frogzmq"))
    assert found.state == "bad"
    assert "2 bugs" in found.message
    assert "/run/frogzmq/peer.log" in found.fix


def test_the_way_to_another_machine_is_told_with_its_reason_where_there_is_one() -> None:
    snapshot = full_snapshot()
    assert next(doctor._check_links(snapshot)).message == "beta is up, 31ms away: tcp://192.0.2.2:29650"
    snapshot["peers"][0] |= {"way": "direct", "why": "1.3 ms instead of 48 ms by 10.77.1.2"}
    told = next(doctor._check_links(snapshot)).message
    assert told.endswith("tcp://192.0.2.2:29650 (1.3 ms instead of 48 ms by 10.77.1.2)")


@pytest.mark.parametrize(
    ("free", "takes", "state", "text"),
    [
        (64 << 30, True, "ok", "the disk /home has 64.0 GiB free of 256.0 GiB"),
        (8 << 20, True, "note", "only 8.0 MiB free"),
        (4096, True, "bad", "the disk /home is full (0 of 262144 MiB free)"),
        (64 << 30, False, "bad", "the disk /home is full (it takes no more files)"),
    ],
)
def test_a_disk_is_told_of_once_and_before_it_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, takes: bool, state: str, text: str
) -> None:
    monkeypatch.setattr(doctor, "disk_of", lambda _: files.Disk(Path("/home"), free, 256 << 30, takes))
    (found,) = doctor._check_disks(tmp_path)
    assert found.state == state
    assert text in found.message


def test_the_old_entry_of_a_reinstalled_machine_gets_the_advice_to_forget_it() -> None:
    snapshot = full_snapshot()
    new = snapshot["peers"][0]
    old = new | {"peer": "ab" * 8, "state": "down", "reason": "gone"}
    assert "forget" not in next(doctor._check_links(snapshot, [old | {"name": "gamma"}])).fix
    new["name"] = f"beta-{new['peer'][:4]}"
    assert next(doctor._check_links(snapshot, [old])).fix.endswith(
        f"is now {new['name']}: frogzmq forget beta"
    )
