"""What a machine tells others of itself while somebody looks there. Every text in here is safe to print."""

from __future__ import annotations

import zlib
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from frogzmq.errors import WireError
from frogzmq.wire import limits
from frogzmq.wire.messages import U63, Rank


def printable(text: str) -> str:
    """One line, without what a terminal would obey."""
    return text if text.isprintable() else "".join(char if char.isprintable() else " " for char in text)


Words = Annotated[str, AfterValidator(lambda text: printable(limits.clip(text, limits.EVENT_CHARS)))]
Amount = Annotated[float, Field(ge=-1e19, le=1e19), AfterValidator(lambda value: max(round(value, 5), 0.0))]


class Reported(BaseModel):
    """Made of a snapshot's rows; what else these have is left out."""

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False, defer_build=True)


class GpuLoad(Reported):
    name: Words
    busy: Amount  #: From 0 to 1.
    memory_bytes: U63
    memory_total_bytes: U63


class MachineLoad(Reported):
    cpu: Amount | None  #: Of all cores, from 0 to 1; None at the first look.
    memory_bytes: U63
    memory_total_bytes: U63
    gpus: list[GpuLoad]
    sent_bytes: U63  #: By the peer's connections, headers included.
    received_bytes: U63
    sent_bytes_per_s: Amount
    received_bytes_per_s: Amount
    uplink: Amount  #: Bits per second, declared or measured; 0: not known.
    downlink: Amount


class LinkReport(Reported):
    peer: Words
    name: Words
    state: Words
    reason: Words
    way: Words = ""  #: Empty: it is a member of the swarm, and there is no link.
    rtt_s: Amount | None
    sent_bytes_per_s: Amount = 0.0


class ProcessReport(Reported):
    """See ``local.Stepped``, which it said ``told_s_ago``."""

    pid: U63
    job: Words
    state: Words  #: ``stopped``; else where it stands with its team or job.
    steps: U63 = 0
    steps_per_s: Amount = 0.0
    elapsed_s: Amount = 0.0
    left_s: Amount = 0.0
    waiting_share: Amount = 0.0
    told_s_ago: Amount = 0.0


class RankReport(Reported):
    rank: Rank
    pid: U63
    called: U63  #: Its latest op.


class HostRanks(Reported):
    peer: Words
    name: Words
    ranks: list[Rank]


class PartArrival(Reported):
    peer: Words
    ranks: list[Rank]
    at_s: Amount


class OpReport(Reported):
    seq: U63  #: 0: it is a receive.
    what: Words
    complete: bool = True
    age_s: Amount = 0.0
    observed: list[PartArrival] = []
    missing: list[Rank] = []


class GroupReport(Reported):
    gid: Words
    job: Words
    name: Words
    error: Words
    ops_done: U63
    elapsed_s: Amount
    hosts: list[HostRanks]
    ranks: list[RankReport]  #: Those of this machine.
    waited_for_s: dict[Rank, Amount]  #: See ``core.collectives.stragglers``.
    ops: list[OpReport]  #: The last that are done, then the first that are not.


class MachineReport(Reported):
    load: MachineLoad
    counters: dict[Words, U63]
    links: list[LinkReport]
    processes: list[ProcessReport]
    groups: list[GroupReport]


class LogEntry(Reported):
    """A line of the event log."""

    at: Annotated[float, Field(ge=0, le=1e11)]  #: Unix time; it grows from line to line.
    machine: Words  #: That wrote it.
    kind: Words
    text: Words


class MachineNews(Reported):
    report: MachineReport
    events: Annotated[list[LogEntry], Field(max_length=limits.EVENTS_TOLD)]

    def packed(self) -> bytes:
        """What does not fit one message is left out: groups first, then the older events."""
        plain = self.model_dump_json().encode()
        packed = zlib.compress(plain, 1)
        groups = self.report.groups
        if len(packed) <= limits.NEWS_BYTES and len(plain) <= limits.NEWS_JSON_BYTES:
            return packed
        report = self.report.model_copy(update={"groups": groups[: len(groups) // 2]})
        events = self.events if groups else self.events[len(self.events) // 2 + 1 :]
        return MachineNews(report=report, events=events).packed()

    @classmethod
    def unpack(cls, packed: bytes) -> MachineNews:
        try:
            return cls.model_validate_json(zlib.decompressobj().decompress(packed, limits.NEWS_JSON_BYTES))
        except (zlib.error, ValidationError) as error:
            raise WireError(f"a machine's report is malformed: {printable(str(error)[:200])}") from None
