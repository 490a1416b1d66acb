"""Broadcasts a model's buffers, such as batch normalization statistics."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from torch import Tensor

from frogzmq.client.group import GroupHandle
from frogzmq.tensors.conversion import Bytes, as_bytes
from frogzmq.tensors.packing import host_copies
from frogzmq.types import Descriptor, OpKind, ReduceOp


def share_buffers(
    group: GroupHandle,
    buffers: dict[str, Tensor],
    root: int,
    post: Callable[[Descriptor, Bytes | None, list[Bytes]], None],
) -> dict[str, Tensor]:
    """Return host copies of ``buffers``, which hold the values of ``root`` once the operation completes."""
    copies = host_copies(buffers)
    parts = [as_bytes(copy) for copy in copies.values()]
    size = sum(map(len, parts))
    is_root = root == group.rank
    if size and group.size > 1:
        descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (size,), root)
        post(descriptor, np.concatenate(parts) if is_root else None, [] if is_root else parts)
    return copies
