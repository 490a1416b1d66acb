"""An all-gather of reports whose sizes vary."""

from __future__ import annotations

from typing import TypeVar

import numpy as np
from pydantic import ValidationError

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import WireError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.limits import JSON_BYTES
from frogzmq.fabric.wire.messages.base import WireModel

Report = TypeVar("Report", bound=WireModel)

INITIAL_CAPACITY_BYTES = 256
_SIZE_BYTES = 4


def all_gather(group: GroupHandle, data: bytes, size: int) -> list[bytes]:
    """Return each rank's data, which is cut or padded with spaces to this size."""
    own = np.frombuffer(data[:size].ljust(size), np.uint8)
    rows = np.empty((group.size, size), np.uint8)
    group.post(Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (size,)), own, [rows.ravel()]).wait()
    return [row.tobytes() for row in rows]


class ReportGatherer:
    """Gathers one report from every rank of a group. All ranks must make the same calls.

    Reports are padded to a capacity, so one round trip usually suffices. If any report is larger, all ranks
    raise the capacity and repeat the all-gather.
    """

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self._capacity = INITIAL_CAPACITY_BYTES

    def gather(self, report: Report) -> list[Report]:
        group = self._group
        if group.size == 1:
            return [report]
        encoded = report.model_dump_json(exclude_defaults=True).encode()
        while True:
            rows = all_gather(group, len(encoded).to_bytes(_SIZE_BYTES, "little") + encoded, self._capacity)
            sizes = [int.from_bytes(row[:_SIZE_BYTES], "little") for row in rows]
            if max(sizes) > JSON_BYTES:
                raise WireError(f"A member's report has {max(sizes)} bytes, but the limit is {JSON_BYTES}.")
            if _SIZE_BYTES + max(sizes) <= self._capacity:
                break
            self._capacity = _SIZE_BYTES + max(sizes) * 5 // 4
        try:
            return [
                report
                if rank == group.rank
                else type(report).model_validate_json(row[_SIZE_BYTES : _SIZE_BYTES + size])
                for rank, (row, size) in enumerate(zip(rows, sizes, strict=True))
            ]
        except ValidationError as error:
            raise WireError(f"A member's report is malformed: {error.errors()[0]['msg']}.") from None
