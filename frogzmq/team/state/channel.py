"""The messages between a member that catches up (rank 0) and one of its donors (rank 1).

Each donor has a process group of its own, so a failed donor costs only the chunks that it was sending.
"""

from __future__ import annotations

import numpy as np
from pydantic import ValidationError

from frogzmq.client.group import GroupHandle
from frogzmq.errors import WireError
from frogzmq.wire.limits import TEAM_OFFER_BYTES
from frogzmq.wire.team import REQUEST_BYTES, StateOffer, StateRequest

FETCHER_RANK = 0
DONOR_RANK = 1
TAG = 0
GROUP_NAME = "state transfer"
ENDED = "the state transfer has ended"
_SIZE_BYTES = 8


def _send(group: GroupHandle, data: bytes) -> None:
    group.messages.send(1 - group.rank, TAG, "uint8", np.frombuffer(data, np.uint8)).wait()


def _receive(group: GroupHandle, size: int) -> bytes:
    buffer = np.empty(size, np.uint8)
    group.messages.receive(1 - group.rank, TAG, "uint8", [buffer]).wait()
    return buffer.tobytes()


def send_request(group: GroupHandle, request: StateRequest) -> None:
    _send(group, request.model_dump_json().encode().ljust(REQUEST_BYTES))


def receive_request(group: GroupHandle) -> StateRequest:
    return StateRequest.model_validate_json(_receive(group, REQUEST_BYTES))


def send_offer(group: GroupHandle, offer: StateOffer) -> None:
    data = offer.model_dump_json().encode()
    _send(group, len(data).to_bytes(_SIZE_BYTES, "little"))
    _send(group, data)


def receive_offer(group: GroupHandle) -> StateOffer:
    size = int.from_bytes(_receive(group, _SIZE_BYTES), "little")
    if size > TEAM_OFFER_BYTES:
        raise WireError(f"Its manifests have {size} bytes, but the limit is {TEAM_OFFER_BYTES}.")
    try:
        return StateOffer.model_validate_json(_receive(group, size))
    except ValidationError as error:
        raise WireError(f"Its manifest is malformed: {error.errors()[0]['msg']}.") from None
