"""A process that stops reading its socket is disconnected once its backlog exceeds the limit."""

from __future__ import annotations

from contextlib import suppress

import pytest
from support.installation.accounts import Account, accepts
from support.peers.local import Local
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.wire.messages.groups import LocalJoined
from frogzmq.fabric.wire.messages.monitoring import Peek

pytestmark = [pytest.mark.integration, pytest.mark.linux]

PEER_WITH_SMALL_OUTBOX = (
    "from frogzmq.fabric.daemon.ranks import server\n"
    "server.MAX_OUTBOX_BYTES = server.OUTBOX_BYTES_PER_GROUP = 1\n"
    "from frogzmq.fabric.daemon.main import main; main([])"
)
COUNT = 8000
SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,))
MAX_OPS = 1000  # their results exceed the buffers of either implementation


@pytest.mark.parametrize("unread", ["results", "snapshots"])
def test_only_the_stalled_process_is_disconnected(user: Account, unread: str) -> None:
    peer = user.python(user.login, "-c", PEER_WITH_SMALL_OUTBOX)
    wait_until(lambda: accepts(user.login_runtime), "the peer to listen")
    path = user.login_runtime / "peer.sock"
    with Local(path) as observer, Local(path, torch="2") as stalled:
        stalled.join(0, [stalled.welcome.who])
        stalled.expect(LocalJoined)
        with suppress(ConnectionError):
            for seq in range(1, MAX_OPS):
                if unread == "results":
                    stalled.post(seq, SUM, bytes(4 * COUNT))
                else:
                    stalled.send_json(Peek())
        wait_until(lambda: len(observer.peek()["processes"]) == 1, "the stalled process to be disconnected")
    peer.terminate()
    assert user.finish(peer).count("because it is not reading its socket") == 1
