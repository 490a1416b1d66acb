"""The field types and base classes that the messages of several subjects share."""

from __future__ import annotations

from bisect import insort
from typing import Annotated, Any, ClassVar, NamedTuple, TypeAlias

from pydantic import BaseModel, ConfigDict, Field

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.limits import TENSOR_BYTES

Name = Annotated[str, Field(max_length=limits.NAME_CHARS)]
Text = Annotated[str, Field(max_length=limits.TEXT_CHARS)]
HexId = Annotated[PeerId, Field(pattern=r"^[0-9a-f]{16}$")]
HexGroup = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]  #: A group ID.
HexDigest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
MaybeDigest = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]  #: A digest, or empty.
U32 = Annotated[int, Field(ge=0, lt=1 << 32)]
U63 = Annotated[int, Field(ge=0, lt=1 << 63)]
Rank = Annotated[int, Field(ge=0, lt=limits.RANKS)]
Endpoint = Annotated[str, Field(max_length=limits.ENDPOINT_CHARS)]
Endpoints = Annotated[list[Endpoint], Field(max_length=limits.ENDPOINTS)]
PerSecond = Annotated[float, Field(ge=0, le=1e13, allow_inf_nan=False)]


class WireModel(BaseModel):
    """Base class of all models that are sent as JSON. ``bytes`` fields are encoded as base64."""

    # Validators are built on first use, because most processes use few models. This saves 0.06 s at startup.
    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        strict=True,
        allow_inf_nan=False,
        ser_json_bytes="base64",
        val_json_bytes="base64",
        defer_build=True,
    )


class Control(WireModel):
    """Base class of all control messages. ``KIND`` is the kind byte on the wire."""

    KIND: ClassVar[int]

    def __init_subclass__(cls, kind: int = 0, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if kind:
            cls.KIND = kind
            insort(CONTROL, cls, key=lambda each: each.KIND)


CONTROL: list[type[Control]] = []  #: All control message classes, in order of their kinds.
Message: TypeAlias = Control


class Identity(WireModel):
    """A peer's identity and the addresses at which it can be reached."""

    peer: HexId  #: The peer ID.
    instance: Name
    """Unique to each start of the peer's process. It distinguishes a restart from a duplicate identity."""
    name: Name  #: Display name: the machine's host name, unless its configuration sets another.
    endpoints: Endpoints
    """``tcp://ip:port`` addresses for other machines, best first. Never a loopback address."""
    local_endpoint: Endpoint = ""  #: The address for peers in the same network namespace, usually loopback.
    pub_port: Annotated[int, Field(ge=0, lt=1 << 16)] = 0  #: Publishes ``Have`` messages, unless it is 0.
    key: Name = ""  #: CurveZMQ public key in Z85 encoding; empty if encryption is off.
    netns: Name = ""  #: Boot ID and network namespace. Equal on peers that share a loopback interface.
    python: Name = ""  #: Python version.
    version: Name = ""  #: frogzmq version.
    uplink: PerSecond = 0.0  #: Declared upload bandwidth in bits per second; 0 if not declared.
    downlink: PerSecond = 0.0  #: Declared download bandwidth in bits per second; 0 if not declared.
    site: Name = ""  #: Declared name of the machine's site; empty if the site is found by measurement.
    bulk_port: Annotated[int, Field(ge=0, lt=1 << 16)] = 0
    """Port that accepts large chunks outside the CURVE connections, at the same address that was used to
    reach the peer; 0 if there is none.
    """
    sealed: bool = False  #: Whether the peer sends and accepts AES-encrypted chunks on the bulk port.
    clear: bool = False  #: Whether the peer sends and accepts plaintext chunks on the bulk port.


JobName = Annotated[str, Field(pattern=r"^[ -~]{1,64}$")]
MaybeId = Annotated[str, Field(pattern=r"^([0-9a-f]{32})?$")]  #: A 128-bit ID or digest, or empty.
Seconds = Annotated[float, Field(ge=0, le=1e9)]
Count = Annotated[int, Field(ge=0, le=limits.GROUP_RANKS)]


Buffer: TypeAlias = bytes | bytearray | memoryview
LongText = Annotated[str, Field(max_length=limits.EXPLAIN_CHARS)]

INLINE = 1  #: Flag: the entire payload follows in the datagram.
NODATA = 2  #: Flag of ``Post``: the rank contributes no data. Flag of ``Result``: the rank receives none.
FINAL = 4  #: Flag of ``Result`` and ``MessageArrived``: the data is complete.
MAPPED = 8
"""Flag of ``Result``: the data is in several extents (byte ranges of the arena), which the payload lists (see
``encode_extents``).
"""
REUSE = 16
"""Flag of ``Post``: the receivers of this broadcast may already hold its data. A receiver that passes data
with this flag passes the old contents of its output, all of which must be ready.
"""


class PackedField(NamedTuple):
    """Describes a field of a packed datagram: its ``struct`` code, its valid range and its error text."""

    code: str
    minimum: int = 0
    maximum: int = 0  #: 0 disables the range check.
    error_format: str = ""  #: Format string that shows the field's value in an error message.


Flags = Annotated[int, PackedField("B")]
GroupNumber = Annotated[int, PackedField("I")]  #: The handle that the rank chose when it joined the group.
RequestNumber = Annotated[int, PackedField("I")]
OpNumber = Annotated[int, PackedField("Q", 1, (1 << 63) - 1, " of op {}")]
SegmentNumber = Annotated[int, PackedField("H")]
Offset = Annotated[int, PackedField("Q", 0, (1 << 63) - 1, " at {}")]
Size = Annotated[int, PackedField("Q", 0, TENSOR_BYTES, " of {} bytes")]
#: Length of the readable prefix.
ReadyBytes = Annotated[int, PackedField("Q", 0, TENSOR_BYTES, " with {} bytes")]
DtypeText = Annotated[str, PackedField(f"{limits.DTYPE_CHARS}s")]
Root = Annotated[bytes, PackedField("32s")]


class RankJson(BaseModel):
    """Base class of the JSON datagrams."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)


class Query(RankJson):
    """Base class of the queries that the peer answers immediately, echoing ``req``."""

    req: U32


class QueryAnswer(RankJson):
    """Base class of the replies to a ``Query``."""

    req: U32
