"""Pairs machines with an invite token, replicates the known hosts, and admits guests."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    U63,
    Control,
    Endpoint,
    HexId,
    Identity,
    Name,
    RankJson,
    WireModel,
)


class TokenJoin(Control, kind=40):
    """Requests permanent pairing. Sent on a connection that is authenticated with an invite token's key."""

    who: Identity  #: Identity of the joining machine, with its own key.


class TokenJoined(Control, kind=41):
    """Accepts a ``TokenJoin``."""

    who: Identity  #: Identity of the inviting machine.


HostName = Annotated[str, Field(max_length=limits.HOST_NAME_CHARS)]


class HostRecord(WireModel):
    """A known host. Records with the same key are merged by taking the higher version and counters."""

    key: Annotated[str, Field(pattern=r"^[0-9a-zA-Z.:+=^!/*?&<>()\[\]{}@%\x24#-]{40}$")]
    """CURVE public key (Z85). The peer ID is its hash."""
    name: HostName
    name_version: U63 = 0  #: Increased only by the host itself; 0 if it has not published a name.
    revocations: U63 = 0  #: Incremented by a revocation and by undoing it; odd while the key is revoked.
    removals: U63 = 0  #: Like ``revocations``, for ``frogzmq forget``; odd while the host is forgotten.
    other_names: Annotated[list[HostName], Field(max_length=limits.HOST_NAMES)] = Field(default=[])
    """Former names of the host, most recent first."""
    endpoints: Annotated[list[Endpoint], Field(max_length=limits.HOST_ENDPOINTS)]


class HostRecords(Control, kind=80):
    """Records of the known-hosts table, sent by anti-entropy."""

    rows: Annotated[list[HostRecord], Field(max_length=limits.HOST_ROWS)]


class Introduction(Control, kind=99):
    """Enrolls the sender. It is both the request and the reply on the port of a reusable invitation."""

    who: Identity  #: Identity of the sender, with its own key.
    port: Annotated[int, Field(ge=0, lt=1 << 16)]  #: The sender's port for this invitation.
    others: Annotated[list[tuple[HexId, Endpoint]], Field(max_length=limits.ENROLLMENT_ADDRESSES)]
    """``(peer ID, address)`` of machines that the sender has enrolled. The recipient asks each one itself."""


FilePath = Annotated[str, Field(max_length=limits.PATH_CHARS)]


class Enroll(RankJson, kind=61):
    """Has the peer enroll with a reusable invitation while this connection is open.

    Problems are reported with ``JobNote``.
    """

    invitation: Name = Field(default="", repr=False)  #: The invitation, unless it is in a file.
    invitation_file: FilePath = ""  #: A file with the invitation, which the peer keeps rereading.
    directory: FilePath = ""  #: A shared directory in which the machines leave their addresses.
    hosts: Annotated[list[Endpoint], Field(max_length=limits.ENROLLMENT_ADDRESSES)] = Field(default=[])
    """Names or addresses of the machines. The peer listens on the port of the first one."""


class AdmitMachines(RankJson, kind=62):
    """Authorizes the machines that a launcher has announced, while this connection is open."""

    machines: Annotated[list[Identity], Field(max_length=limits.GROUP_RANKS)]
