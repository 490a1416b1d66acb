"""Operations on the key-value store of a rendezvous round."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.base.compat import StrEnum
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U32, U63, Control, HexGroup, Name, Seconds, Text, WireModel
from frogzmq.fabric.wire.messages.jobs import JobJson

Key = Annotated[str, Field(max_length=limits.KEY_CHARS)]
Value = Annotated[bytes, Field(max_length=limits.VALUE_BYTES)]
Signed = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]


class KeyValueOp(StrEnum):
    """The operations that can be requested from the machine that owns a key."""

    SET = "set"
    GET = "get"  #: Return the value, waiting until the key exists.
    WAIT = "wait"  #: Like GET, but do not return the value.
    CHECK = "check"
    ADD = "add"
    COMPARE_SET = "compare_set"
    APPEND = "append"
    DELETE = "delete"
    COUNT = "count"  #: Return the number of keys on the machine with index ``amount``.
    KEYS = "keys"  #: Return the first keys after ``key`` on the machine with index ``amount``.
    PUSH = "push"
    POP = "pop"  #: Remove and return the first value of a queue, if there is one.
    READY = "ready"  #: Wait until a queue is not empty.
    LENGTH = "length"


class KeyValueCall(WireModel):
    """One operation on one key of a round's key-value store."""

    op: KeyValueOp = Field(strict=False)
    key: Key
    value: Value = b""
    expected: Value = b""  #: The value that ``compare_set`` compares against.
    amount: Signed = 0
    """The increment for ``add``. For ``count`` and ``keys``, the index of a machine in the round."""
    wait_s: Seconds = 0.0  #: How long a blocking operation waits for the key.


class KeyValueOutcome(WireModel):
    """The result of a ``KeyValueCall``."""

    code: Name = ""  #: Name of an error class; empty on success.
    text: Text = ""  #: The error message.
    value: Value = b""
    number: Signed = 0  #: The numeric result: a sum, count or length, or 0 or 1 for a boolean.
    keys: Annotated[list[Key], Field(max_length=limits.KEY_VALUE_PAGE)] = []


class RemoteKeyValueRequest(Control, kind=53):
    """Sends a store call to the machine that owns the key. Retransmitted if no reply arrives."""

    round: HexGroup
    n: U63  #: Request number, which the reply echoes.
    once: U63  #: Sequence number of a write, starting at 1, so that it is applied only once; 0 for a read.
    upto: U63  #: The replies to writes below this number have arrived and no longer need to be kept.
    call: KeyValueCall


class RemoteKeyValueReply(Control, kind=54):
    """Reply to the ``RemoteKeyValueRequest`` with the same ``n``."""

    round: HexGroup
    n: U63
    outcome: KeyValueOutcome


class KeyValueRequest(JobJson, kind=43):
    """Requests an operation on the key-value store of ``round``."""

    req: U32
    round: HexGroup
    call: KeyValueCall


class KeyValueReply(JobJson, kind=115):
    """Reply to ``KeyValueRequest``."""

    req: U32
    outcome: KeyValueOutcome
