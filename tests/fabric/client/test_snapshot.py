"""The typed records of a peer's snapshot."""

import pytest
from support.cli.peek_samples import parsed_snapshot

from frogzmq.errors import WireError
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.wire.messages.jobs import ParticipantState


def test_a_machine_with_the_same_name_has_no_local_members():
    job = {"job": "team a", "machine": "alpha", "reachable": True, "local_members": []}
    here = job | {"peer": "a" * 16, "parties": [{"pid": 1, "state": "member"}, {"pid": 2, "state": "left"}]}
    there = job | {"peer": "b" * 16, "parties": [{"pid": 3, "state": "member"}]}
    assert parsed_snapshot(jobs=[here, there]).local_pids(ParticipantState.MEMBER) == {1}


def test_the_snapshot_of_an_older_release_raises_an_error_that_launchers_handle():
    with pytest.raises(WireError, match="status of this machine's peer"):
        PeerSnapshot.parse({"protocol": 1, "processes": [], "groups": []})
