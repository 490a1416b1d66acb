"""The wire protocol: message types, their encoding, and their size limits.

``limits``     upper bounds on everything that another process may send
``messages``   models of the messages between peers, and the protocol version
``frames``     encoding of messages and chunks as ZeroMQ frames, between peers
``floats``     lossless compression of floating-point payloads
``local``      encoding of the datagrams between a rank and its machine's peer
``published``  the events that a peer publishes to subscribers
``reports``    the monitoring reports that machines exchange
``team``       the data that members of a team exchange and store in checkpoints

The package consists of pure functions and uses no sockets, clocks or threads. For any input, a decoder either
returns a valid value or raises ``WireError``. Decoders check sizes before parsing and never allocate memory
based on an unchecked number from the sender. ``tools/wiredoc.py`` generates ``docs/reference/protocol.md``
from this package.
"""
