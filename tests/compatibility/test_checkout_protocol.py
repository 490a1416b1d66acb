"""A worker that runs from a checkout notices another protocol by one line of the source code."""

from pathlib import Path

import frogzmq
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.remote.worker import build
from frogzmq.wire import messages


def test_workers_find_the_protocol_where_release_0_13_looks_for_it():
    assert build._protocol(Path(frogzmq.__file__).parent) == messages.PROTOCOL == PROTOCOL
