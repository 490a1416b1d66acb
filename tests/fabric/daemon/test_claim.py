"""A peer's beacon on systems where it is a file, which can be deleted."""

from contextlib import ExitStack

import pytest

from frogzmq.base.platform import local_socket
from frogzmq.base.platform.portable.local_socket import listen_as_beacon
from frogzmq.fabric.daemon.claim import PeerClaim


@pytest.mark.integration
def test_deleted_beacon_is_restored_as_soon_as_its_path_is_free(tmp_path, monkeypatch):
    path = tmp_path / "beacons" / "peer"
    monkeypatch.setattr(local_socket, "listen_as_beacon", lambda _: listen_as_beacon(path))
    claim = PeerClaim(tmp_path, {"HOME": str(tmp_path)})
    with ExitStack() as stack:
        stack.callback(claim.release)
        claim.acquire(0)
        original = claim.beacon
        path.unlink()
        path.mkdir()
        claim.restore_beacon()
        assert claim.beacon is original
        path.rmdir()
        claim.restore_beacon()
        assert claim.beacon.is_reachable
