"""The process group that torch sees: collectives, messages between ranks, what torch may ask, the end.

A call is checked, then posted as one operation, then answered with a ``Work``. Whatever is wrong with it is
raised before anything is sent; the other ranks then wait for this one's next call. Collectives do what torch
says of its functions, which hand lists of tensors on as ``[[t_0, .., t_n-1]]``. For some methods it has
several names: see ``SPELLINGS``.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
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

from frogzmq.backend import NAME
from frogzmq.backend.errors import (
    BadTensor,
    GroupBroken,
    UnsupportedError,
    UnsupportedType,
    collective,
    surface,
    surfaced,
    untraced,
)
from frogzmq.backend.reconfigure import GroupParticipant, parse_handles, renumber
from frogzmq.backend.tensors import (
    Bytes,
    apart,
    as_bytes,
    carried,
    dtype_name,
    is_plain,
    joined,
    premultiplied,
    read,
    write_into,
)
from frogzmq.backend.timeouts import Duration, to_seconds
from frogzmq.backend.work import FrogWork, GroupWork, JointWork, count_step
from frogzmq.client.group import GroupHandle
from frogzmq.client.lifecycle import reason_of
from frogzmq.core.events import ANY_RANK
from frogzmq.errors import DeadlineExceeded, Mismatch
from frogzmq.errors import FrogError as PlainError
from frogzmq.types import DTYPES, Descriptor, OpKind, ReduceOp, refusal

Tensor: TypeAlias = torch.Tensor
Tensors: TypeAlias = Sequence[torch.Tensor]
W = TypeVar("W", bound=GroupWork)
Timeout: TypeAlias = Duration | None
Sinks: TypeAlias = tuple[Sequence[Bytes], Callable[[], None] | None]
"""What ``write_into`` says of a call's outputs."""

SPELLINGS = {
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
"""Methods below, and by which other names torch's releases, its Python and its C++ call them."""

_MEMBERS = "make another group with new_group(), or change the members of this one with reconfigure()"
_MEMORY = "groups hold no memory for tensors; use torch's own, as torch.empty()"
_HOOKS = "torch's hooks on a group see nothing of this backend; use torch.profiler, or frogzmq.receipts()"
REFUSED = {
    "splitGroup": _MEMBERS,
    "split_group": _MEMBERS,
    "split": _MEMBERS,
    "shrink": _MEMBERS,
    "mergeRemoteGroup": _MEMBERS,
    "merge_remote_group": _MEMBERS,
    "merge": _MEMBERS,
    "allocate_tensor": _MEMORY,
    "memory_stats": _MEMORY,
    "suspend": _MEMORY,
    "resume": _MEMORY,
    "setUsePgForSymmMemRendezvous": _MEMORY,
    "new_window": "there is no one-sided memory; use send() and recv()",
    "register_pre_hook": _HOOKS,
    "register_post_hook": _HOOKS,
    "register_abort_hook": _HOOKS,
    "_register_on_completion_hook": "use Work.get_future().then()",
    "_enable_collectives_timing": "use torch.profiler",
    "_wait_for_pending_works": "wait for each Work, or call barrier()",
}
"""What there is none of, and what to do instead."""

_REDUCE = {
    int(getattr(dist.ReduceOp, name)): ReduceOp[name]
    for name in ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR", "PREMUL_SUM")
}
_NAMES = {kind: kind.name.lower() for kind in OpKind}
_BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
_NOTHING = np.empty(0, np.uint8)
_CPU = torch.device("cpu")
_DESCRIPTORS_KEPT = 4096

MAX_TAG = (1 << 31) - 1
BLOCK_TAGS = 1 << 31
BARRIER_TAGS = (1 << 31) + (1 << 30)
"""Tags from here on are those of ``_blocks`` and of ``monitored_barrier``, with the number of the call."""
COUNTED = (1 << 30) - 1

# The only base that can be subclassed from Python in torch 2.13, and works in 2.14. The stubs lag behind it.
_Base: Any = dist.ProcessGroup


class FrogProcessGroup(_Base):  # type: ignore[misc]
    """One group; ``reconfigure`` gives it other members.

    ``opts`` are torch's options of the call or None: reduce op, root, timeout, whether the caller waits.
    """

    known_as = NAME  # the name by which the group was asked for: "gloo" where it stands behind that

    def __init__(self, group: GroupHandle, store: Store, name: str, membership: GroupParticipant) -> None:
        _Base.__init__(self, group.rank, group.size)
        self._group = group
        # torch keeps no Python reference to a store written in Python; without ours it would be collected.
        self._store = store
        self._name = name
        self._desc = "undefined"
        self.membership = membership
        self._descriptors: dict[Any, Descriptor] = {}
        self._batch: list[Any] | None = None  # works of a coalescing block, while one is open
        self._exchanges = self._barriers = 0
        """Calls of ``_blocks`` and of ``monitored_barrier``: no message of one is taken for another's."""

    # ----------------------------------------------------------- reductions and broadcast
    @collective("all_reduce")
    def allreduce(self, tensors: Any, opts: Any = None, timeout: Timeout = None) -> GroupWork:
        tensor = _single(tensors)
        if tensor.is_sparse:
            reduce = _reduce_of(opts)
            timeout_s = _timeout_of(opts, timeout)
            return self._tracked(all_reduce_sparse(self._group, tensor, reduce, timeout_s))
        descriptor, given = self._reduction(OpKind.ALL_REDUCE, tensor, opts)
        return self._exchange(descriptor, given, [tensor], opts, timeout)

    @collective("all_reduce_coalesced")
    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> FrogWork:
        if not tensors:
            raise BadTensor("requires non-empty tensor list")
        if any(t.dtype != tensors[0].dtype for t in tensors):
            raise BadTensor(f"all tensors must have one dtype, got {[str(t.dtype) for t in tensors]}")
        pairs = [self._reduction(OpKind.ALL_REDUCE, tensor, opts) for tensor in tensors]
        descriptor = _reshaped(pairs[0][0], sum(tensor.numel() for tensor in tensors))
        src = np.concatenate([read(given) for _, given in pairs])
        return self._post(descriptor, src, list(tensors), opts)

    @collective("reduce")
    def reduce(self, tensors: Any, opts: Any = None, op: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single(tensors)
        root = self._root_of(opts)
        descriptor, given = self._reduction(OpKind.REDUCE, tensor, opts if op is None else op, root)
        outputs = [tensor] if root == self._group.rank else []
        return self._exchange(descriptor, given, outputs, opts, timeout)

    @collective("broadcast")
    def broadcast(self, tensors: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single(tensors)
        root = self._root_of(opts)
        descriptor = self._describe(OpKind.BROADCAST, ReduceOp.NONE, tensor, root)
        gives = root == self._group.rank
        src, into = (read(tensor), ((), None)) if gives else (None, None)
        return self._post(descriptor, src, [tensor], opts, timeout, into)

    # ------------------------------------------------------------------------- gathering
    @collective("all_gather")
    def allgather(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        """Ranks may give different amounts: then every rank's outputs say how much each gives."""
        tensor = _single(inputs)
        outs = _flat(outputs, "output")
        counts = [out.numel() for out in outs]
        if len(outs) != self._group.size or len(set(counts)) == 1:
            self._check_list(outs, tensor)
            descriptor = self._describe(OpKind.ALL_GATHER, ReduceOp.NONE, tensor)
            return self._exchange(descriptor, tensor, outs, opts, timeout)
        mine = outs[self._group.rank]
        if mine.shape != tensor.shape or any(out.dtype != tensor.dtype for out in outs):
            raise BadTensor(
                f"invalid output tensor list: for this rank it has {_shapes([mine])}, "
                f"the input is {_shapes([tensor])} (output dtypes: {sorted({str(o.dtype) for o in outs})})"
            )
        name = dtype_name(tensor)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, name, (sum(counts),), splits=tuple(counts))
        return self._exchange(descriptor, tensor, outs, opts, timeout)

    @collective("all_gather_into_tensor")
    def all_gather_single(
        self, output: Tensor, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        self._check_whole(output, tensor)
        descriptor = self._describe(OpKind.ALL_GATHER, ReduceOp.NONE, tensor)
        return self._exchange(descriptor, tensor, [output], opts, timeout)

    @collective("all_gather_coalesced")
    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> FrogWork:
        if len(outputs) != self._group.size:
            raise BadTensor(f"{len(outputs)} output lists for {self._group.size} ranks")
        for rank, row in enumerate(outputs):
            if [(t.dtype, t.shape) for t in row] != [(t.dtype, t.shape) for t in inputs]:
                raise BadTensor(f"output list {rank} holds {_shapes(row)}, the inputs are {_shapes(inputs)}")
        outs = [tensor for row in outputs for tensor in row]
        return self._gather_bytes(inputs, outs, outs, opts)

    @collective("all_gather_into_tensor_coalesced")
    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> FrogWork:
        size = self._group.size
        if len(outputs) != len(inputs):
            raise BadTensor(f"{len(outputs)} outputs for {len(inputs)} inputs")
        for output, tensor in zip(outputs, inputs, strict=True):
            self._check_whole(output, tensor)
        # A contribution holds all inputs, so the outputs are filled row by row.
        rows = [output.detach().view(-1).view(size, -1) for output in outputs]
        return self._gather_bytes(inputs, [row[r] for r in range(size) for row in rows], outputs, opts)

    def _gather_bytes(self, inputs: Tensors, rows: Tensors, outputs: Tensors, opts: Any) -> FrogWork:
        """all_gather of tensors of any dtypes, as bytes, into ``rows`` of the outputs."""
        if not inputs:
            raise BadTensor("requires non-empty tensor list")
        for tensor in inputs:
            dtype_name(tensor)
        src = np.concatenate([read(tensor) for tensor in inputs])
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (len(src),))
        return self._post(descriptor, src, list(outputs), opts, None, write_into(rows))

    @collective("gather")
    def gather(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        tensor = _single(inputs)
        root = self._root_of(opts)
        outs = self._at_root(root, outputs, tensor, "output")
        descriptor = self._describe(OpKind.GATHER, ReduceOp.NONE, tensor, root)
        return self._exchange(descriptor, tensor, outs, opts, timeout)

    @collective("gather_single")
    def gather_single(
        self, output: Tensor | None, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        root = self._root_of(opts)
        outs = list[Tensor]()
        if root == self._group.rank:
            if output is None:
                raise BadTensor("the root needs an output tensor")
            self._check_whole(output, tensor)
            outs = [output]
        descriptor = self._describe(OpKind.GATHER, ReduceOp.NONE, tensor, root)
        return self._exchange(descriptor, tensor, outs, opts, timeout)

    # ------------------------------------------------------------------------ scattering
    @collective("scatter")
    def scatter(self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        output = _single(outputs)
        root = self._root_of(opts)
        given = self._at_root(root, inputs, output, "input")
        descriptor = self._describe(OpKind.SCATTER, ReduceOp.NONE, output, root)
        src = joined(given, output) if given else None
        return self._post(descriptor, src, [output], opts, timeout)

    @collective("reduce_scatter")
    def reduce_scatter(
        self, outputs: Any, inputs: Any, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        """Tensors may have different sizes, the same list of sizes on every rank."""
        output = _single(outputs)
        given = _flat(inputs, "input")
        if len(given) != self._group.size:
            raise BadTensor(f"{len(given)} input tensors for {self._group.size} ranks")
        mine = given[self._group.rank]
        if mine.numel() != output.numel() or any(t.dtype != output.dtype for t in given):
            raise BadTensor(
                f"the output is {_shapes([output])}, the input for this rank {_shapes([mine])} "
                f"(input dtypes: {sorted({str(t.dtype) for t in given})})"
            )
        checked = self._describe(OpKind.REDUCE_SCATTER, _reduce_of(opts), output)
        # Always with splits: a list of tensors is reduced one by one, which order ``gloo`` shows in the bits.
        counts = [tensor.numel() for tensor in given]
        descriptor = _reshaped(checked, sum(counts), tuple(counts))
        if checked.reduce == ReduceOp.PREMUL_SUM:
            given = [premultiplied(tensor, opts) for tensor in given]
        return self._post(descriptor, joined(given, output), [output], opts, timeout)

    @collective("reduce_scatter_tensor")
    def reduce_scatter_single(
        self, output: Tensor, tensor: Tensor, opts: Any = None, timeout: Timeout = None
    ) -> FrogWork:
        want = output.numel() * self._group.size
        if tensor.numel() != want or tensor.dtype != output.dtype:
            raise BadTensor(
                f"the input must hold {want} elements of {output.dtype}: output "
                f"{tuple(output.shape)}, input {tuple(tensor.shape)} of {tensor.dtype}, "
                f"{self._group.size} ranks"
            )
        descriptor, given = self._reduction(OpKind.REDUCE_SCATTER, tensor, opts)
        if tensor.dim() != 1:  # ranks may see the same bytes in different shapes
            descriptor = _reshaped(descriptor, want)
        return self._post(descriptor, apart(given, [output]), [output], opts, timeout)

    @collective("reduce_scatter_tensor_coalesced")
    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> JointWork:
        if not inputs or len(outputs) != len(inputs):
            raise BadTensor(f"{len(outputs)} outputs for {len(inputs)} inputs")
        works = [self.reduce_scatter_single(o, i, opts) for o, i in zip(outputs, inputs, strict=True)]
        return JointWork(works, list(outputs), "reduce_scatter")

    # ------------------------------------------------------------------------ all to all
    @collective("all_to_all")
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> JointWork:
        size = self._group.size
        if len(outputs) != size or len(inputs) != size:
            raise BadTensor(f"{len(inputs)} inputs and {len(outputs)} outputs for {size} ranks")
        return self._blocks(list(outputs), list(inputs), list(outputs), opts)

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
            raise BadTensor(f"the output is {output.dtype}, the input {tensor.dtype}")
        if not output.is_contiguous():
            raise BadTensor(f"the output must be contiguous, its strides are {output.stride()}")
        if output_splits or input_splits:
            outs = _slices(output, output_splits, size, "output")
            ins = _slices(tensor, input_splits, size, "input")
            return self._blocks(outs, ins, [output], opts)
        if tensor.numel() != output.numel() or (tensor.dim() and tensor.shape[0] % size):
            raise BadTensor(
                f"input {tuple(tensor.shape)} and output {tuple(output.shape)} cannot be dealt out "
                f"evenly to {size} ranks; give input_split_sizes and output_split_sizes"
            )
        descriptor = self._describe(OpKind.ALL_TO_ALL, ReduceOp.NONE, tensor)
        if tensor.dim() != 1:
            descriptor = _reshaped(descriptor, tensor.numel())
        return self._post(descriptor, apart(tensor, [output]), [output], opts, timeout)

    def _blocks(self, outs: list[Tensor], ins: list[Tensor], outputs: list[Tensor], opts: Any) -> JointWork:
        """Blocks of any sizes go as messages: a rank knows what it gives and expects, and nobody knows all.

        A rank that expects another size than it is sent hears of it.
        """
        rank = self._group.rank
        size = self._group.size
        messages = self._group.messages
        for index, tensor in enumerate([*ins, *outs]):
            if tensor.dtype != ins[0].dtype:
                raise BadTensor(f"tensor {index} is {tensor.dtype}, another {ins[0].dtype}")
        if ins[rank].numel() != outs[rank].numel():
            raise BadTensor(
                f"this rank gives itself {ins[rank].numel()} elements and expects {outs[rank].numel()}"
            )
        name = dtype_name(ins[0])
        timeout_s = _timeout_of(opts, None)
        outs = [carried(tensor.detach()) for tensor in outs]
        ins = [carried(t.detach()) for t in ins]
        tag = BLOCK_TAGS + (self._exchanges & COUNTED)
        self._exchanges += 1
        others = [r % size for r in range(rank + 1, rank + size)]
        landings = {r: write_into([outs[r]]) for r in others}
        written = {out.untyped_storage().data_ptr() for out in outs}
        if any(tensor.untyped_storage().data_ptr() in written for tensor in ins):
            ins = [tensor.clone() for tensor in ins]  # what arrives must not reach what has yet to go
        blocks = {r: read(ins[r]) for r in others}
        works = []
        for r, (sinks, finish) in landings.items():
            message = messages.receive(r, tag, name, sinks, timeout_s, finish)
            works.append(FrogWork(message, [outs[r]], "all_to_all"))
        for r, block in blocks.items():
            works.append(FrogWork(messages.send(r, tag, name, block, timeout_s), [ins[r]], "all_to_all"))
        with torch.no_grad():
            outs[rank].copy_(ins[rank].view_as(outs[rank]))
        return self._tracked(JointWork(works, outputs, "all_to_all"))

    # -------------------------------------------------------------------------- barriers
    @collective("barrier")
    def barrier(self, opts: Any = None, timeout: Timeout = None) -> FrogWork:
        """Done when all ranks have called it and all earlier operations of the group are done."""
        if isinstance(opts, timedelta | float | int):  # torch's overload barrier(timeout)
            opts, timeout = None, opts
        timeout_s = _timeout_of(opts, timeout)
        op = self._group.post(_BARRIER, None, (), timeout_s=timeout_s, fence=True, waits=_waits(opts))
        return FrogWork(op, [], "barrier")

    @collective("monitored_barrier")
    def monitored_barrier(self, timeout: Timeout = None, wait_all_ranks: bool = False, **_: object) -> None:
        """Return when all ranks have come: each reports to rank 0 and waits for its answer.

        ``GroupBroken`` on rank 0 names those that did not come in time (``wait_all_ranks``: all of them, else
        the first); elsewhere it points to rank 0. The texts are those of torch's Gloo.
        """
        group = self._group
        messages = self._group.messages
        self._barriers += 1
        tag = BARRIER_TAGS + (self._barriers & COUNTED)
        seconds = group.timeout_s if timeout is None else max(0.0, to_seconds(timeout))
        if group.rank == 0:
            self._await_reports(tag, seconds, wait_all_ranks)
            for rank in range(1, group.size):
                messages.send(rank, tag, "uint8", _NOTHING, seconds).wait()
            return
        try:
            messages.send(0, tag, "uint8", _NOTHING, seconds).wait()
            messages.receive(0, tag, "uint8", [], seconds).wait(seconds)
        except PlainError as error:
            raise GroupBroken(
                f"Rank {group.rank} successfully reached monitoredBarrier, but received errors while waiting "
                "for send/recv from rank 0. Please check rank 0 logs for faulty rank.\n Original exception: "
                f"\n{surface(error)}"
            ) from None

    def _await_reports(self, tag: int, seconds: float, wait_all_ranks: bool) -> None:
        until = time.monotonic() + seconds
        messages = self._group.messages
        reports = {r: messages.receive(r, tag, "uint8", [], seconds) for r in range(1, self._group.size)}
        if seconds <= 0:
            raise GroupBroken("[Rank 0]: Rank 0 timed out in monitoredBarrier after 0 ms.")
        missing: list[str] = []
        why = ""
        for rank, report in reports.items():
            try:
                report.wait(max(0.001, until - time.monotonic()))
            except PlainError as error:
                missing.append(str(rank))
                if not wait_all_ranks:
                    why = "" if isinstance(error, DeadlineExceeded) else f": {error}"
                    break
        if missing:
            names = f"Rank{'s' * (len(missing) > 1)} {', '.join(missing)}"
            took = f"{round(seconds * 1000)} ms"
            raise GroupBroken(f"[Rank 0]: {names} failed to pass monitoredBarrier in {took}{why}")

    # ------------------------------------------------------------ messages between two ranks
    @collective("send")
    def send(self, tensors: Any, dst: int, tag: int = 0) -> FrogWork:
        """Done when the tensor's memory may be used again."""
        tensor = _single(tensors)
        self._check_message(dst, tag, "destination")
        message = self._group.messages.send(dst, tag, dtype_name(tensor), read(tensor))
        return FrogWork(message, [tensor], "send")

    @collective("recv")
    def recv(self, tensors: Any, src: int, tag: int = 0) -> FrogWork:
        self._check_message(src, tag, "source")
        return self._receive(tensors, src, tag)

    @collective("recv_anysource")
    def recv_anysource(self, tensors: Any, tag: int = 0) -> FrogWork:
        self._check_message(0, tag, "source")
        return self._receive(tensors, ANY_RANK, tag)

    def _receive(self, tensors: Any, src: int, tag: int) -> FrogWork:
        tensor = _single(tensors)
        name = dtype_name(tensor)
        sinks, finish = write_into([tensor])
        message = self._group.messages.receive(src, tag, name, sinks, finish=finish)
        return FrogWork(message, [tensor], "recv")

    # --------------------------------------------------------------------- coalescing blocks
    def _start_coalescing(self, device: torch.device) -> None:
        self._batch = []

    def _end_coalescing(self, device: torch.device) -> JointWork:
        batch = self._batch or []
        self._batch = None
        return JointWork(batch, [tensor for work in batch for tensor in work.outputs], "coalesced")

    # --------------------------------------------------------------- what every collective does
    def _reduction(
        self, kind: OpKind, tensor: Tensor, opts: Any, root: int = -1
    ) -> tuple[Descriptor, Tensor]:
        """The op's descriptor, and what this rank gives: with PREMUL_SUM, the tensor times its factor."""
        reduce = _reduce_of(opts)
        descriptor = self._describe(kind, reduce, tensor, root)
        return descriptor, tensor if reduce != ReduceOp.PREMUL_SUM else premultiplied(tensor, opts)

    def _describe(self, kind: OpKind, reduce: ReduceOp, tensor: Tensor, root: int = -1) -> Descriptor:
        if tensor.is_nested:  # it has no shape
            dtype_name(tensor)
        key = (kind, reduce, tensor.dtype, tensor.shape, root)
        if tensor.is_cpu and tensor.layout is torch.strided:
            known = self._descriptors.get(key)
            if known is not None:
                return known
        try:
            name = dtype_name(tensor)
        except UnsupportedType as error:  # of a reduction, the text names the op, too: "all_reduce(SUM): ..."
            raise UnsupportedType(f"({reduce.name}): {error}" if reduce else str(error)) from None
        refused = refusal(kind, reduce, DTYPES[name])
        if refused is not None:
            raise UnsupportedType(refused)
        descriptor = Descriptor(kind, reduce, name, tuple(tensor.shape), root)
        if len(self._descriptors) >= _DESCRIPTORS_KEPT:
            self._descriptors.clear()
        self._descriptors[key] = descriptor
        return descriptor

    def _exchange(
        self, descriptor: Descriptor, tensor: Tensor, outs: list[Tensor], opts: Any, timeout: Timeout = None
    ) -> FrogWork:
        """Post an op to which this rank gives ``tensor`` and from which it fills ``outs``, if any."""
        into: Sinks
        if len(outs) == 1 and outs[0] is tensor and is_plain(tensor):
            src = as_bytes(tensor)
            into = (src,), None
        else:
            into = write_into(outs)
            place = 0
            if outs:  # where it is gathered to, the same bytes are written: FSDP has it there already
                rank = self._group.rank
                one = len(outs) == 1
                place = outs[0].data_ptr() + rank * tensor.nbytes if one else outs[rank].data_ptr()
            src = apart(tensor, outs, place)
        return self._post(descriptor, src, outs or [tensor], opts, timeout, into)

    def _post(
        self,
        descriptor: Descriptor,
        src: Bytes | None,
        outputs: list[Tensor],
        opts: Any,
        timeout: Timeout = None,
        into: Sinks | None = None,
    ) -> FrogWork:
        """Post an op. ``into`` (default: the outputs) is where its result goes."""
        sinks, finish = write_into(outputs) if into is None else into
        timeout_s = _timeout_of(opts, timeout)
        waits = _waits(opts)
        op = self._group.post(descriptor, src, sinks, timeout_s=timeout_s, finish=finish, waits=waits)
        count_step(self._group)
        return self._tracked(FrogWork(op, outputs, _NAMES[descriptor.kind], descriptor.root))

    def _tracked(self, work: W) -> W:
        """Let functional collectives find the work by its tensors, where torch asks for that."""
        if _allow_inflight_collective_as_graph_input():
            for tensor in work.outputs:
                _register_work(tensor, work)
        if self._batch is not None:
            self._batch.append(work)
        return work

    # ---------------------------------------------------------------------------- checks
    def _root_of(self, opts: Any) -> int:
        root = opts if isinstance(opts, int) else getattr(opts, "rootRank", 0)
        self._check_rank(root, "root")
        if getattr(opts, "rootTensor", 0) != 0:
            raise BadTensor(f"invalid root tensor {opts.rootTensor}; there is one tensor a rank")
        return int(root)

    def _check_rank(self, rank: int, role: str) -> None:
        if not 0 <= rank < self._group.size:
            raise BadTensor(f"invalid {role} rank {rank}; the group has ranks 0 to {self._group.size - 1}")

    def _check_message(self, rank: int, tag: int, role: str) -> None:
        self._check_rank(rank, role)
        if not 0 <= tag <= MAX_TAG:
            raise BadTensor(f"Tag must be nonnegative and at most {MAX_TAG}, got {tag}")

    def _check_whole(self, output: Tensor, tensor: Tensor) -> None:
        want = tensor.numel() * self._group.size
        problem = ""
        if output.numel() != want:
            problem = f"the output needs {want} elements and has {output.numel()}"
        elif output.dtype != tensor.dtype:
            problem = f"the output is {output.dtype}, the input {tensor.dtype}"
        elif not output.is_contiguous():
            problem = f"the output must be contiguous, its strides are {output.stride()}"
        if problem:
            raise BadTensor(
                f"{problem}: output {tuple(output.shape)}, input {tuple(tensor.shape)}, "
                f"{self._group.size} ranks"
            )

    def _check_list(self, tensors: Tensors, like: Tensor, role: str = "output") -> None:
        if len(tensors) != self._group.size:
            raise BadTensor(f"{len(tensors)} {role} tensors for {self._group.size} ranks")
        for index, tensor in enumerate(tensors):
            if tensor.dtype != like.dtype or tensor.shape != like.shape:
                other = "input" if role == "output" else "output"
                raise BadTensor(
                    f"invalid {role} tensor list at index {index}: it is {_shapes([tensor])}, "
                    f"the {other} is {_shapes([like])}"
                )

    def _at_root(self, root: int, lists: Any, like: Tensor, role: str) -> list[Tensor]:
        """The tensors of ``[[t_0, .., t_n-1]]`` at the root; nothing elsewhere."""
        if root == self._group.rank:
            tensors = _flat(lists, role)
            self._check_list(tensors, like, role)
            return tensors
        if lists and (isinstance(lists[0], Tensor) or lists[0]):
            raise BadTensor(f"requires empty {role} on non-root rank {self._group.rank}")
        return []

    # --------------------------------------------------------- names, sizes, what torch may ask
    # torch asks a ``ProcessGroup``, and the ``Backend`` that it hands out for a device: here both are one.
    # ``tests/backend/test_answers.py`` compares both with the installed release, name by name.
    supports_splitting = supports_shrinking = supports_coalescing = False
    supports_time_estimate = supports_window = use_pg_for_symm_mem_rendezvous = False
    mem_allocator = None
    options: Any = None  # where torch leaves notes on a group that it takes for one of Gloo's

    def getBackendName(self) -> str:
        """The backend's name for C++: DDP's logger looks for a real Gloo backend inside a group that says
        "gloo", and ends the process where there is none."""
        return NAME

    def _get_backend_name(self) -> str:
        """For torch's own Python, which only compares it with "gloo": else it looks for a GPU (FSDP does)."""
        return self.known_as if torch.cuda.is_available() else "gloo"

    def name(self) -> str:
        return self.known_as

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
        return [_CPU, torch.device("cuda")] if torch.cuda.is_available() else [_CPU]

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

    _add_ephemeral_timeout = _ignore  # as torch has it where a backend cannot; `set_timeout` does as much
    eager_connect_single_device = _ignore  # a group is connected from the start
    unregister_pre_hook = _ignore  # there are none
    _set_group_uid = _ignore  # a name for logs of torch's; ours have the group's
    _set_sequence_number_for_group = _ignore  # operations are always numbered from 1

    def _get_sequence_number_for_group(self) -> int:
        return self._group.seq

    # --------------------------------------------------------------------- other members
    supports_reconfigure = True

    def get_reconfigure_handle(self) -> str:
        """What others need to form a group with this process; good until this machine's peer ends."""
        with surfaced():
            return self.membership.handle()

    def reconfigure(
        self,
        opts: Any = None,
        *,
        uuid: int | None = None,
        handles: Collection[str | bytes] = (),
        timeout: Timeout = None,
    ) -> JointWork:
        """Become the group of ``handles``; takes torch's ``ReconfigureOptions`` (2.14), or their fields.

        As Gloo's, it returns when all members are there, and its work is complete. Where they do not come,
        the old group is left all the same, and the next call may succeed.
        """
        if opts is not None:
            if not hasattr(opts, "handles"):
                raise TypeError("reconfigure takes ReconfigureOptions, or the keywords uuid= and handles=")
            uuid = opts.uuid
            handles = opts.handles
        timeout_s = _timeout_of(opts, timeout) or self._group.timeout_s
        before = self.membership.request.members
        with surfaced():
            parsed = parse_handles(handles)
            self._group = self.membership.change(self._group, uuid, parsed, timeout_s)
        self._exchanges = self._barriers = 0  # as a newcomer's
        self._batch = None
        renumber(self, before, parsed)
        return JointWork([], [], "reconfigure")

    # --------------------------------------------------------------------------- the end
    def shutdown(self) -> None:
        """Leave the group: what was given is delivered, what is still open here fails. Idempotent.

        Raises ``Mismatch`` where others called something else than this rank, which had only given. Called
        while an exception is on its way (``finally``), the other ranks are told which.
        """
        error = sys.exc_info()[1]
        why = "destroyed" if error is None else f"destroyed after {reason_of(error)}"
        self.membership.destroyed = True
        self._end(lambda: self._group.close(why))

    def abort(self) -> None:
        """Leave at once; other ranks' open operations fail. ``reconfigure`` may follow."""
        self._end(lambda: self._group.leave(False, "aborted"))

    def _end(self, leave: Callable[[], None]) -> None:
        if self.membership.released or self._group.client.forked:
            return
        try:
            leave()
        except Mismatch as error:
            raise surface(error) from None
        except PlainError:
            pass  # the peer is gone, and the group with it
        finally:
            self.membership.release()


def _refusal(name: str, instead: str) -> Callable[..., NoReturn]:
    def refuse(self: FrogProcessGroup, *args: object, **kwargs: object) -> NoReturn:
        raise UnsupportedError(f"{name}: not supported by frogzmq: {instead}")

    return refuse


for _name, _others in SPELLINGS.items():
    for _other in _others:
        setattr(FrogProcessGroup, _other, getattr(FrogProcessGroup, _name))
for _name, _instead in REFUSED.items():
    setattr(FrogProcessGroup, _name, _refusal(_name, _instead))
untraced(FrogProcessGroup)


def _single(tensors: Any) -> Tensor:
    """The one tensor of a call that torch allows to be a list."""
    if isinstance(tensors, Tensor):
        return tensors
    if len(tensors) == 1 and isinstance(tensors[0], Tensor):
        return tensors[0]
    if not tensors:
        raise BadTensor("requires non-empty tensor list")
    raise BadTensor(f"expected one tensor a rank, got {len(tensors)} (one device a rank)")


def _flat(lists: Any, role: str) -> list[Tensor]:
    """The tensors of ``[[t_0, .., t_n-1]]``, or of the inner list alone."""
    if lists and isinstance(lists[0], Tensor):
        return list(lists)
    if len(lists) != 1:
        raise BadTensor(f"requires a single-element {role} list containing a list with tensors")
    return list(lists[0])


def _slices(tensor: Tensor, splits: Sequence[int] | None, size: int, role: str) -> list[Tensor]:
    rows = tensor.shape[0] if tensor.dim() else 0
    counts = list(splits) if splits else [rows // size] * size
    if len(counts) != size or any(n < 0 for n in counts) or sum(counts) != rows:
        raise BadTensor(f"{role}: splits {counts} do not deal out {rows} rows to {size} ranks")
    return list(torch.split(tensor.detach(), counts))


def _shapes(tensors: Tensors) -> str:
    return ", ".join(f"{tensor.dtype}{list(tensor.shape)}" for tensor in tensors)


def _reshaped(descriptor: Descriptor, count: int, splits: tuple[int, ...] = ()) -> Descriptor:
    return Descriptor(descriptor.kind, descriptor.reduce, descriptor.dtype, (count,), splits=splits)


def _reduce_of(opts: Any) -> ReduceOp:
    if opts is None:
        return ReduceOp.SUM
    chosen = getattr(opts, "reduceOp", opts)
    number = int(getattr(chosen, "op", chosen))
    reduce = _REDUCE.get(number)
    if reduce is None:
        name = getattr(getattr(chosen, "op", chosen), "name", str(chosen))
        raise UnsupportedError(f"reduce op {name} is not supported; known: {', '.join(ReduceOp.__members__)}")
    return reduce


def _waits(opts: Any) -> bool:
    return getattr(opts, "asyncOp", True) is False


def _timeout_of(opts: Any, timeout: Timeout) -> float | None:
    """Seconds that the call may take, or None for the group's; torch writes "unset" as -1 ms."""
    chosen = timeout if timeout is not None else getattr(opts, "timeout", None)
    if chosen is None:
        return None
    seconds = to_seconds(chosen)
    return seconds if seconds > 0 else None


# ------------------------------------------------------------------------------------ sparse tensors
def all_reduce_sparse(
    group: GroupHandle, tensor: torch.Tensor, reduce: ReduceOp, timeout_s: float | None
) -> JointWork:
    """Sum the ranks' sparse (COO) tensors in place; embeddings with ``sparse=True`` give such under DDP.

    Ranks hold different numbers of rows, so they first tell each other how many; then all indices and values
    are gathered, and every rank adds them in rank order. The first step is waited for here: what follows
    needs its outcome, and must have its place in the order of the group's operations.
    """
    if reduce != ReduceOp.SUM:
        raise UnsupportedType(f"of a sparse tensor only SUM is possible, not {reduce.name}")
    if tensor.layout is not torch.sparse_coo:
        raise UnsupportedType(
            f"{tensor.layout} tensors are not supported; call .to_sparse_coo() or .to_dense()"
        )
    mine = tensor.detach().coalesce()
    indices = mine.indices().cpu().t().contiguous()
    values = mine.values().cpu().contiguous()
    dtype_name(values)
    counts = _counts(group, tensor, len(values), timeout_s)
    works: list[FrogWork] = []

    def gathered(rows: torch.Tensor) -> torch.Tensor:
        out = torch.empty((sum(counts), *rows.shape[1:]), dtype=rows.dtype)
        splits = tuple(count * math.prod(rows.shape[1:]) for count in counts)
        name = dtype_name(rows)
        descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, name, (sum(splits),), splits=splits)
        op = group.post(descriptor, read(rows), [as_bytes(out)], timeout_s=timeout_s)
        works.append(FrogWork(op, [out], "all_reduce"))
        return out

    if not sum(counts):
        return JointWork([], [tensor], "all_reduce")
    all_indices = gathered(indices)
    all_values = gathered(values)

    def add() -> None:
        with torch.no_grad():
            total = torch.sparse_coo_tensor(
                all_indices.t(), all_values, tensor.shape, device=tensor.device, check_invariants=False
            )
            tensor.copy_(total.coalesce())

    return JointWork(works, [tensor], "all_reduce", add)


def _counts(group: GroupHandle, tensor: torch.Tensor, mine: int, timeout_s: float | None) -> list[int]:
    """Rows that each rank holds; ``BadTensor`` where shapes differ."""
    facts = [mine, tensor.sparse_dim(), tensor.dense_dim(), *tensor.shape]
    given = np.array(facts, np.int64).view(np.uint8)
    got = np.empty(len(given) * group.size, np.uint8)
    # The descriptor carries what must be equal on all.
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int64", (len(facts),))
    group.post(descriptor, given, [got], timeout_s=timeout_s).wait()
    rows = got.view(np.int64).reshape(group.size, -1)
    for rank, row in enumerate(rows):
        if row[1:].tolist() != facts[1:]:
            raise BadTensor(
                f"rank {rank} gives shape {row[3:].tolist()} (sparse dimensions {row[1]}), this "
                f"rank {facts[3:]} (sparse dimensions {facts[1]})"
            )
    return [int(n) for n in rows[:, 0]]
