"""The definitions of the messages, with one module for each subject.

Subclasses of ``Control`` travel between peers (``wire.frames``). Subclasses of ``RankJson`` and ``Packed``
travel between a process and its own peer (``wire.local``). Field names are part of the wire format. Each
message has a *kind* number. Kinds are append-only; 34, 35, 42, 49, 56, 57 and 73 to 76 are retired between
peers, and 46, 49, 118 and 120 on the local socket.
"""

PROTOCOL = 39  #: Version of all messages between processes. Both ends of a connection must use the same one.
