"""A marker for tests that read or tune ZeroMQ's TCP connections."""

import pytest

from frogzmq.base.platform import tcp

needs_tcp_statistics = pytest.mark.skipif(not tcp.HAS_STATISTICS, reason="only Linux has TCP statistics")
