"""A simulated accelerator: a PrivateUse1 device whose tensors wrap CPU tensors.

Autograd gives it a separate thread, like a GPU. Its work is as late as a GPU's may be, so a missing
synchronization gives wrong numbers:

- In-place kernels and non-blocking copies wait in their stream's queue until something depends on them.
- A non-blocking copy reaches the host only when the host waits for it. Until then the target holds garbage.

The device also enforces the rules of real ones. Breaking a rule aborts the process, because an exception
could be swallowed:

- On any device, frogzmq makes the script wait at most ``State.max_waits_per_step`` times in a step.
- On any device, only the script's thread and autograd's read or write a team's state. The thread that sends
  gradients may read those.
- On any device, ``CUDA_VISIBLE_DEVICES`` does not change once the driver has started, which ``register``
  stands for. ``support.devices.gpu_driver`` models the choice of a GPU in more detail.
- On MPS, only those threads use the device at all (pytorch/pytorch#197805).
- On MPS, frogzmq does not call ``synchronize``, which holds the GIL, and does not convert a tensor while it
  copies it to the host (pytorch/pytorch#194344).

``register`` cannot be undone, so call it only in a process that the test has started.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils import backend_registration
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

import frogzmq
from frogzmq.base import background
from frogzmq.devices import accelerator, packing

NAME = "testdevice"
required = pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"),
    reason="this release of torch cannot define a device in Python",
)
aten = torch.ops.aten
_lock = threading.RLock()
_generator = torch.Generator()
_libraries: list[Any] = []  # torch removes the kernels of a library that is garbage collected


class _ThreadState(threading.local):
    index = 0
    stream: Stream | None = None


class State:
    """The settings of the device in this process, and what has happened on it."""

    like_mps = False
    is_fast = False  # whether an event has completed by the time it is queried
    thread = _ThreadState()
    streams: list[Stream]
    contexts: set[int]  # the indices of the devices on which a driver would have created a context
    pinned: dict[int, int]  # the sizes of the pinned storages, by address
    has_pinned = False  # at any time
    is_capturing = False
    before_wait: Callable[[], object] = staticmethod(lambda: None)  # may block, like a slow kernel
    script_thread: threading.Thread
    visible_devices: str | None
    max_waits_per_step = 32
    waits = 0  # by frogzmq, since the last backward pass began or an optimizer ran
    backward_pass = -1
    late_function = ""  # see ``deliver_late``
    late_copies: list[tuple[Tensor, Tensor]]


# ---------------------------------------------------------------------------------------------- rules
_PACKAGE = f"{Path(frogzmq.__file__).parent}{os.sep}"
_SCRIPTS = (f"{_PACKAGE}workbench", os.path.join(_PACKAGE, "fleet", "device_checks"))  # they act as users
_TRANSPARENT = (__file__, f"{Path(torch.__file__).parent}{os.sep}")
# These are not part of a step, or wait once for each call by the script.
_UNCOUNTED_FILES = ("backend/", "team/state/", "algorithms/replica_sync.py")
_UNCOUNTED_FILES += ("team/evaluation.py", "team/predictions.py")
# These wait in their own thread, or for the blocking copies of a device without streams.
_UNCOUNTED_FILES += ("streaming/",)
_UNCOUNTED_FUNCTIONS = ("idle_until",)


def _abort(reason: str) -> None:
    traceback.print_stack()
    print(f"The simulated device aborts the process: {reason}", file=sys.stderr, flush=True)
    os._exit(134)


def _frogzmq_callers() -> list[tuple[str, str]]:
    """Return the files and functions of frogzmq on the stack, or none if a script is using the device."""
    codes = [frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())]
    caller = next((code.co_filename for code in codes if not code.co_filename.startswith(_TRANSPARENT)), "")
    if not caller.startswith(_PACKAGE) or caller.startswith(_SCRIPTS):
        return []
    own = [code for code in codes if code.co_filename.startswith(_PACKAGE)]
    return [(code.co_filename.removeprefix(_PACKAGE).replace(os.sep, "/"), code.co_name) for code in own]


def _check_use() -> None:
    if os.environ.get("CUDA_VISIBLE_DEVICES") != State.visible_devices:
        _abort("CUDA_VISIBLE_DEVICES was changed after the driver had read it.")
    thread = threading.current_thread()
    if (task := torch._C._current_graph_task_id()) > State.backward_pass:
        State.backward_pass, State.waits = task, 0
    if thread is State.script_thread or task >= 0:
        return
    if State.like_mps:
        _abort(f"The thread {thread.name} used a device that allows only one thread.")
    files = [file for file, _ in _frogzmq_callers()]
    if any(file.startswith("team/") for file in files) and "team/gradients/sending.py" not in files:
        _abort(f"The thread {thread.name} used the team's state.")


def _is_uncounted(file: str, function: str) -> bool:
    return function in _UNCOUNTED_FUNCTIONS or file.startswith(_UNCOUNTED_FILES)


def _count_wait() -> None:
    State.before_wait()
    if threading.current_thread().name.startswith("frogzmq-"):
        return
    callers = _frogzmq_callers()
    is_uncounted = any(_is_uncounted(file, function) for file, function in callers)
    State.waits += bool(callers) and not is_uncounted
    if State.waits > State.max_waits_per_step:
        _abort(f"frogzmq waited for the device {State.waits} times in one step.")


# --------------------------------------------------------------------------------- streams and events
class Stream:
    def __init__(self) -> None:
        self.queued = 0
        self._executed = 0
        self.delivered = 0
        self._kernels: deque[Callable[[], object]] = deque()
        self._deliveries: deque[tuple[int, Tensor, Tensor]] = deque()
        State.streams.append(self)

    def is_capturing(self) -> bool:
        return State.is_capturing

    def enqueue(self, kernel: Callable[[], object]) -> None:
        with _lock:
            self._kernels.append(kernel)
            self.queued += 1

    def copy_to_host(self, target: Tensor, source: Tensor) -> None:
        with _lock:
            target.untyped_storage().fill_(0x7B)
            position = self.queued + 1
            self.enqueue(lambda: self._deliveries.append((position, target, source.clone())))

    def execute(self, position: int) -> None:
        """Run the queue up to ``position``, without letting the host see the results."""
        with _lock, torch.inference_mode():
            while self._executed < position:
                self._executed += 1
                self._kernels.popleft()()

    def synchronize(self, position: int | None = None) -> None:
        _count_wait()
        self.deliver(self.queued if position is None else position)

    def deliver(self, position: int) -> None:
        with _lock, torch.inference_mode():
            self.execute(position)
            while self._deliveries and self._deliveries[0][0] <= position:
                _, target, values = self._deliveries.popleft()
                target.copy_(values)
            self.delivered = max(self.delivered, position)

    def wait_event(self, event: Event) -> None:
        State.contexts.add(State.thread.index)
        self.enqueue(partial(event.stream.execute, event.position))

    def record_event(self) -> Event:
        return Event(self)


class Event:
    """Like a generic CUDA event, it creates a context on the current device when it is used or destroyed."""

    def __init__(self, stream: Stream) -> None:
        State.contexts.add(State.thread.index)
        self.stream = stream
        stream.enqueue(lambda: None)  # it stands for the kernels that this simulation runs at once
        self.position = stream.queued

    def __del__(self) -> None:
        State.contexts.add(State.thread.index)

    def query(self) -> bool:
        if State.is_fast:
            self.stream.deliver(self.position)
        return self.stream.delivered >= self.position

    def synchronize(self) -> None:
        self.stream.synchronize(self.position)


def current_stream(_: object = None) -> Stream:
    return State.thread.stream or State.streams[0]


def set_stream(stream: Stream) -> None:
    State.contexts.add(State.thread.index)
    State.thread.stream = stream


@contextmanager
def device_index(index: int) -> Iterator[None]:
    previous, State.thread.index = State.thread.index, index
    try:
        yield
    finally:
        State.thread.index = previous


@contextmanager
def on_side_stream(where: torch.device, wait: bool = True) -> Iterator[None]:
    """Use a new stream, as a script might. With ``wait``, it is ordered with the current stream."""
    if where.type == "cpu" or State.like_mps:
        yield
        return
    outer, previous = current_stream(), State.thread.stream
    stream = State.thread.stream = Stream()
    if wait:
        stream.wait_event(outer.record_event())
    try:
        yield
    finally:
        State.thread.stream = previous
        outer.wait_event(stream.record_event())


class DeferringAccelerator(accelerator.Accelerator):
    """Supplies the streams and the pinned memory that torch cannot give a device written in Python."""

    def empty_pinned(self, nbytes: int) -> Tensor:
        with self.select():
            State.contexts.add(State.thread.index)
        tensor = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        State.has_pinned = True
        storage = tensor.untyped_storage()
        State.pinned[storage.data_ptr()] = tensor.nbytes
        weakref.finalize(storage, State.pinned.pop, storage.data_ptr(), None)
        return tensor

    def side_stream(self) -> Any:
        return Stream()


# -------------------------------------------------------------------------------------------- tensors
class DeviceTensor(Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl
    host: Tensor

    @staticmethod
    def __new__(cls, host: Tensor, device: torch.device) -> DeviceTensor:
        if State.like_mps and host.dtype in (torch.float64, torch.complex128):
            raise TypeError(f"{NAME} does not support float64.")
        with torch.inference_mode(host.is_inference()):
            tensor = Tensor._make_wrapper_subclass(
                cls, host.shape, host.stride(), host.storage_offset(), dtype=host.dtype, device=device
            )
        tensor.host = host
        return tensor

    def __repr__(self) -> str:
        return f"DeviceTensor({self.host})"

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        copy = self.detach().clone()
        return torch.nn.Parameter(copy, self.requires_grad) if isinstance(self, torch.nn.Parameter) else copy

    def tolist(self) -> Any:
        return self.cpu().tolist()

    def data_ptr(self) -> int:
        return self.host.data_ptr() + (1 << 60)  # distinct, and not readable from the host

    def untyped_storage(self) -> Any:
        return self.host.untyped_storage()

    @classmethod
    def __torch_dispatch__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind is not cls for kind in types):  # with a real device, another subclass would come first
            return NotImplemented
        if function is aten.copy_.default and args[0].is_cpu:
            State.before_wait()  # without the lock, so that other threads can still use the device
        with _lock, torch._C.DisableTorchFunction():
            return _dispatch(function, args, dict(kwargs or {}))


def _dispatch(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    _check_use()
    leaves = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
    device = next(leaf.device for leaf in leaves if isinstance(leaf, DeviceTensor))
    if function is aten.copy_.default:
        return _copy(*args, **kwargs)
    _check_devices(function, leaves)
    target = kwargs.get("device") or device
    if "device" in kwargs:
        kwargs["device"] = torch.device("cpu")
    if torch.Tag.nondeterministic_seeded in function.tags and any(
        each.name == "generator" for each in function._schema.arguments
    ):
        kwargs["generator"] = _generator
    # A kernel gets the values of CPU scalars when it is launched.
    host_args, host_kwargs = tree_map_only(
        Tensor, lambda each: each.host if isinstance(each, DeviceTensor) else each.clone(), (args, kwargs)
    )
    kernel = partial(function, *host_args, **host_kwargs)
    stream = current_stream()
    if function._schema.name.endswith("_") and function._schema.is_mutable:
        if torch.Tag.inplace_view in function.tags:
            raise NotImplementedError(f"{NAME} cannot change a tensor's shape in place: {function}.")
        stream.enqueue((lambda: None) if _changes_only_a_copy(function, args[0]) else kernel)
        if "generator" in kwargs:  # random numbers are determined when the kernel is launched
            stream.execute(stream.queued)
        return args[0] if function._schema.returns else None
    if target.type == "cpu" or function is aten._local_scalar_dense.default:
        _check_conversion(leaves[0].dtype, kwargs.get("dtype") or leaves[0].dtype)
        stream.synchronize()
        return kernel()
    if not function.is_view:
        stream.execute(stream.queued)
    result = kernel()
    if function._schema.is_mutable and "out" in kwargs:
        return kwargs["out"]
    return tree_map_only(Tensor, lambda each: DeviceTensor(each, _indexed(target)), result)


def _changes_only_a_copy(function: Any, target: Any) -> bool:
    """Before macOS 15, this in-place operator has no effect on a view with an offset."""
    return State.like_mps and function is aten.nan_to_num_.default and target.storage_offset() > 0


def _check_devices(function: Any, tensors: list[Tensor]) -> None:
    accepts_cpu_indices = function in (aten.index.Tensor, aten.index_put_.default)
    if not accepts_cpu_indices and any(tensor.is_cpu and tensor.dim() for tensor in tensors):
        raise RuntimeError(f"{function}: Expected all tensors to be on the same device.")


def _check_conversion(on_device: torch.dtype, on_host: torch.dtype) -> None:
    if State.like_mps and on_device != on_host and _frogzmq_callers():
        _abort(f"frogzmq converted {on_device} to {on_host} in a copy to the host.")


def _is_pinned(tensor: Tensor) -> bool:
    return any(0 <= tensor.data_ptr() - start < size for start, size in [*State.pinned.items()])


def _copy(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    _check_use()
    stream = current_stream()
    if target.is_cpu:
        _check_conversion(source.dtype, target.dtype)
    if target.is_inference() and not torch.is_inference_mode_enabled():
        raise RuntimeError("Inplace update to inference tensor outside InferenceMode is not allowed.")
    if State.like_mps and {target.dtype, source.dtype} & {torch.float64, torch.complex128}:
        raise TypeError(f"{NAME} does not support float64.")
    if (
        State.late_function
        and source.is_cpu
        and State.late_function in dict(map(reversed, _frogzmq_callers()))
    ):
        stream.enqueue(target.host.zero_)
        State.late_copies.append((target.host, source.clone()))
        return target
    host = target if target.is_cpu else source if source.is_cpu else None
    is_deferred = non_blocking and host is not None and _is_pinned(host)
    if target.is_cpu and is_deferred:
        stream.copy_to_host(target, source.host)
        return target
    stream.enqueue(partial(getattr(target, "host", target).copy_, getattr(source, "host", source)))
    if host is not None and not is_deferred:
        stream.synchronize()
    return target


class Costs(TorchDispatchMode):
    """Counts frogzmq's kernels and the bytes that it copies in a block, also in its background threads."""

    def __init__(self, counts: Counter[str] | None = None) -> None:
        super().__init__()
        self.counts = Counter() if counts is None else counts

    @classmethod
    @contextmanager
    def of_all_threads(cls) -> Iterator[Counter[str]]:
        counts, run = Counter(), background._run

        def run_counted(*args: Any) -> None:
            with cls(counts):
                run(*args)

        with mock.patch.object(background, "_run", run_counted), cls(counts):
            yield counts

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        tensors = [each for each in tree_leaves((result, args)) if isinstance(each, Tensor)]
        callers = [] if _lock._is_owned() else _frogzmq_callers()  # the lock is held while kernels run
        is_ours = callers and callers[0][0].startswith(("devices/", "algorithms/", "team/"))
        is_work = not function.is_view and "empty" not in function.__name__
        is_list = "foreach" in function.__name__ and all(tensor.is_cpu for tensor in tensors)
        if is_ours and is_work and tensors and callers[0][1] != "backward":  # that runs the script's pass
            with _lock:
                self._count(tensors, args[0] if is_list else tensors[:1])
        return result

    def _count(self, tensors: list[Tensor], results: list[Tensor]) -> None:
        counts, nbytes = self.counts, sum(result.nbytes for result in results if result.dim())
        on_host = [tensor for tensor in tensors if tensor.is_cpu]
        is_direct = len(on_host) < len(tensors) and all(map(_is_pinned, on_host))
        if on_host and not is_direct:  # the driver copies ordinary memory through its own
            counts["host bytes"] += nbytes
            counts["host floats"] += sum(each.numel() for each in results if each.is_floating_point())
        if not on_host:
            counts["kernels"] += 1
            counts["largest on the device"] = max(counts["largest on the device"], nbytes)
        elif len(on_host) < len(tensors):
            direction = "to host" if results[0].is_cpu else "to device"
            counts[f"{'pinned' if is_direct else 'pageable'} {direction}"] += nbytes


def deliver_late(function: str) -> None:
    """Break the device: what this function of frogzmq copies to it arrives after the next optimizer step."""

    def deliver(*_: object) -> None:
        while State.late_copies:
            target, values = State.late_copies.pop(0)
            current_stream().enqueue(partial(target.copy_, values))

    State.late_function, State.late_copies = function, []
    register_optimizer_step_post_hook(deliver)


def _indexed(device: torch.device) -> torch.device:
    return torch.device(NAME, State.thread.index if device.index is None else device.index)


def _allocate(function: Any, *args: Any, device: torch.device, **kwargs: Any) -> Tensor:
    _check_use()
    with torch._C.DisableTorchFunction():
        return DeviceTensor(function(*args, device="cpu", **kwargs), _indexed(device))


# --------------------------------------------------------------------------------------- registration
class _Module:
    """The equivalent of ``torch.cuda``."""

    is_available = is_initialized = staticmethod(lambda: True)
    _is_in_bad_fork = staticmethod(lambda: False)
    is_current_stream_capturing = staticmethod(lambda: State.is_capturing)
    device_count = staticmethod(lambda: 1)
    current_device = staticmethod(lambda: State.thread.index)
    manual_seed = manual_seed_all = staticmethod(_generator.manual_seed)
    get_rng_state = staticmethod(lambda *_: _generator.get_state())
    set_rng_state = staticmethod(lambda state, *_: _generator.set_state(state))
    get_amp_supported_dtype = staticmethod(lambda: [torch.float16, torch.bfloat16])
    get_device_name = staticmethod(lambda *_: "Simulated accelerator")

    @staticmethod
    def synchronize(_: object = None) -> None:
        _check_use()
        if State.like_mps and _frogzmq_callers():
            _abort("frogzmq called synchronize(), which holds the GIL.")
        _count_wait()
        State.contexts.add(State.thread.index)
        for stream in list(State.streams):
            stream.deliver(stream.queued)


def register(like_mps: bool = False) -> torch.device:
    """Create the device and return it. With ``like_mps``, it has no float64, pinned memory or events."""
    State.like_mps = like_mps
    State.streams, State.contexts, State.pinned = [], set(), {}
    State.script_thread = threading.current_thread()
    State.visible_devices = os.environ.get("CUDA_VISIBLE_DEVICES")
    register_optimizer_step_post_hook(lambda *_: setattr(State, "waits", 0))
    Stream()  # the default stream
    backend_registration._setup_privateuseone_for_python_backend(NAME, _Module())
    library = torch.library.Library("aten", "IMPL")
    _libraries.append(library)
    library.impl("empty.memory_format", partial(_allocate, aten.empty.memory_format), "PrivateUse1")
    library.impl("empty_strided", partial(_allocate, aten.empty_strided.default), "PrivateUse1")
    library.impl("_copy_from", lambda source, target, *more: _copy(target, source, *more), "PrivateUse1")
    torch.accelerator.device_index = device_index
    packing.FOREACH_TYPES.add(DeviceTensor)  # it stands for an ordinary tensor
    if not like_mps:
        torch.accelerator.current_stream = current_stream
        torch.accelerator.set_stream = set_stream
        accelerator.ADAPTERS[NAME] = DeferringAccelerator
    return torch.device(NAME, 0)
