"""Calls between processes through real peers."""

import threading

import pytest
from support.peers.processes import Fleet

from frogzmq.errors import ConfigError, DeadlineExceeded, PeerUnreachable, ServiceUnavailable, WireError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.wire import limits

pytestmark = pytest.mark.integration


@pytest.fixture
def pair(tmp_path):
    with Fleet(tmp_path) as fleet:
        first = fleet.start(name="a")
        with RemoteCalls(first.runtime_dir) as a:
            second = fleet.start(name="b", paired_with=first)
            first.wait_for(lambda snapshot: any(row["state"] == "up" for row in snapshot["peers"]))
            with RemoteCalls(second.runtime_dir) as b:
                yield a, b, second


def test_a_call_returns_the_reply_or_the_error(pair):
    a, b, _ = pair

    def reverse(caller, body):
        if not body:
            raise ConfigError(f"{caller} sent nothing.")
        return body[::-1]

    with pytest.raises(ServiceUnavailable, match="No process on .* provides 'reverse'"):
        a.call(b.me.peer, "reverse", b"x", 20)
    b.serve("reverse", reverse)
    largest = bytes(range(256)) * (limits.CALL_BYTES // 256)
    for caller in (a, b):
        assert caller.call(b.me.peer, "reverse", largest, 20) == largest[::-1]
        with pytest.raises(ConfigError, match=f"{caller.me.peer} sent nothing"):
            caller.call(b.me.peer, "reverse", b"", 20)
    with pytest.raises(WireError, match="the limit is"):
        a.call(b.me.peer, "reverse", largest + b"x", 20)
    with RemoteCalls(b.directory) as other, pytest.raises(ConfigError, match="already provides"):
        other.serve("reverse", reverse)


def test_a_blocked_handler_times_out_and_a_stopped_peer_fails_its_calls(pair):
    a, b, second = pair
    release = threading.Event()
    b.serve("wait", lambda caller, body: bytes(release.wait(60)))
    try:
        with pytest.raises(DeadlineExceeded, match="did not reply within 0.2 s"):
            a.call(b.me.peer, "wait", b"", 0.2)
        futures = [caller.submit(b.me.peer, "wait", b"", 60) for caller in (a, b)]
        second.stop()
        for future in futures:
            assert isinstance(future.exception(30), PeerUnreachable)
        assert b.lost is not None
    finally:
        release.set()
