"""Reads the parts of a job's log on one machine, with the times at which they were written."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import LogReply, LogRequest
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.worker.log import JobLog


class LogPart(NamedTuple):
    """The fields of a ``LogReply``, with times by this machine's clock."""

    offset: int
    data: bytes
    size: int
    times: list[tuple[int, float]]

    @property
    def end(self) -> int:
        return self.offset + len(self.data)

    def pieces(self) -> Iterator[tuple[float, int, bytes]]:
        """Yield the time, offset and data of one or more pieces. The time is 0 if it is not known."""
        times = {self.offset: 0.0, **dict(self.times)}
        for start, end in pairwise([*times, self.end]):
            yield times[start], start, self.data[start - self.offset : end - self.offset]


def request_part(cluster: Cluster, machine: Machine, job_id: str, offset: int) -> LogPart:
    """Ask a worker. Its times are corrected only as far as its clock certainly differs from this one."""
    sent_at = time.time()
    reply = cluster.request(machine, LogRequest(id=job_id, offset=offset), LogReply)
    shift = 0.0 if reply.now is None else min(max(reply.now, sent_at), time.time()) - reply.now
    times = [(start, written_at + shift) for start, written_at in reply.times]
    return _timed(LogPart(reply.offset, reply.data, reply.size, times))


def read_part(log: JobLog, offset: int) -> LogPart:
    offset, data = log.read(offset, limits.LOG_BYTES)
    return _timed(LogPart(offset, data, log.size, log.times(offset, offset + len(data))))


def _timed(part: LogPart) -> LogPart:
    """Drop the data whose times did not fit into the list, and the times without data."""
    if len(part.times) == limits.LOG_TIMES:
        part = part._replace(data=part.data[: part.times[-1][0] - part.offset])
    return part._replace(times=[entry for entry in part.times if part.offset <= entry[0] < part.end])
