"""Receipts and fingerprints: tools for checking that all ranks of a job hold the same bits.

A receipt records BLAKE3 digests of the inputs and the result of one collective. A fingerprint holds the
digests of a set of tensors. The comparisons exchange their data with collectives on the group being checked.

The public functions are exported by ``frogzmq``. See docs/reference/reproducibility.md.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from itertools import chain
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from blake3 import blake3

from frogzmq.backend.buffers import dtype_name
from frogzmq.backend.errors import UnsupportedType, as_torch_errors, untraced
from frogzmq.backend.process_group import FrogProcessGroup
from frogzmq.base.digests import root_of, tensor_root
from frogzmq.base.text import inflect
from frogzmq.base.types import Descriptor, Digest, OpKind, ReduceOp
from frogzmq.devices.conversion import read_bytes
from frogzmq.errors import ConfigError, IntegrityError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.core.collectives.receipts import Difference, first_difference

RECEIPT_TIMEOUT_S = 5.0
"""Maximum wait for the receipts of completed ops. The peer computes their digests only when it is idle."""
_POLL_INTERVAL_S = 0.005
_TENSOR_HASHER = blake3(derive_key_context="frogzmq 2026 v1 tensor")


@untraced
def receipts(group: Any = None) -> list[dict[str, Any]]:
    """Return the receipts that this rank's machine holds for a process group, oldest first.

    A receipt records BLAKE3 digests of the inputs and the result of one collective. Receipts are off by
    default. Enable them on all ranks with `FROGZMQ_RECEIPTS=1` or `frogzmq.Options(receipts=True)`. A machine
    keeps the receipts of the last 1024 operations of a group, or fewer if the group has thousands of ranks.
    `send` and `recv` have no receipts.

    This function is not a collective, so a rank can call it alone. Digests are computed in the background.
    If this rank has no operation in flight, the call waits up to 5 seconds for those of its completed
    operations.

    Each receipt is a dict that includes the following keys. All digests are hex strings.

    | Key | Value |
    |---|---|
    | `group` | The name of the group. |
    | `seq` | The sequence number of the operation in the group, starting at 1. |
    | `kind` | The collective, such as `"all_reduce"`. |
    | `what` | A human-readable description of the operation. |
    | `state` | `"open"`, `"kept"`, `"agreed"` or `"differs"` (see below). |
    | `descriptor` | The digest of the operation's kind, reduce op, dtype, shape and root rank. |
    | `parts` | The contributions, in reduction order (see below). |
    | `result` | The digest of this machine's result, or `None` if there is none. |
    | `receipt` | One digest over `seq`, `descriptor`, `parts` and `result`; `None` if any is unknown. |
    | `got` | The digest of each local rank's output, keyed by the rank as a string. |
    | `mine` | The digest of this rank's output, or `None` if there is none. |

    The state is `"open"` until this machine has computed its digests, and `"kept"` until it has compared them
    with those of all other machines. It then becomes `"agreed"` or `"differs"`. Each entry of `parts` is a
    dict with the contributing `machine`, its `ranks`, and the contribution's digest under `root`. The digest
    is `None` if this machine does not know it.

    Args:
        group: A process group that uses the frogzmq backend. `None` means the default group.

    Returns:
        One dict per operation.

    Raises:
        ConfigError: If the group uses another backend or does not have receipts enabled.

    Example:
        ```python
        dist.init_process_group("frogzmq", pg_options=frogzmq.Options(receipts=True))
        dist.all_reduce(torch.ones(4))
        for receipt in frogzmq.receipts():
            print(receipt["seq"], receipt["kind"], receipt["state"], receipt["mine"])
        ```
    """
    with as_torch_errors():
        return _fetch_receipts(_group_handle(group))


@untraced
def compare_receipts(group: Any = None, *, check: bool = True) -> Difference | None:
    """Compare the receipts of all ranks and find the first operation on which they disagree.

    This is a collective: every rank of the group must call it, and every rank gets the same outcome. Receipts
    must be enabled (see `receipts`). Operations whose receipts a machine has already discarded are not
    compared.

    Args:
        group: A process group that uses the frogzmq backend. `None` means the default group.
        check: If `True`, raise an error for a difference. If `False`, return the difference.

    Returns:
        `None` if all receipts agree. Otherwise a `Difference`, whose `str()` is a description for people.
            Its attributes `group`, `seq` and `what` identify the operation, and `machines` and `ranks` list
            the outliers. If there is no majority, all of them are listed.

    Raises:
        IntegrityError: If the receipts differ and `check` is `True`.
        ConfigError: If the group uses another backend or does not have receipts enabled.

    Example:
        ```python
        dist.init_process_group("frogzmq", pg_options=frogzmq.Options(receipts=True))
        dist.all_reduce(torch.ones(4))
        difference = frogzmq.compare_receipts(check=False)
        if difference is not None:
            print(f"Ranks {difference.ranks} diverged at operation {difference.seq}.")
        ```
    """
    with as_torch_errors():
        handle = _group_handle(group)
        rows = _fetch_receipts(handle)
        # The lowest rank on each machine contributes that machine's log, and every rank receives all logs.
        sends_log = rows and handle.rank == min(rows[0]["machines"][rows[0]["host"]]["ranks"])
        logs = _all_gather_bytes(handle, json.dumps(rows if sends_log else []).encode())
        difference = first_difference([json.loads(log) for log in logs])
        if difference is not None and check:
            raise IntegrityError(f"Receipts differ in {difference}.")
        return difference


@untraced
def fingerprint(what: Any) -> dict[str, str]:
    """Compute a BLAKE3 digest of each tensor of a model or collection.

    A digest covers the tensor's dtype, shape and element bytes. It does not depend on the device or the
    strides, so digests can be compared between machines and between runs. No process group is needed.

    Args:
        what: A `torch.nn.Module`, a mapping from names to tensors, an iterable of tensors, or one tensor.
            For a module, the parameters and buffers are used. In a mapping, values that are not tensors are
            skipped.

    Returns:
        The hex digest of each tensor, by name. Tensors without a name are keyed by position: `"0"`, `"1"`
            and so on.

    Raises:
        TypeError: If a tensor is sparse, nested or quantized, has an unsupported dtype, or is on a device
            without data, such as ``meta``.

    Example:
        ```python
        model = torch.nn.Linear(4, 2)
        for name, digest in frogzmq.fingerprint(model).items():
            print(name, digest[:16])
        ```
    """
    return {name: digest.hex() for name, digest in _tensor_digests(what).items()}


@untraced
def compare_fingerprints(what: Any, group: Any = None, *, check: bool = True) -> str | None:
    """Check that all ranks hold bitwise identical tensors.

    This is a collective: every rank of the group must call it, and every rank gets the same outcome. Only
    digests and names are exchanged (see `fingerprint`). Receipts do not need to be enabled.

    Args:
        what: A `torch.nn.Module`, a mapping from names to tensors, an iterable of tensors, or one tensor.
        group: A process group that uses the frogzmq backend. `None` means the default group.
        check: If `True`, raise an error for a difference. If `False`, return its description.

    Returns:
        `None` if all ranks agree. Otherwise a message that names the first tensor that differs and the ranks
            that disagree with the majority. If there is no majority, it names all ranks.

    Raises:
        IntegrityError: If the tensors differ and `check` is `True`.
        ConfigError: If the group uses another backend.
        TypeError: If `fingerprint` does not support one of the tensors.

    Example:
        ```python
        optimizer.step()
        frogzmq.compare_fingerprints(model)  # Raises on every rank if the replicas have diverged.
        ```
    """
    with as_torch_errors():
        handle = _group_handle(group)
        outliers = _find_outliers(handle, _tensor_digests(what))
        if outliers is None:
            return None
        ranks, name = outliers
        ranks_text = f"{inflect(len(ranks), 'rank')} {', '.join(map(str, ranks))}"
        tie_note = " No majority shows which ranks are correct." if len(ranks) == handle.size else ""
        text = (
            f"The tensors on {ranks_text} of group {handle.name!r} differ from those on the other ranks. "
            f"The first tensor that differs is {name!r}.{tie_note}"
        )
        if check:
            raise IntegrityError(text)
        return text


def _group_handle(group: Any) -> GroupHandle:
    """Return the client's handle for a torch process group. None means the default group."""
    backend = dist.distributed_c10d._get_default_group() if group is None else group
    if not isinstance(backend, FrogProcessGroup):
        backend = backend._get_backend(torch.device("cpu"))
    if not isinstance(backend, FrogProcessGroup):
        raise ConfigError(
            "Receipts and fingerprint comparisons require a process group with the 'frogzmq' backend, "
            f"but this group's backend is {type(backend).__name__}."
        )
    return backend._group


def _fetch_receipts(group: GroupHandle) -> list[dict[str, Any]]:
    """Fetch the group's receipts from the peer, waiting up to ``RECEIPT_TIMEOUT_S`` for pending digests."""
    if not group.keeps_receipts:
        raise ConfigError(
            f"Receipts are not enabled for group {group.name!r}. Set FROGZMQ_RECEIPTS=1 or pass "
            "frogzmq.Options(receipts=True) on all ranks."
        )
    # 0 means that there is nothing to wait for.
    last_seq = group.seq if group.done and not group.in_flight else 0
    deadline = time.monotonic() + RECEIPT_TIMEOUT_S
    while True:
        rows = group.client.receipts(group.gid)
        states = {row["seq"]: row["state"] for row in rows if row["seq"] <= last_seq}
        is_complete = last_seq in states and "open" not in states.values()
        if is_complete or not last_seq or time.monotonic() > deadline:
            return [{**row, "mine": row["got"].get(str(group.rank))} for row in rows]
        time.sleep(_POLL_INTERVAL_S)


def _all_gather_bytes(group: GroupHandle, data: bytes) -> list[bytes]:
    """All-gather byte strings of any length, in rank order. The lengths are gathered first, then the data."""

    def all_gather(local: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
        out = np.empty((group.size, len(local)), local.dtype)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, str(local.dtype), local.shape)
        group.post(descriptor, local.view(np.uint8), (out.reshape(-1).view(np.uint8),)).wait()
        return out

    sizes = all_gather(np.array([len(data)], np.int64))[:, 0]
    padded = np.frombuffer(data.ljust(int(sizes.max()), b"\0"), np.uint8)
    rows = all_gather(padded) if len(padded) else [padded] * group.size
    return [bytes(row[:size]) for row, size in zip(rows, sizes, strict=True)]


def _find_outliers(group: GroupHandle, digests: Mapping[str, Digest]) -> tuple[tuple[int, ...], str] | None:
    """Find the ranks whose tensors differ from the majority's. This is a collective.

    Returns None if all ranks agree. Otherwise returns those ranks (all ranks if there is a tie) and the name
    of the first tensor that differs. Ranks first exchange one combined digest each, and exchange the
    per-tensor digests only if those differ.
    """
    roots = _all_gather_bytes(group, root_of(list(digests.values())) + "\n".join(digests).encode())
    if len(set(roots)) == 1:
        return None
    table = json.dumps({name: digest.hex() for name, digest in digests.items()}).encode()
    tables = [json.loads(text) for text in _all_gather_bytes(group, table)]
    # In a tie, the digest held by the lowest rank comes first.
    (majority_root, majority_count), (_, runner_up_count) = Counter(roots).most_common(2)
    minority = [rank for rank, root in enumerate(roots) if root != majority_root]
    outliers = range(group.size) if majority_count == runner_up_count else minority
    expected = tables[roots.index(majority_root)]
    names = chain(expected, *(tables[rank] for rank in minority))
    differing = (name for name in names for rank in minority if tables[rank].get(name) != expected.get(name))
    return tuple(outliers), next(differing)


def _tensor_digests(source: Any) -> dict[str, Digest]:
    if isinstance(source, torch.nn.Module):
        named = [*source.named_parameters(), *source.named_buffers()]
    elif isinstance(source, Mapping):
        named = [(str(name), value) for name, value in source.items() if isinstance(value, torch.Tensor)]
    else:
        tensors = [source] if isinstance(source, torch.Tensor) else source
        named = [(str(index), tensor) for index, tensor in enumerate(tensors)]
    return {name: _tensor_digest(name, tensor) for name, tensor in named}


def _tensor_digest(name: str, tensor: torch.Tensor) -> Digest:
    data = tensor.detach()
    hasher = _TENSOR_HASHER.copy()
    try:
        hasher.update(f"{dtype_name(data)} {tuple(data.shape)}\n".encode())
    except UnsupportedType as error:
        raise UnsupportedType(f"Cannot fingerprint tensor {name}. {error}") from None
    hasher.update(tensor_root(read_bytes(data)))
    return Digest(hasher.digest())
