"""The machines that a command addresses, and the reasons why one cannot take part."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from frogzmq.base.types import PeerId
from frogzmq.errors import DeadlineExceeded, FrogError, PeerUnreachable, ServiceUnavailable, VersionMismatch
from frogzmq.fabric.keys.keys import peer_id_of


@dataclass(frozen=True)
class Machine:
    """A known machine, which its public key identifies."""

    key: str
    name: str = field(compare=False)
    is_local: bool = field(default=False, compare=False)
    is_connected: bool = field(default=False, compare=False)  #: At the time when it was listed.
    has_other_protocol: bool = field(default=False, compare=False)

    @property
    def is_online(self) -> bool:
        return self.is_connected or self.has_other_protocol

    @property
    def peer(self) -> PeerId:
        return peer_id_of(self.key)

    def __str__(self) -> str:
        return f"{self.name} (this machine)" if self.is_local else self.name


class Cause(Enum):
    OFFLINE = "offline"
    OTHER_PROTOCOL = "other protocol"
    NO_WORKER = "no worker"
    REFUSED = "refused"
    NO_JOB = "no job"  #: The worker does not know the job.


class Absence(NamedTuple):
    """Why a machine reports no status. ``text`` explains a refusal or another protocol version."""

    cause: Cause
    text: str = ""

    @classmethod
    def of(cls, error: FrogError) -> Absence:
        if isinstance(error, ServiceUnavailable):
            return cls(Cause.NO_WORKER)
        if isinstance(error, PeerUnreachable | DeadlineExceeded):
            return cls(Cause.OFFLINE)
        return cls(Cause.OTHER_PROTOCOL if isinstance(error, VersionMismatch) else Cause.REFUSED, str(error))

    @property
    def is_unreachable(self) -> bool:
        """Whether there is no connection to the machine, so that nothing is known about its worker."""
        return self.cause in (Cause.OFFLINE, Cause.OTHER_PROTOCOL)

    @property
    def clause(self) -> str:
        """Words to follow the machine's name in a sentence."""
        return {
            Cause.NO_WORKER: "runs no worker",
            Cause.OTHER_PROTOCOL: "has another version of frogzmq",
        }.get(self.cause, "is offline")

    def __str__(self) -> str:
        """Return a sentence to follow the machine's name and a colon."""
        return {
            Cause.OFFLINE: "It is offline or does not answer.",
            Cause.NO_WORKER: "No worker is running there.",
            Cause.NO_JOB: "Its worker does not know this job.",
        }.get(self.cause, self.text)
