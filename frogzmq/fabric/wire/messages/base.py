"""The field types and base classes that the messages of several subjects share."""

from __future__ import annotations

from bisect import insort
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, TypeAlias

from msgspec import Meta, Struct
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
REUSE = 16
"""Flag of ``Post``: the receivers of this broadcast may already hold its data. A receiver that passes data
with this flag passes the old contents of its output, all of which must be ready.
"""


Flags = Annotated[int, Meta(ge=0, lt=1 << 8)]
GroupNumber = Annotated[int, Meta(ge=0, lt=1 << 32)]  #: The handle that the rank chose when it joined.
RequestNumber = Annotated[int, Meta(ge=0, lt=1 << 32)]
OpNumber = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
SegmentNumber = Annotated[int, Meta(ge=0, lt=1 << 16)]
Offset = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Size = Annotated[int, Meta(ge=0, le=TENSOR_BYTES)]
DtypeText = Annotated[str, Meta(max_length=limits.DTYPE_CHARS)]
Root = Annotated[bytes, Meta(min_length=32, max_length=32)]
if TYPE_CHECKING:  # A sender may pass any buffer. A receiver gets a view of the datagram, not a copy.
    Payload: TypeAlias = Buffer
else:
    Payload = memoryview


class Packed(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of the frequent datagrams, which are MessagePack arrays. A subclass's tag is its kind."""

    def is_consistent(self) -> bool:
        """Return whether the fields agree with each other. A receiver rejects the datagram otherwise."""
        return True


def payload_matches(flags: int, payload: Buffer, size: int) -> bool:
    """Return whether an ``INLINE`` datagram carries ``size`` bytes within the limit, and any other none."""
    return len(payload) == size <= limits.INLINE_BYTES if flags & INLINE else not payload


class RankJson(BaseModel):
    """Base class of the JSON datagrams."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)

    def __init_subclass__(cls, kind: int = 0, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if kind:
            RANK_JSON[kind] = cls


RANK_JSON: dict[int, type[RankJson]] = {}  #: The JSON datagrams by kind.


class Query(RankJson):
    """Base class of the queries that the peer answers immediately, echoing ``req``."""

    req: U32


class QueryAnswer(RankJson):
    """Base class of the replies to a ``Query``."""

    req: U32
