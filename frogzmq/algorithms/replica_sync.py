"""Keeps the replicas of a DDP model bitwise identical on processors that round differently.

The ranks compare one digest of their parameters and optimizer state. Only if it differs do they compare the
digests of *blocks* of ``BLOCK_BYTES``, and rank 0 broadcasts the blocks that differ on any rank.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from blake3 import blake3
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from frogzmq.devices.conversion import Bytes, as_bytes, is_plain
from frogzmq.devices.transfers import download
from frogzmq.errors import ConfigError, Mismatch

__all__ = ["ReplicaSync", "keep_in_sync"]

BLOCK_BYTES = 16 << 10  # replicas are compared and broadcast in blocks of this size
DIGEST_BYTES = 16
BATCH_BYTES = 16 << 20  # small tensors share a broadcast until they add up to this size
# A parameter that differs by more than this fraction of its largest value did not just round differently.
# The tolerance of a low-precision dtype is at least ROUNDING_STEPS of its rounding steps.
TOLERANCE = 1e-2
ROUNDING_STEPS = 16


class _Difference(NamedTuple):
    """A tensor that differs between ranks, and the numbers of the blocks in which it does."""

    name: str
    tensor: Tensor
    blocks: list[int]


class ReplicaSync:
    """The periodic comparison that `frogzmq.keep_in_sync` has attached to an optimizer.

    Attributes:
        synced_bytes: The total size of the blocks that have differed so far. It is the same on all ranks.
    """

    def __init__(self, model: DistributedDataParallel, optimizer: Optimizer, every: int) -> None:
        self.synced_bytes = 0
        self._model = model
        self._group = model.process_group
        # The optimizer's hook refers to this object. A cycle would keep DDP alive until garbage collection.
        self._optimizer: Optimizer = weakref.proxy(optimizer)
        self._every = every
        self._steps = 0
        self._has_warned = False
        self._hook = optimizer.register_step_post_hook(self._after_step)

    def sync(self) -> int:
        """Make the replicas identical now. This is a collective: call it on all ranks.

        Returns:
            The number of bytes that were sent, which is 0 if the replicas were already identical.

        Raises:
            Mismatch: If the ranks' optimizers hold different tensors.
        """
        if self._group.size() == 1:
            return 0
        tensors = dict(self._tensors())
        digests = [_block_digests(tensor) for tensor in tensors.values()]
        if self._is_identical(tensors, digests):
            return 0
        sent_bytes = sum(map(self._repair, _batches(self._differences(tensors, digests))))
        self.synced_bytes += sent_bytes
        return sent_bytes

    def remove(self) -> None:
        """Stop comparing the replicas. Call it on all ranks, after the same step."""
        self._hook.remove()

    def _after_step(self, *_: object) -> None:
        self._steps += 1
        if self._steps % self._every == 0:
            self.sync()

    def _tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each parameter that DDP replicates and the optimizer updates, and its optimizer state."""
        updated = {id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]}
        for name, parameter in self._model.module.named_parameters():
            is_replicated = parameter.requires_grad and name not in self._model.parameters_to_ignore
            if is_replicated and id(parameter) in updated:
                yield name, parameter
                state = self._optimizer.state.get(parameter, {})
                for key in sorted(state, key=str):
                    # Step counters do not drift, and fused optimizers may store them in another dtype.
                    if isinstance(state[key], Tensor) and key != "step":
                        yield f"{name} ({key})", state[key]

    def _is_identical(self, tensors: dict[str, Tensor], digests: list[bytes]) -> bool:
        layout = repr([(name, tensor.dtype, list(tensor.shape)) for name, tensor in tensors.items()])
        summary = _as_tensor(_digest(layout.encode()) + _digest(b"".join(digests)))
        summaries = [torch.empty_like(summary) for _ in range(self._group.size())]
        dist.all_gather(summaries, summary, group=self._group)
        for rank, other in enumerate(summaries):
            if not torch.equal(other[:DIGEST_BYTES], summaries[0][:DIGEST_BYTES]):
                raise Mismatch(
                    f"keep_in_sync: the parameters or optimizer state of rank {rank} have different names, "
                    "shapes or dtypes than those of rank 0. Create the same optimizer on all ranks."
                )
        return all(torch.equal(other, summary) for other in summaries)

    def _differences(self, tensors: dict[str, Tensor], digests: list[bytes]) -> Iterator[_Difference]:
        ours = _as_tensor(b"".join(digests))
        source = ours.clone()
        dist.broadcast(source, group=self._group, group_src=0)
        differs = (ours != source).view(-1, DIGEST_BYTES).any(dim=1).to(torch.uint8)
        dist.all_reduce(differs, dist.ReduceOp.MAX, group=self._group)
        masks = torch.split(differs, [len(digest) // DIGEST_BYTES for digest in digests])
        for (name, tensor), mask in zip(tensors.items(), masks, strict=True):
            if mask.any():
                yield _Difference(name, tensor, mask.nonzero().flatten().tolist())

    def _repair(self, batch: list[_Difference]) -> int:
        """Overwrite the differing blocks with those of rank 0, and return their total size."""
        copies = [download(difference.tensor) for difference in batch]
        blocks = [
            data[number * BLOCK_BYTES : (number + 1) * BLOCK_BYTES]
            for difference, data in zip(batch, map(as_bytes, copies), strict=True)
            for number in difference.blocks
        ]
        payload = np.concatenate(blocks)
        dist.broadcast(torch.from_numpy(payload), group=self._group, group_src=0)
        if self._group.rank() != 0:
            offset = 0
            for block in blocks:
                block[:] = payload[offset : offset + len(block)]
                offset += len(block)
            with torch.no_grad():
                for difference, copy in zip(batch, copies, strict=True):
                    self._warn_if_large(difference, copy)
                    difference.tensor.copy_(copy)
        return len(payload)

    def _warn_if_large(self, difference: _Difference, correct: Tensor) -> None:
        """Report a difference that rounding cannot explain, which the repair would otherwise hide."""
        if self._has_warned or not isinstance(difference.tensor, nn.Parameter):
            return
        error = (download(difference.tensor) - correct).abs().max().item()
        tolerance = max(TOLERANCE, ROUNDING_STEPS * torch.finfo(correct.dtype).eps)
        if not error <= tolerance * correct.abs().max().item():
            self._has_warned = True
            warnings.warn(
                f"keep_in_sync: {difference.name} on rank {self._group.rank()} differed from rank 0 by "
                f"{error:.3g}, which is more than rounding explains. Rank 0's values were kept. Check that "
                "all ranks use the same learning rate, schedule and gradient clipping.",
                RuntimeWarning,
                stacklevel=1,
            )


def keep_in_sync(model: nn.Module, optimizer: Optimizer, *, every: int = 100) -> ReplicaSync:
    """Keep the replicas of a DDP model bitwise identical on machines with different processors.

    All ranks get the same gradients, but PyTorch's optimizers round differently on different CPUs and GPUs,
    so the parameters slowly drift apart. After every `every` calls of `optimizer.step()`, the ranks compare
    digests of their parameters and optimizer state, and rank 0 sends the parts that differ. If nothing
    differs, each rank sends 32 bytes.

    Call this on all ranks. All ranks must take the same number of steps, so it cannot be combined with DDP's
    `join()`. A `Team` does not need it.

    Args:
        model: The `DistributedDataParallel` model, which may be compiled.
        optimizer: The optimizer that updates the model.
        every: The number of optimizer steps between comparisons. In between, replicas can differ by rounding.

    Returns:
        A `ReplicaSync`. Its `sync()` makes the replicas identical at once, for example after the last step.

    Raises:
        ConfigError: If the model is not a DDP model, the optimizer does not update it, or `every` is not a
            positive integer.

    Example:
        ```python
        ddp = DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(ddp.parameters())
        frogzmq.keep_in_sync(ddp, optimizer)
        ```
    """
    ddp = getattr(model, "_orig_mod", model)  # the module that `torch.compile` wrapped
    if not isinstance(ddp, DistributedDataParallel):
        raise ConfigError(
            f"keep_in_sync needs a DistributedDataParallel model, but got {type(model).__name__}. Pass the "
            "object that DistributedDataParallel(model) returned."
        )
    if isinstance(every, bool) or not isinstance(every, int) or every < 1:
        raise ConfigError(f"keep_in_sync: every must be a positive number of steps, but is {every!r}.")
    groups = getattr(optimizer, "param_groups", None)
    if groups is None:
        raise ConfigError(
            f"keep_in_sync needs an optimizer, but got {type(optimizer).__name__}. With several optimizers, "
            "call it once for each."
        )
    parameters = {id(parameter) for parameter in ddp.parameters()}
    if not any(id(parameter) in parameters for group in groups for parameter in group["params"]):
        raise ConfigError(
            "keep_in_sync: the optimizer updates none of the model's parameters. Pass the optimizer that was "
            "created from this model's parameters()."
        )
    # Accelerate and Lightning wrap the optimizer, and the step hooks belong to the inner one.
    return ReplicaSync(ddp, getattr(optimizer, "optimizer", optimizer), every)


def _digest(data: bytes | memoryview) -> bytes:
    return blake3(data).digest(DIGEST_BYTES)


def _block_digests(tensor: Tensor) -> bytes:
    tensor = tensor.detach()
    data: Bytes = as_bytes(tensor if is_plain(tensor) else download(tensor))
    starts = range(0, len(data), BLOCK_BYTES)
    return b"".join(_digest(data[start : start + BLOCK_BYTES].data) for start in starts)


def _as_tensor(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())


def _batches(differences: Iterator[_Difference]) -> Iterator[list[_Difference]]:
    batch: list[_Difference] = []
    size = 0
    for difference in differences:
        batch.append(difference)
        size += difference.tensor.nbytes
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
