"""Receipts and fingerprints for training scripts, compared over a group by its own collectives.

The functions without an underscore are ``frogzmq``'s; ``group`` is one of torch's (default: the world).
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from blake3 import blake3

from frogzmq.backend.errors import UnsupportedType, surfaced, untraced
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.backend.tensors import dtype_name, read
from frogzmq.client.group import GroupHandle
from frogzmq.core.collectives.receipts import Difference, first_difference
from frogzmq.digests import root_of, tensor_root
from frogzmq.errors import ConfigError, IntegrityError
from frogzmq.types import Descriptor, Digest, OpKind, ReduceOp

SETTLE_S = 5.0
"""How long receipts of ops that are done may take: they are hashed when there is nothing else to do."""
_POLL_S = 0.005
_TENSOR = blake3(derive_key_context="frogzmq 2026 v1 tensor")


@untraced
def receipts(group: Any = None) -> list[dict[str, Any]]:
    """The receipts that this rank's machine keeps of ``group``, oldest first.

    One dict an operation: ``group``, ``seq``, ``kind``, ``what``, ``state`` (``open``, ``kept``, ``agreed``,
    ``differs``), digests in hex: ``descriptor``, ``parts`` (with the ranks and machine of each; a root that
    this machine does not know is None), ``result``, ``receipt`` (one digest over all of these), ``got`` by
    local rank, and ``mine``: what this rank got. ``ConfigError`` where the group keeps none.

    Waits (at most ``SETTLE_S``) until those of all ops that were called here and are done are taken.
    """
    with surfaced():
        return _rows(_handle(group))


@untraced
def compare_receipts(group: Any = None, *, check: bool = True) -> Difference | None:
    """Collective: find the first operation at which two ranks differ, and name who is odd.

    Returns None where all agree. With ``check`` a difference raises ``IntegrityError`` on every rank, else it
    is returned on every rank. Operations that some machine no longer keeps are not compared.
    """
    with surfaced():
        handle = _handle(group)
        rows = _rows(handle)
        # One rank speaks for its machine; every machine's log goes to every rank.
        speaks = rows and handle.rank == min(rows[0]["machines"][rows[0]["host"]]["ranks"])
        logs = _gather(handle, json.dumps(rows if speaks else []).encode())
        found = first_difference([json.loads(log) for log in logs])
        if found is not None and check:
            raise IntegrityError(f"receipts differ: {found}")
        return found


@untraced
def fingerprint(what: Any) -> dict[str, str]:
    """BLAKE3 (hex) of every tensor by name: dtype, shape and bytes, wherever and however it is stored.

    ``what``: a module (parameters and buffers), a mapping of names to tensors, tensors, or one tensor.
    """
    return {name: digest.hex() for name, digest in _prints(what).items()}


@untraced
def compare_fingerprints(what: Any, group: Any = None, *, check: bool = True) -> str | None:
    """Collective: whether all ranks hold the same tensors; None if so.

    Else a text that names the odd ranks and the first tensor that differs: raised as ``IntegrityError`` on
    every rank, or returned without ``check``.
    """
    with surfaced():
        handle = _handle(group)
        found = _odd_ranks(handle, _prints(what))
        if found is None:
            return None
        ranks, name = found
        who = f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"
        tie = " (no majority tells who is right)" if len(ranks) == handle.size else ""
        text = f"{who} of group {handle.name!r} hold other bytes than the rest{tie}: first in {name!r}"
        if check:
            raise IntegrityError(text)
        return text


def _handle(group: Any) -> GroupHandle:
    found = dist.distributed_c10d._get_default_group() if group is None else group
    if not isinstance(found, FrogProcessGroup):
        found = found._get_backend(torch.device("cpu"))
    if not isinstance(found, FrogProcessGroup):
        raise ConfigError(f"receipts need a group of backend 'frogzmq', not of {type(found).__name__}")
    return found._group


def _rows(group: GroupHandle) -> list[dict[str, Any]]:
    if not group.keeps_receipts:
        raise ConfigError(
            f"group {group.name!r} keeps no receipts: set FROGZMQ_RECEIPTS=1 or "
            "frogzmq.Options(receipts=True) on all ranks"
        )
    last = group.seq if group.done and not group.in_flight else 0
    until = time.monotonic() + SETTLE_S
    while True:
        rows = group.client.receipts(group.gid)
        taken = {row["seq"] for row in rows if row["state"] != "open"}
        whole = last in taken and all(row["seq"] in taken for row in rows if row["seq"] <= last)
        if whole or not last or time.monotonic() > until:
            return [{**row, "mine": row["got"].get(str(group.rank))} for row in rows]
        time.sleep(_POLL_S)


def _gather(group: GroupHandle, data: bytes) -> list[bytes]:
    """Every rank's bytes, in the order of ranks: two all_gathers, of lengths and of contents."""

    def gathered(mine: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        out = np.empty((group.size, len(mine)), mine.dtype)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, str(mine.dtype), mine.shape)
        group.post(descriptor, mine.view(np.uint8), (out.reshape(-1).view(np.uint8),)).wait()
        return out

    sizes = gathered(np.array([len(data)], np.int64))[:, 0]
    padded = np.frombuffer(data.ljust(int(sizes.max()), b"\0"), np.uint8)
    rows = gathered(padded) if len(padded) else [padded] * group.size
    return [bytes(row[:size]) for row, size in zip(rows, sizes, strict=True)]


def _odd_ranks(group: GroupHandle, prints: Mapping[str, Digest]) -> tuple[tuple[int, ...], str] | None:
    """Collective: ranks whose tensors are not those of most, and the first name that differs; None: equal.

    One digest a rank where all is well; all of them only where it is not.
    """
    roots = _gather(group, root_of(list(prints.values())) + "\n".join(prints).encode())
    if len(set(roots)) == 1:
        return None
    table = json.dumps({name: digest.hex() for name, digest in prints.items()}).encode()
    tables = [json.loads(text) for text in _gather(group, table)]
    (most, count), (_, second) = Counter(roots).most_common(2)  # of equally many, whom the lowest rank is of
    odd = tuple(rank for rank, root in enumerate(roots) if count == second or root != most)
    right = tables[roots.index(most)]
    others = [each for each, root in zip(tables, roots, strict=True) if root != most]
    names = dict.fromkeys(name for each in (right, *others) for name in each)
    return odd, next(n for n in names if any(each.get(n) != right.get(n) for each in others))


def _prints(what: Any) -> dict[str, Digest]:
    if isinstance(what, torch.nn.Module):
        named = [*what.named_parameters(), *what.named_buffers()]
    elif isinstance(what, Mapping):
        named = [(str(name), value) for name, value in what.items() if isinstance(value, torch.Tensor)]
    else:
        several = [what] if isinstance(what, torch.Tensor) else what
        named = [(str(index), tensor) for index, tensor in enumerate(several)]
    return {name: _tensor_digest(name, tensor) for name, tensor in named}


def _tensor_digest(name: str, tensor: torch.Tensor) -> Digest:
    data = tensor.detach()
    hasher = _TENSOR.copy()
    try:
        hasher.update(f"{dtype_name(data)} {tuple(data.shape)}\n".encode())
    except UnsupportedType as error:
        raise UnsupportedType(f"fingerprint of {name}: {error}") from None
    hasher.update(tensor_root(read(data)))
    return Digest(hasher.digest())
