"""The ``ProcessGroup`` that torch calls: collectives, send and recv, capability queries and shutdown.

Each call is validated, posted as an operation, and answered with a ``Work``. Invalid arguments raise an error
before anything is sent, so the other ranks keep waiting for this rank's next call.

The collectives behave as documented for the ``torch.distributed`` functions. Those functions wrap a list of
tensors in another list, so it arrives here as ``[[t_0, .., t_n-1]]``. torch uses several names for some
methods; see ``METHOD_ALIASES``.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn, TypeAlias, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch._C._distributed_c10d import (
    ErrorType,
    Store,
    _allow_inflight_collective_as_graph_input,
    _register_work,
)

from frogzmq.backend import NAME, Duration, caller_local, to_seconds
from frogzmq.backend.buffers import Buffers, buffers_for, check_output, dtype_name, premultiplied
from frogzmq.backend.errors import (
    BadTensor,
    GroupBroken,
    UnsupportedError,
    UnsupportedType,
    as_torch_errors,
    collective,
    to_torch_error,
    untraced,
)
from frogzmq.backend.reconfigure import GroupParticipant, parse_handles, update_rank_maps
from frogzmq.backend.work import CompositeWork, FrogWork, GroupWork, count_step
from frogzmq.base.text import inflect
from frogzmq.base.types import DTYPES, Descriptor, OpKind, ReduceOp, unsupported_reason
from frogzmq.devices.accelerator import available_accelerator
from frogzmq.devices.conversion import as_bytes, as_carrier_dtype, is_plain, read_bytes
from frogzmq.devices.staging import Staging
from frogzmq.devices.streams import wait_for_queued_work
from frogzmq.devices.transfers import download, overwrite
from frogzmq.errors import DeadlineExceeded, Mismatch
from frogzmq.errors import FrogError as PlainError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.lifecycle import summarize_error
from frogzmq.fabric.core.events import ANY_RANK

Tensor: TypeAlias = torch.Tensor
Tensors: TypeAlias = Sequence[torch.Tensor]
W = TypeVar("W", bound=GroupWork)
Timeout: TypeAlias = Duration | None

METHOD_ALIASES = {
    "allreduce": ["allreduce_sparse"],
    "all_gather_single": ["all_gather_into_tensor", "_allgather_base"],
    "all_gather_single_coalesced": ["allgather_into_tensor_coalesced"],
    "gather_single": ["gather_into_tensor"],
    "reduce_scatter_single": ["reduce_scatter_tensor", "_reduce_scatter_base"],
    "reduce_scatter_single_coalesced": ["reduce_scatter_tensor_coalesced"],
    "all_to_all_single": ["alltoall_base"],
    "recv_anysource": ["recvAnysource"],
    "_start_coalescing": ["start_coalescing"],
    "_end_coalescing": ["end_coalescing"],
    "rank": ["getRank"],
    "size": ["getSize"],
    "setGroupName": ["_set_group_name"],
    "setGroupDesc": ["_set_group_desc"],
    "set_timeout": ["_set_default_timeout"],
    "_get_backend": ["get_backend"],
    "unregister_pre_hook": ["unregister_post_hook", "unregister_abort_hook"],
}
"""Maps a method to the other names under which torch calls it, depending on the release and on the caller."""

_MEMBERSHIP_ADVICE = (
    "Create another group with new_group(), or change this group's members with reconfigure()."
)
_MEMORY_ADVICE = (
    "Process groups do not manage tensor memory. Use torch's allocator, for example torch.empty()."
)
_HOOKS_ADVICE = (
    "torch's process group hooks cannot observe this backend. Use torch.profiler or frogzmq.receipts()."
)
UNSUPPORTED_METHODS = {
    "splitGroup": _MEMBERSHIP_ADVICE,
    "split_group": _MEMBERSHIP_ADVICE,
    "split": _MEMBERSHIP_ADVICE,
    "shrink": _MEMBERSHIP_ADVICE,
    "mergeRemoteGroup": _MEMBERSHIP_ADVICE,
    "merge_remote_group": _MEMBERSHIP_ADVICE,
    "merge": _MEMBERSHIP_ADVICE,
    "allocate_tensor": _MEMORY_ADVICE,
    "memory_stats": _MEMORY_ADVICE,
    "suspend": _MEMORY_ADVICE,
    "resume": _MEMORY_ADVICE,
    "setUsePgForSymmMemRendezvous": _MEMORY_ADVICE,
    "new_window": "One-sided communication is not available. Use send() and recv().",
    "register_pre_hook": _HOOKS_ADVICE,
    "register_post_hook": _HOOKS_ADVICE,
    "register_abort_hook": _HOOKS_ADVICE,
    "_register_on_completion_hook": "Use Work.get_future().then() instead.",
    "_enable_collectives_timing": "Use torch.profiler instead.",
    "_start_time_estimate": "Use torch.profiler instead.",
    "_end_time_estimate": "Use torch.profiler instead.",
    "_wait_for_pending_works": "Wait for each Work, or call barrier().",
}
"""Maps each unsupported method to the advice that its error message gives."""

_REDUCE_OPS = {
    int(getattr(dist.ReduceOp, name)): ReduceOp[name]
    for name in ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR", "PREMUL_SUM")
}
_OP_NAMES = {kind: kind.name.lower() for kind in OpKind}
_BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
_EMPTY = np.empty(0, np.uint8)
_CPU = torch.device("cpu")
_MAX_CACHED_DESCRIPTORS = 4096

# The `tag` of a user's `send` or `recv` ranges from 0 to MAX_TAG. `_all_to_all_uneven` and
# `monitored_barrier` send their own messages with higher tags: base + (call number & TAG_COUNTER_MASK).
MAX_TAG = (1 << 31) - 1
ALL_TO_ALL_TAG_BASE = 1 << 31
BARRIER_TAG_BASE = (1 << 31) + (1 << 30)
TAG_COUNTER_MASK = (1 << 30) - 1

# ProcessGroup is the only base class that Python can subclass in torch 2.13, and it also works in 2.14. It is
# typed as Any because torch's stubs are out of date.
_Base: Any = dist.ProcessGroup


class FrogProcessGroup(_Base):  # type: ignore[misc]
    """A torch process group backed by frogzmq. ``reconfigure`` changes its members in place.

    The ``opts`` argument of a collective is torch's options object or None. It holds the reduce op, the root
    rank, the timeout, and whether the call is asynchronous.
    """

    # The backend name that the user requested: "gloo" if created through that alias.
    requested_backend = NAME

    def __init__(self, group: GroupHandle, store: Store, name: str, membership: GroupParticipant) -> None:
        _Base.__init__(self, group.rank, group.size)
        self._group = group
        # torch holds no Python reference to a store implemented in Python, so this one keeps it alive.
        self._store = store
        self._name = name
        self._desc = "undefined"
        self.membership = membership
        self._descriptors: dict[Any, Descriptor] = {}
        self._batch: list[Any] | None = None  # The works of the open coalescing block, if there is one.
        # Call counters that give each uneven all-to-all and each monitored barrier a distinct message tag.
        self._all_to_all_calls = self._monitored_barrier_calls = 0

    # ----------------------------------------------------------- reductions and broadcast
    @collective("all_reduce")
    def allreduce(self, tensors: Any, opts: Any = None, timeout: Timeout = None) -> GroupWork:
        tensor = _single_tensor(tensors)
        if tensor.is_sparse:
            reduce = _reduce_of(opts)
            timeout_s = _timeout_of(opts, timeout)
            return self._track_work(all_reduce_sparse(self._group, tensor, reduce, timeout_s))
        descriptor, contribution = self._prepare_reduction(OpKind.ALL_REDUCE, tensor, opts)
        return self._post_tensor(descriptor, contribution, [tensor], opts, timeout)

    @collective("all_reduce_coalesced")
    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> FrogWork:
        if not tensors:
            raise BadTensor("requires non-empty tensor list")
        if any(t.dtype != tensors[0].dtype for t in tensors):
            raise BadTensor(
                f"All tensors must have the same dtype, but got {[str(t.dtype) for t in tensors]}."
            )
        pairs = [self._prepare_reduction(OpKind.ALL_REDUCE, tensor, opts) for tensor in tensors]
        descriptor = _flattened(pairs[0][0], sum(tensor.numel() for tensor in tensors))
        buffers = buffers_for([contribution for _, contribution in pairs], tensors, in_place=True)
        return self._post(descriptor, buffers, list(tensors), opts)

    @collective("reduce")
    def reduce(self, tensors: Any, opts: Any = None, op: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single_tensor(tensors)
        root = self._root_of(opts)
        reduce_opts = opts if op is None else op
        descriptor, contribution = self._prepare_reduction(OpKind.REDUCE, tensor, reduce_opts, root)
        outputs = [tensor] if root == self._group.rank else []
        return self._post_tensor(descriptor, contribution, outputs, opts, timeout)

    @collective("broadcast")
    def broadcast(self, tensors: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single_tensor(tensors)
        root = self._root_of(opts)
        descriptor = self._describe(OpKind.BROADCAST, ReduceOp.NONE, tensor, root)
        if root == self._group.rank:  # The root only sends, so it gets no output buffers.
            buffers = buffers_for([tensor], [])
        else:
            old_contents = (
                [tensor] if self._group.compares_output(descriptor) and not is_plain(tensor) else []
            )
            buffers = buffers_for(old_contents, [tensor], in_place=True)._replace(src=None)
        return self._post(descriptor, buffers, [tensor], opts, timeout)

    # ------------------------------------------------------------------------- gathering
    @collective("all_gather")
    def allgather(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        """All-gather into a tensor list. If input sizes differ by rank, output i has rank i's size."""
        tensor = _single_tensor(inputs)
        outs = _tensor_list(outputs, "output")
        counts = [out.numel() for out in outs]
        if len(outs) != self._group.size or len(set(counts)) == 1:
            self._check_list(outs, tensor)
            descriptor = self._describe(OpKind.ALL_GATHER, ReduceOp.NONE, tensor)
            return self._post_tensor(descriptor, tensor, outs, opts, timeout)
        own_output = outs[self._group.rank]
        if own_output.shape != tensor.shape or any(out.dtype != tensor.dtype for out in outs):
            raise BadTensor(
                f"invalid output tensor list: The output for this rank is {_format_shapes([own_output])} and "
                f"the output dtypes are {sorted({str(o.dtype) for o in outs})}, but both must match the "
                f"input, which is {_format_shapes([tensor])}."
            )
        name = dtype_name(tensor)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, name, (sum(counts),), splits=tuple(counts))
        return self._post_tensor(descriptor, tensor, outs, opts, timeout)

    @collective("all_gather_into_tensor")
    def all_gather_single(
        self, output: Tensor, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        self._check_gather_output(output, tensor)
        descriptor = self._describe(OpKind.ALL_GATHER, ReduceOp.NONE, tensor)
        return self._post_tensor(descriptor, tensor, [output], opts, timeout)

    @collective("all_gather_coalesced")
    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> FrogWork:
        if len(outputs) != self._group.size:
            raise BadTensor(
                f"Expected one output list per rank, but got {len(outputs)} for {self._group.size} ranks."
            )
        for rank, row in enumerate(outputs):
            if [(t.dtype, t.shape) for t in row] != [(t.dtype, t.shape) for t in inputs]:
                raise BadTensor(
                    f"Output list {rank} must match the inputs, but it holds {_format_shapes(row)} and the "
                    f"inputs are {_format_shapes(inputs)}."
                )
        outs = [tensor for row in outputs for tensor in row]
        return self._gather_bytes(inputs, outs, outs, opts)

    @collective("all_gather_into_tensor_coalesced")
    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> FrogWork:
        size = self._group.size
        if len(outputs) != len(inputs):
            raise BadTensor(
                f"Expected one output per input, but got {len(outputs)} outputs for {len(inputs)} inputs."
            )
        for output, tensor in zip(outputs, inputs, strict=True):
            self._check_gather_output(output, tensor)
        # A rank's contribution is the concatenation of all its inputs, so the result holds row 0 of every
        # output, then row 1 of every output, and so on.
        rows = [output.detach().view(-1).view(size, -1) for output in outputs]
        return self._gather_bytes(inputs, [row[r] for r in range(size) for row in rows], outputs, opts)

    def _gather_bytes(self, inputs: Tensors, rows: Tensors, outputs: Tensors, opts: Any) -> FrogWork:
        """All-gather tensors of any dtypes as raw bytes into ``rows``, which are views of ``outputs``."""
        if not inputs:
            raise BadTensor("requires non-empty tensor list")
        for tensor in inputs:
            dtype_name(tensor)  # Raises if the tensor is not supported.
        nbytes = sum(tensor.nbytes for tensor in inputs)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (nbytes,))
        return self._post(descriptor, buffers_for(inputs, rows), list(outputs), opts)

    @collective("gather")
    def gather(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single_tensor(inputs)
        root = self._root_of(opts)
        outs = self._root_tensors(root, outputs, tensor, "output")
        descriptor = self._describe(OpKind.GATHER, ReduceOp.NONE, tensor, root)
        return self._post_tensor(descriptor, tensor, outs, opts, timeout)

    @collective("gather_single")
    def gather_single(
        self, output: Tensor | None, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        root = self._root_of(opts)
        outs = list[Tensor]()
        if root == self._group.rank:
            if output is None:
                raise BadTensor("The root rank must pass an output tensor.")
            self._check_gather_output(output, tensor)
            outs = [output]
        descriptor = self._describe(OpKind.GATHER, ReduceOp.NONE, tensor, root)
        return self._post_tensor(descriptor, tensor, outs, opts, timeout)

    # ------------------------------------------------------------------------ scattering
    @collective("scatter")
    def scatter(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        output = _single_tensor(outputs)
        root = self._root_of(opts)
        ins = self._root_tensors(root, inputs, output, "input")
        descriptor = self._describe(OpKind.SCATTER, ReduceOp.NONE, output, root)
        return self._post(descriptor, buffers_for(ins, [output]), [output], opts, timeout)

    @collective("reduce_scatter")
    def reduce_scatter(
        self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        """Reduce-scatter a tensor list. The tensors may differ in size if all ranks use the same sizes."""
        output = _single_tensor(outputs)
        ins = _tensor_list(inputs, "input")
        if len(ins) != self._group.size:
            raise BadTensor(
                f"Expected one input tensor per rank, but got {len(ins)} for {self._group.size} ranks."
            )
        own_input = ins[self._group.rank]
        if own_input.numel() != output.numel() or any(t.dtype != output.dtype for t in ins):
            raise BadTensor(
                f"The output is {_format_shapes([output])}, but the input for this rank is "
                f"{_format_shapes([own_input])} and the input dtypes are "
                f"{sorted({str(t.dtype) for t in ins})}. They must match the output."
            )
        output_descriptor = self._describe(OpKind.REDUCE_SCATTER, _reduce_of(opts), output)
        # Pass the splits even if they are equal, so that each tensor of the list is reduced separately. With
        # the reduction order `gloo`, this affects the floating-point result.
        counts = [tensor.numel() for tensor in ins]
        descriptor = _flattened(output_descriptor, sum(counts), tuple(counts))
        if output_descriptor.reduce == ReduceOp.PREMUL_SUM:
            ins = [premultiplied(tensor, opts) for tensor in ins]
        return self._post(descriptor, buffers_for(ins, [output]), [output], opts, timeout)

    @collective("reduce_scatter_tensor")
    def reduce_scatter_single(
        self, output: Tensor, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        expected = output.numel() * self._group.size
        if tensor.numel() != expected or tensor.dtype != output.dtype:
            raise BadTensor(
                f"The input must have {expected} elements of {output.dtype} for an output of shape "
                f"{tuple(output.shape)}, but it has shape {tuple(tensor.shape)} and dtype {tensor.dtype}. "
                f"The group has {self._group.size} ranks."
            )
        descriptor, contribution = self._prepare_reduction(OpKind.REDUCE_SCATTER, tensor, opts)
        if tensor.dim() != 1:  # Flatten, because ranks may pass the same data in different shapes.
            descriptor = _flattened(descriptor, expected)
        return self._post(descriptor, buffers_for([contribution], [output]), [output], opts, timeout)

    @collective("reduce_scatter_tensor_coalesced")
    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> CompositeWork:
        if not inputs or len(outputs) != len(inputs):
            raise BadTensor(
                "Expected at least one input and one output per input, "
                f"but got {len(outputs)} outputs for {len(inputs)} inputs."
            )
        works = [self.reduce_scatter_single(o, i, opts) for o, i in zip(outputs, inputs, strict=True)]
        return CompositeWork(works, list(outputs), "reduce_scatter")

    # ------------------------------------------------------------------------ all to all
    @collective("all_to_all")
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> CompositeWork:
        size = self._group.size
        if len(outputs) != size or len(inputs) != size:
            raise BadTensor(
                "Expected one input and one output per rank, "
                f"but got {len(inputs)} inputs and {len(outputs)} outputs for {size} ranks."
            )
        return self._all_to_all_uneven(list(outputs), list(inputs), list(outputs), opts)

    @collective("all_to_all_single")
    def all_to_all_single(
        self,
        output: Tensor,
        tensor: Tensor,
        output_splits: Sequence[int] | None = None,
        input_splits: Sequence[int] | None = None,
        opts: Any = None,
        timeout: Timeout = None,
    ) -> GroupWork:
        size = self._group.size
        if output.dtype != tensor.dtype:
            raise BadTensor(f"The output has dtype {output.dtype}, but the input has dtype {tensor.dtype}.")
        if not output.is_contiguous():
            raise BadTensor(f"The output must be contiguous, but its strides are {output.stride()}.")
        if output_splits or input_splits:
            outs = _split_rows(output, output_splits, size, "output")
            ins = _split_rows(tensor, input_splits, size, "input")
            return self._all_to_all_uneven(outs, ins, [output], opts)
        if tensor.numel() != output.numel() or (tensor.dim() and tensor.shape[0] % size):
            raise BadTensor(
                f"An input of shape {tuple(tensor.shape)} and an output of shape {tuple(output.shape)} "
                f"cannot be split evenly across {size} ranks. Pass input_split_sizes and output_split_sizes."
            )
        descriptor = self._describe(OpKind.ALL_TO_ALL, ReduceOp.NONE, tensor)
        if tensor.dim() != 1:
            descriptor = _flattened(descriptor, tensor.numel())
        return self._post(descriptor, buffers_for([tensor], [output]), [output], opts, timeout)

    def _all_to_all_uneven(
        self, outs: list[Tensor], ins: list[Tensor], outputs: list[Tensor], opts: Any
    ) -> CompositeWork:
        """Run an all-to-all with blocks of arbitrary sizes, as point-to-point messages.

        It cannot be planned as one collective, because each rank knows only the sizes that it sends and
        receives. A rank gets an error if a block does not have the size that it expects.

        ``ins`` and ``outs`` hold one block per rank. ``outputs`` are the tensors that the ``Work`` returns.
        """
        rank = self._group.rank
        size = self._group.size
        for index, tensor in enumerate([*ins, *outs]):
            if tensor.dtype != ins[0].dtype:
                raise BadTensor(
                    f"All tensors must have the same dtype, but tensor {index} is {tensor.dtype} and the "
                    f"first input is {ins[0].dtype}."
                )
        if ins[rank].numel() != outs[rank].numel():
            raise BadTensor(
                f"This rank sends {ins[rank].numel()} elements to itself but expects {outs[rank].numel()}."
            )
        dtype_name(ins[0])  # Raises if the tensor is not supported.
        timeout_s = _timeout_of(opts, None)
        others = [r % size for r in range(rank + 1, rank + size)]
        for r in others:
            if not is_plain(outs[r]):
                check_output(outs[r])
        tag = ALL_TO_ALL_TAG_BASE + (self._all_to_all_calls & TAG_COUNTER_MASK)
        self._all_to_all_calls += 1
        output_storages = {out.untyped_storage().data_ptr() for out in outs}
        if any(tensor.untyped_storage().data_ptr() in output_storages for tensor in ins):
            # Incoming blocks must not overwrite inputs that have not been sent yet.
            ins = [as_carrier_dtype(tensor.detach()).clone().view(tensor.dtype) for tensor in ins]
        own_output = as_carrier_dtype(outs[rank].detach())
        overwrite(own_output, as_carrier_dtype(ins[rank].detach()).view_as(own_output))
        if not others:  # Otherwise the blocks that arrive are written after this one.
            wait_for_queued_work([own_output.device])
        works = [self._receive(outs[r], r, tag, timeout_s, "all_to_all") for r in others]
        works += [self._send(ins[r], r, tag, timeout_s, "all_to_all") for r in others]
        return self._track_work(CompositeWork(works, outputs, "all_to_all"))

    # -------------------------------------------------------------------------- barriers
    @collective("barrier")
    def barrier(self, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        """Post a barrier. It completes once all ranks have called it and all earlier ops have completed."""
        if isinstance(opts, timedelta | float | int):  # torch has the overload barrier(timeout).
            timeout = opts
            opts = None
        timeout_s = _timeout_of(opts, timeout)
        staging = Staging.for_barrier()
        finish = staging.write_back if staging else None
        op = self._group.post(
            _BARRIER, None, (), timeout_s=timeout_s, finish=finish, fence=True, waits=_is_synchronous(opts)
        )
        return FrogWork(op, [], "barrier", staging=staging)

    @collective("monitored_barrier")
    def monitored_barrier(self, timeout: Timeout = None, wait_all_ranks: bool = False, **_: object) -> None:
        """Block until all ranks have arrived. Each rank reports to rank 0 and waits for its reply.

        Raises:
            GroupBroken: If a rank does not arrive in time. On rank 0, the error names the first missing rank,
                or all of them with ``wait_all_ranks``. On the other ranks it refers to rank 0's log. The
                messages match those of torch's Gloo backend.
        """
        group = self._group
        messages = self._group.messages
        self._monitored_barrier_calls += 1
        tag = BARRIER_TAG_BASE + (self._monitored_barrier_calls & TAG_COUNTER_MASK)
        seconds = group.timeout_s if timeout is None else max(0.0, to_seconds(timeout))
        if group.rank == 0:
            self._await_reports(tag, seconds, wait_all_ranks)
            for rank in range(1, group.size):
                messages.send(rank, tag, "uint8", _EMPTY, seconds).wait()
            return
        try:
            messages.send(0, tag, "uint8", _EMPTY, seconds).wait()
            messages.receive(0, tag, "uint8", [], seconds).wait(seconds)
        except PlainError as error:
            raise GroupBroken(
                f"Rank {group.rank} successfully reached monitoredBarrier, but received errors while waiting "
                "for send/recv from rank 0. Please check rank 0 logs for faulty rank.\n Original exception: "
                f"\n{to_torch_error(error)}"
            ) from None

    def _await_reports(self, tag: int, seconds: float, wait_all_ranks: bool) -> None:
        """Wait on rank 0 until every other rank has reported to the monitored barrier."""
        deadline = time.monotonic() + seconds
        messages = self._group.messages
        reports = {r: messages.receive(r, tag, "uint8", [], seconds) for r in range(1, self._group.size)}
        if seconds <= 0:
            raise GroupBroken("[Rank 0]: Rank 0 timed out in monitoredBarrier after 0 ms.")
        missing: list[str] = []
        reason = ""
        for rank, report in reports.items():
            try:
                report.wait(max(0.001, deadline - time.monotonic()))
            except PlainError as error:
                missing.append(str(rank))
                if not wait_all_ranks:
                    reason = "" if isinstance(error, DeadlineExceeded) else f": {error}"
                    break
        if missing:
            names = f"{inflect(len(missing), 'Rank')} {', '.join(missing)}"
            timeout_text = f"{round(seconds * 1000)} ms"
            raise GroupBroken(f"[Rank 0]: {names} failed to pass monitoredBarrier in {timeout_text}{reason}")

    # ------------------------------------------------------------ point-to-point messages
    @collective("send")
    def send(self, tensors: Any, dst: int, tag: int = 0) -> FrogWork:
        """Post a send. It completes when the tensor's memory can be reused."""
        tensor = _single_tensor(tensors)
        self._check_message(dst, tag, "destination")
        return self._send(tensor, dst, tag, None, "send")

    @collective("recv")
    def recv(self, tensors: Any, src: int, tag: int = 0) -> FrogWork:
        self._check_message(src, tag, "source")
        return self._receive(_single_tensor(tensors), src, tag, None, "recv")

    @collective("recv_anysource")
    def recv_anysource(self, tensors: Any, tag: int = 0) -> FrogWork:
        self._check_message(0, tag, "source")  # Rank 0 is always valid, so this checks only the tag.
        return self._receive(_single_tensor(tensors), ANY_RANK, tag, None, "recv")

    def _send(self, tensor: Tensor, dst: int, tag: int, timeout_s: float | None, name: str) -> FrogWork:
        dtype = dtype_name(tensor)
        src, _, staging = buffers_for([tensor], [])
        assert src is not None
        is_ready = staging is None or staging.read_unless_deferred(waits=False)
        message = self._group.messages.send(dst, tag, dtype, src, timeout_s, is_ready=is_ready)
        if staging is not None and not is_ready:
            staging.read_in_background(partial(self._group.mark_ready, message))
        return FrogWork(message, [tensor], name, staging=staging)

    def _receive(self, tensor: Tensor, src: int, tag: int, timeout_s: float | None, name: str) -> FrogWork:
        dtype = dtype_name(tensor)
        _, sinks, staging = buffers_for([], [tensor])
        finish = staging.write_back if staging else None
        message = self._group.messages.receive(src, tag, dtype, sinks, timeout_s, finish)
        return FrogWork(message, [tensor], name, staging=staging)

    # --------------------------------------------------------------------- coalescing blocks
    def _start_coalescing(self, device: torch.device) -> None:
        self._batch = []

    def _end_coalescing(self, device: torch.device) -> CompositeWork:
        batch = self._batch or []
        self._batch = None
        return CompositeWork(batch, [tensor for work in batch for tensor in work.outputs], "coalesced")

    # --------------------------------------------------------------- helpers shared by the collectives
    def _prepare_reduction(
        self, kind: OpKind, tensor: Tensor, opts: Any, root: int = -1
    ) -> tuple[Descriptor, Tensor]:
        """Return a reduction's descriptor and this rank's input, which is scaled first for PREMUL_SUM."""
        reduce = _reduce_of(opts)
        descriptor = self._describe(kind, reduce, tensor, root)
        return descriptor, tensor if reduce != ReduceOp.PREMUL_SUM else premultiplied(tensor, opts)

    def _describe(self, kind: OpKind, reduce: ReduceOp, tensor: Tensor, root: int = -1) -> Descriptor:
        """Validate the tensor for this op and return the op's descriptor, which is cached."""
        if tensor.is_nested:  # A nested tensor has no shape for the cache key, so reject it first.
            dtype_name(tensor)
        key = (kind, reduce, tensor.dtype, tensor.shape, root)
        if tensor.is_cpu and tensor.layout is torch.strided:
            cached = self._descriptors.get(key)
            if cached is not None:
                return cached
        try:
            name = dtype_name(tensor)
        # For a reduction, the final message also names the reduce op: "all_reduce(SUM): ...".
        except UnsupportedType as error:
            raise UnsupportedType(f"({reduce.name}): {error}" if reduce else str(error)) from None
        reason = unsupported_reason(kind, reduce, DTYPES[name])
        if reason is not None:
            raise UnsupportedType(reason)
        descriptor = Descriptor(kind, reduce, name, tuple(tensor.shape), root)
        if len(self._descriptors) >= _MAX_CACHED_DESCRIPTORS:
            self._descriptors.clear()
        self._descriptors[key] = descriptor
        return descriptor

    def _post_tensor(
        self, descriptor: Descriptor, tensor: Tensor, outs: list[Tensor], opts: Any, timeout: Timeout = None
    ) -> FrogWork:
        """Post an op with the input ``tensor``. Its result is written to ``outs``, which may be empty."""
        if len(outs) == 1 and outs[0] is tensor and is_plain(tensor):
            src = as_bytes(tensor)
            buffers = Buffers(src, (src,))
        elif descriptor.reduce != ReduceOp.NONE or not outs:
            buffers = buffers_for([tensor], outs, in_place=True)
        else:
            # A gather writes this rank's own bytes to its slot in the output. If the input already is that
            # slot, as it is with FSDP, it does not need to be copied.
            rank = self._group.rank
            own_slot = outs[0].data_ptr() + rank * tensor.nbytes if len(outs) == 1 else outs[rank].data_ptr()
            buffers = buffers_for([tensor], outs, safe_address=own_slot)
        return self._post(descriptor, buffers, outs or [tensor], opts, timeout)

    def _post(
        self,
        descriptor: Descriptor,
        buffers: Buffers,
        outputs: list[Tensor],
        opts: Any,
        timeout: Timeout = None,
    ) -> FrogWork:
        """Post an op and return its ``Work``, whose result is ``outputs``."""
        src, sinks, staging = buffers
        waits = _is_synchronous(opts)
        is_ready = staging is None or staging.read_unless_deferred(waits)
        op = self._group.post(
            descriptor,
            src,
            sinks,
            timeout_s=_timeout_of(opts, timeout),
            finish=staging.write_back if staging and sinks else None,
            waits=waits,
            reuse=descriptor.kind == OpKind.BROADCAST,
            is_ready=is_ready,
        )
        if staging is not None and not is_ready:
            staging.read_in_background(partial(self._group.mark_ready, op))
        count_step(self._group)
        return self._track_work(FrogWork(op, outputs, _OP_NAMES[descriptor.kind], descriptor.root, staging))

    def _track_work(self, work: W) -> W:
        """Add the work to the open coalescing block, if there is one.

        Under ``allow_inflight_collective_as_graph_input_ctx``, the work is also registered with torch, so
        that functional collectives can look it up by its output tensors.
        """
        if _allow_inflight_collective_as_graph_input():
            for tensor in work.outputs:
                _register_work(tensor, work)
        if self._batch is not None:
            self._batch.append(work)
        return work

    # ---------------------------------------------------------------------------- validation
    def _root_of(self, opts: Any) -> int:
        root = opts if isinstance(opts, int) else getattr(opts, "rootRank", 0)
        self._check_rank(root, "root")
        if getattr(opts, "rootTensor", 0) != 0:
            raise BadTensor(
                f"invalid root tensor {opts.rootTensor}. It must be 0, because each rank has one tensor."
            )
        return int(root)

    def _check_rank(self, rank: int, role: str) -> None:
        if not 0 <= rank < self._group.size:
            raise BadTensor(f"invalid {role} rank {rank}. The group has ranks 0 to {self._group.size - 1}.")

    def _check_message(self, rank: int, tag: int, role: str) -> None:
        self._check_rank(rank, role)
        if not 0 <= tag <= MAX_TAG:
            raise BadTensor(f"Tag must be nonnegative and at most {MAX_TAG}, but got {tag}.")

    def _check_gather_output(self, output: Tensor, tensor: Tensor) -> None:
        """Check that ``output`` can hold one copy of ``tensor`` per rank."""
        expected = tensor.numel() * self._group.size
        problem = ""
        if output.numel() != expected:
            problem = f"The output must have {expected} elements, but it has {output.numel()}"
        elif output.dtype != tensor.dtype:
            problem = f"The output has dtype {output.dtype}, but the input has dtype {tensor.dtype}"
        elif not output.is_contiguous():
            problem = f"The output must be contiguous, but its strides are {output.stride()}"
        if problem:
            raise BadTensor(
                f"{problem} (output shape {tuple(output.shape)}, input shape {tuple(tensor.shape)}, "
                f"{self._group.size} ranks)."
            )

    def _check_list(self, tensors: Tensors, like: Tensor, role: str = "output") -> None:
        """Check that ``tensors`` holds one tensor per rank, each with the dtype and shape of ``like``."""
        if len(tensors) != self._group.size:
            raise BadTensor(
                f"Got {len(tensors)} {role} tensors for {self._group.size} ranks. Pass one per rank."
            )
        for index, tensor in enumerate(tensors):
            if tensor.dtype != like.dtype or tensor.shape != like.shape:
                other = "input" if role == "output" else "output"
                raise BadTensor(
                    f"invalid {role} tensor list at index {index}: The tensor is {_format_shapes([tensor])}, "
                    f"but the {other} is {_format_shapes([like])}."
                )

    def _root_tensors(self, root: int, lists: Any, like: Tensor, role: str) -> list[Tensor]:
        """Return the validated tensors of ``[[t_0, .., t_n-1]]`` on the root rank, and none on the others."""
        if root == self._group.rank:
            tensors = _tensor_list(lists, role)
            self._check_list(tensors, like, role)
            return tensors
        if lists and (isinstance(lists[0], Tensor) or lists[0]):
            raise BadTensor(f"requires empty {role} on non-root rank {self._group.rank}")
        return []

    # --------------------------------------------------------- names, sizes and capabilities
    # torch queries both a ``ProcessGroup`` and the ``Backend`` that it returns for a device. This class plays
    # both roles. ``tests/backend/test_answers.py`` checks every attribute against the installed torch.
    supports_splitting = supports_shrinking = supports_coalescing = False
    supports_time_estimate = _supports_time_estimate = False
    supports_abort_hooks = supports_window = use_pg_for_symm_mem_rendezvous = False
    mem_allocator = None
    options: Any = None  # torch stores attributes on this if it believes the group is a Gloo group.

    def getBackendName(self) -> str:
        """Return the backend name for torch's C++ code, which is never "gloo".

        DDP's logger looks for a real Gloo backend in a group that reports "gloo", and aborts the process if
        it finds none.
        """
        return NAME

    def _get_backend_name(self) -> str:
        """Return the backend name for torch's Python code, which only compares it with "gloo".

        Callers such as FSDP take any other name to mean that there is a GPU. A machine without a GPU
        therefore reports "gloo".
        """
        return self.requested_backend if available_accelerator() else "gloo"

    def name(self) -> str:
        return self.requested_backend

    def rank(self) -> int:
        return self._group.rank

    def size(self) -> int:
        return self._group.size

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._desc

    def setGroupDesc(self, desc: str) -> None:
        self._desc = desc

    group_name = property(getGroupName)
    group_desc = property(getGroupDesc)

    def get_group_store(self) -> Store:
        return self._store

    @property
    def _device_types(self) -> list[torch.device]:
        # While it creates a group, torch 2.16 attaches its flight recorder to the C++ backend of each device.
        # This group has no such backend.
        if caller_local("_new_process_group_helper", "pg") is self:
            return []
        accelerator = available_accelerator()
        return [_CPU] if accelerator is None else [_CPU, accelerator]

    def _get_backend(self, device: torch.device) -> FrogProcessGroup:
        return self

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        return False

    def set_timeout(self, timeout: Duration) -> None:
        self._group.timeout_s = to_seconds(timeout)

    def get_error(self) -> ErrorType:
        error = self._group.error()
        if error is None:
            return ErrorType.SUCCESS
        return ErrorType.TIMEOUT if isinstance(error, DeadlineExceeded) else ErrorType.COMM_ERROR

    def _ignore(self, *_: object, **more: object) -> None: ...

    # torch ignores this call on backends that do not support it. Use `set_timeout` instead.
    _add_ephemeral_timeout = _ignore
    eager_connect_single_device = _ignore  # A group is connected as soon as it is created.
    unregister_pre_hook = _ignore  # Hooks cannot be registered.
    _set_group_uid = _ignore  # The UID labels torch's logs. frogzmq's logs use the group name.
    _set_sequence_number_for_group = _ignore  # Operations are always numbered from 1.

    def _get_sequence_number_for_group(self) -> int:
        return self._group.seq

    # --------------------------------------------------------------------- reconfiguration
    supports_reconfigure = True

    def get_reconfigure_handle(self) -> str:
        """Return the handle that other processes pass to ``reconfigure`` to form a group with this one.

        The handle is valid until the peer on this machine exits.
        """
        with as_torch_errors():
            return self.membership.handle()

    def reconfigure(
        self,
        opts: Any = None,
        *,
        uuid: int | None = None,
        handles: Collection[str | bytes] = (),
        timeout: Timeout = None,
    ) -> CompositeWork:
        """Replace the members of this group with the processes identified by ``handles``.

        As with Gloo, the call blocks until all members have joined. If they do not join in time, this process
        has still left the old group, and a later call may succeed.

        Args:
            opts: torch 2.14's ``ReconfigureOptions``, as an alternative to the keyword arguments.
            uuid: An integer that is equal on all members and has not been used on this group before.
            handles: The result of ``get_reconfigure_handle()`` from every member, including this process. A
                list assigns ranks by position. A set orders the members by their previous ranks.
            timeout: How long to wait for the other members. Defaults to the group's timeout.

        Returns:
            A ``Work`` that is already complete.

        Raises:
            ConfigError: If ``uuid`` or ``handles`` is invalid. The group is unchanged.
            VersionMismatch: If a handle was created with a different protocol version.
        """
        if opts is not None:
            if not hasattr(opts, "handles"):
                raise TypeError(
                    "reconfigure() takes either ReconfigureOptions or the keyword arguments uuid and handles."
                )
            uuid = opts.uuid
            handles = opts.handles
        timeout_s = _timeout_of(opts, timeout) or self._group.timeout_s
        old_members = self.membership.request.members
        with as_torch_errors():
            parsed = parse_handles(handles)
            self._group = self.membership.switch_group(self._group, uuid, parsed, timeout_s)
        # The counters determine message tags, so they must be equal on all members. A new member's are zero.
        self._all_to_all_calls = self._monitored_barrier_calls = 0
        self._batch = None
        update_rank_maps(self, old_members, parsed)
        return CompositeWork([], [], "reconfigure")

    # --------------------------------------------------------------------------- shutdown
    def shutdown(self) -> None:
        """Leave the group. Idempotent.

        Inputs that were already submitted are delivered, and operations still in flight on this rank fail. If
        this is called while an exception propagates, for example in a ``finally`` block, the exception is
        reported to the other ranks.

        Raises:
            Mismatch: If the other ranks called a different operation than this rank, and this rank has not
                noticed because it only sent an input and did not wait for a result.
            DeadlineExceeded: If this is the last group, and the peer has not read this rank's sends in time.
        """
        error = sys.exc_info()[1]
        reason = "destroyed" if error is None else f"destroyed after {summarize_error(error)}"
        self.membership.destroyed = True
        self._leave_and_release(lambda: self._group.close(reason))

    def abort(self) -> None:
        """Leave the group immediately. Other ranks' in-flight ops fail. ``reconfigure`` may follow."""
        self._leave_and_release(lambda: self._group.leave(False, "aborted"))

    @as_torch_errors()
    def _leave_and_release(self, leave: Callable[[], None]) -> None:
        if self.membership.released or self._group.client.forked:
            return
        try:
            leave()
        except Mismatch:
            raise
        except PlainError:
            pass  # The peer is gone, so the group no longer exists.
        finally:
            self.membership.release()


def _unsupported_method(name: str, advice: str) -> Callable[..., NoReturn]:
    """Create the method ``name``, which raises ``UnsupportedError`` with ``advice``."""

    def raise_unsupported(self: FrogProcessGroup, *args: object, **kwargs: object) -> NoReturn:
        raise UnsupportedError(f"{name}: This method is not supported by frogzmq. {advice}")

    return raise_unsupported


for _name, _aliases in METHOD_ALIASES.items():
    for _alias in _aliases:
        setattr(FrogProcessGroup, _alias, getattr(FrogProcessGroup, _name))
for _name, _advice in UNSUPPORTED_METHODS.items():
    setattr(FrogProcessGroup, _name, _unsupported_method(_name, _advice))
untraced(FrogProcessGroup)


def _single_tensor(tensors: Any) -> Tensor:
    """Return the only tensor of an argument that torch may pass either bare or in a list."""
    if isinstance(tensors, Tensor):
        return tensors
    if len(tensors) == 1 and isinstance(tensors[0], Tensor):
        return tensors[0]
    if not tensors:
        raise BadTensor("requires non-empty tensor list")
    raise BadTensor(f"Expected one tensor per rank, but got {len(tensors)}. Each rank can use one device.")


def _tensor_list(lists: Any, role: str) -> list[Tensor]:
    """Return the tensors of ``[[t_0, .., t_n-1]]``. The inner list alone is accepted too."""
    if lists and isinstance(lists[0], Tensor):
        return list(lists)
    if len(lists) != 1:
        raise BadTensor(f"requires a single-element {role} list containing a list with tensors")
    return list(lists[0])


def _split_rows(tensor: Tensor, splits: Sequence[int] | None, size: int, role: str) -> list[Tensor]:
    """Split ``tensor`` along dimension 0 into one view per rank, evenly if ``splits`` is empty."""
    rows = tensor.shape[0] if tensor.dim() else 0
    counts = list(splits) if splits else [rows // size] * size
    if len(counts) != size or any(n < 0 for n in counts) or sum(counts) != rows:
        raise BadTensor(
            f"The {role} split sizes {counts} do not divide {rows} rows among {size} ranks. Pass one "
            "nonnegative size per rank, adding up to the number of rows."
        )
    return list(torch.split(tensor.detach(), counts))


def _format_shapes(tensors: Tensors) -> str:
    return ", ".join(f"{tensor.dtype}{list(tensor.shape)}" for tensor in tensors)


def _flattened(descriptor: Descriptor, count: int, splits: tuple[int, ...] = ()) -> Descriptor:
    """Return a copy of ``descriptor`` for a one-dimensional tensor of ``count`` elements, without a root."""
    return Descriptor(descriptor.kind, descriptor.reduce, descriptor.dtype, (count,), splits=splits)


def _reduce_of(opts: Any) -> ReduceOp:
    if opts is None:
        return ReduceOp.SUM
    torch_op = getattr(opts, "reduceOp", opts)
    number = int(getattr(torch_op, "op", torch_op))
    reduce = _REDUCE_OPS.get(number)
    if reduce is None:
        name = getattr(getattr(torch_op, "op", torch_op), "name", str(torch_op))
        raise UnsupportedError(
            f"The reduce op {name} is not supported. The known ops are {', '.join(ReduceOp.__members__)}."
        )
    return reduce


def _is_synchronous(opts: Any) -> bool:
    return getattr(opts, "asyncOp", True) is False


def _timeout_of(opts: Any, timeout: Timeout) -> float | None:
    """Return the call's timeout in seconds, or None to use the group's. torch encodes "unset" as -1 ms."""
    duration = timeout if timeout is not None else getattr(opts, "timeout", None)
    if duration is None:
        return None
    seconds = to_seconds(duration)
    return seconds if seconds > 0 else None


# ------------------------------------------------------------------------------------ sparse tensors
def all_reduce_sparse(
    group: GroupHandle, tensor: torch.Tensor, reduce: ReduceOp, timeout_s: float | None
) -> CompositeWork:
    """Sum sparse COO tensors across ranks, in place. DDP needs this for embeddings with ``sparse=True``.

    Ranks hold different numbers of rows, so they first exchange their row counts. They then all-gather the
    indices and values, and each rank adds them in rank order. This call blocks on the exchange of counts,
    because the gathers depend on it and must be posted before any later operation on the group.
    """
    if reduce != ReduceOp.SUM:
        raise UnsupportedType(f"Sparse tensors support only SUM, but got {reduce.name}.")
    coalesced = tensor.detach().coalesce()
    indices = download(coalesced.indices().t())
    values = download(coalesced.values())
    dtype_name(values)  # Raises if the dtype is not supported.
    counts = _gather_row_counts(group, tensor, len(values), timeout_s)
    works: list[FrogWork] = []

    def post_all_gather(rows: torch.Tensor) -> torch.Tensor:
        out = torch.empty((sum(counts), *rows.shape[1:]), dtype=rows.dtype, device="cpu")
        splits = tuple(count * math.prod(rows.shape[1:]) for count in counts)
        name = dtype_name(rows)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, name, (sum(splits),), splits=splits)
        op = group.post(descriptor, read_bytes(rows), [as_bytes(out)], timeout_s=timeout_s)
        works.append(FrogWork(op, [out], "all_reduce"))
        return out

    if not sum(counts):
        return CompositeWork([], [tensor], "all_reduce")
    all_indices = post_all_gather(indices)
    all_values = post_all_gather(values)

    def add() -> None:
        total = torch.sparse_coo_tensor(
            all_indices.t(), all_values, tensor.shape, device=tensor.device, check_invariants=False
        )
        overwrite(tensor, total.coalesce())
        wait_for_queued_work([tensor.device])

    return CompositeWork(works, [tensor], "all_reduce", add)


def _gather_row_counts(
    group: GroupHandle, tensor: torch.Tensor, own_rows: int, timeout_s: float | None
) -> list[int]:
    """All-gather each rank's number of sparse rows. Raises ``BadTensor`` if the tensors' shapes differ."""
    metadata = [own_rows, tensor.sparse_dim(), tensor.dense_dim(), *tensor.shape]
    send_bytes = np.array(metadata, np.int64).view(np.uint8)
    recv_bytes = np.empty(len(send_bytes) * group.size, np.uint8)
    # The descriptor includes the length of the metadata, so a different number of dimensions is a mismatch.
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int64", (len(metadata),))
    group.post(descriptor, send_bytes, [recv_bytes], timeout_s=timeout_s).wait()
    rows = recv_bytes.view(np.int64).reshape(group.size, -1)
    for rank, row in enumerate(rows):
        if row[1:].tolist() != metadata[1:]:
            raise BadTensor(
                f"Rank {rank} passed shape {row[3:].tolist()} with {row[1]} sparse dimensions, but this "
                f"rank passed shape {metadata[3:]} with {metadata[1]}. All ranks must pass the same shape."
            )
    return [int(n) for n in rows[:, 0]]
