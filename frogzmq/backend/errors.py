"""The exceptions that torch's callers see, and the decorators that wrap every call from torch.

The "torch errors" defined here derive from ``DistBackendError``. The lower layers do not import torch, so
they raise the "plain errors" of ``frogzmq.errors``, which are converted at this boundary.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from types import CodeType, FrameType, FunctionType
from typing import Any, ParamSpec, TypeVar, cast

import torch
from torch._C._autograd import (
    _profiler_enabled,
    _record_function_with_args_enter,
    _record_function_with_args_exit,
)
from torch._C._dynamo import eval_frame
from torch.autograd.function import BackwardCFunction
from torch.distributed import DistBackendError, Work
from torch.utils._pytree import tree_leaves

from frogzmq import errors

__all__ = [
    "BadTensor",
    "ConfigError",
    "DeadlineExceeded",
    "DuplicateIdentity",
    "FrogError",
    "GroupBroken",
    "IntegrityError",
    "InternalError",
    "Mismatch",
    "PeerUnreachable",
    "RankLost",
    "StoreFull",
    "UnsupportedError",
    "UnsupportedType",
    "VersionMismatch",
    "WireError",
]


class FrogError(errors.FrogError, DistBackendError):
    """Base class of all errors that frogzmq raises through torch's API.

    Most classes in this module derive from the class of the same name in ``frogzmq.errors``, so callers can
    catch either class.
    """


class ConfigError(FrogError, errors.ConfigError): ...


class WireError(FrogError, errors.WireError): ...


class VersionMismatch(WireError, errors.VersionMismatch):
    def __init__(self, text: str) -> None:
        # Skip the plain error's constructor, which builds the message from version numbers.
        Exception.__init__(self, text)


class IntegrityError(WireError, errors.IntegrityError): ...


class StoreFull(FrogError, errors.StoreFull): ...


class PeerUnreachable(FrogError, errors.PeerUnreachable): ...


class DuplicateIdentity(FrogError, errors.DuplicateIdentity): ...


class GroupBroken(FrogError, errors.GroupBroken): ...


class Mismatch(GroupBroken, errors.Mismatch): ...


class RankLost(GroupBroken, errors.RankLost): ...


class InternalError(GroupBroken, errors.InternalError): ...


class DeadlineExceeded(FrogError, errors.DeadlineExceeded): ...


class UnsupportedError(FrogError, NotImplementedError):
    """The backend does not implement this operation."""


class UnsupportedType(FrogError, TypeError):
    """The operation is not supported for this dtype or this kind of tensor."""


class BadTensor(FrogError, ValueError):
    """The operation cannot use an argument, such as a tensor with the wrong shape or memory layout."""


def to_torch_error(error: errors.FrogError) -> FrogError:
    """Convert a plain error to a new torch error with the same class name and message.

    A torch error is returned unchanged.
    """
    if isinstance(error, FrogError):
        return error
    error_class: type[FrogError] = globals().get(type(error).__name__, FrogError)
    return error_class(str(error))


@contextmanager
def as_torch_errors() -> Iterator[None]:
    """Re-raise plain frogzmq errors as torch errors. Works as a context manager or as a decorator."""
    try:
        yield
    except errors.FrogError as error:
        raise to_torch_error(error) from None


# ----------------------------------------------------------------------------------------- entry points
# Every call from torch's Python or C++ code passes through these decorators, which do three things:
# * They keep ``torch.compile`` out. Dynamo would otherwise trace into threads, sockets and numpy.
# * They record profiler events for each collective, with its input shapes, and for the time spent waiting.
# * They convert plain errors to torch errors.

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def _skip_frames(code: CodeType) -> None:
    """Make Dynamo skip a code object and everything that it calls."""
    # A later torch may move this private API. Scripts that do not use `torch.compile` must keep working.
    with suppress(AttributeError):
        skip = eval_frame._FrameAction.SKIP
        eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(skip, skip))


_untraced_classes: set[type] = set()


def untraced(entry: T) -> T:
    """Prevent Dynamo from tracing ``entry``, which is a function or a class.

    For a class, this covers everything defined by the class and by its frogzmq base classes.

    ``torch.compiler.disable`` would import Dynamo, which takes 2 s, even though most scripts never compile.
    This function therefore sets Dynamo's two markers directly. An attribute on the function applies when
    Dynamo encounters the call while tracing. A marker on the code object applies when the call comes from
    untraced code or from C++, such as DDP's reducer.
    """
    for function in _functions(entry):
        function._torchdynamo_disable = True  # type: ignore[attr-defined]
        function._torchdynamo_disable_msg = "frogzmq performs I/O"  # type: ignore[attr-defined]
        _skip_frames(function.__code__)
    return entry


def _functions(entry: object) -> Iterator[FunctionType]:
    """Yield the plain functions that make up ``entry``. Each class is visited once per process."""
    if isinstance(entry, type):
        for cls in entry.__mro__:
            if cls.__module__.partition(".")[0] == "frogzmq" and cls not in _untraced_classes:
                _untraced_classes.add(cls)
                for member in vars(cls).values():
                    yield from _functions(member)
    elif isinstance(entry, property):
        yield from _functions(entry.fget)
        yield from _functions(entry.fset)
    elif isinstance(entry, FunctionType):
        yield entry
    elif isinstance(entry, staticmethod | classmethod):
        yield from _functions(entry.__func__)


def collective(name: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Decorate the method that torch calls for the collective ``name``.

    The wrapper records a profiler event, disables Dynamo and converts errors. Errors about invalid arguments
    are prefixed with ``name``.
    """

    def wrap(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                if _profiler_enabled():
                    work = _call_profiled(f"frogzmq:{name}", function, args, kwargs)
                else:
                    work = function(*args, **kwargs)
            except (BadTensor, UnsupportedType, UnsupportedError) as error:
                # Text that starts with a reduce op, "(SUM): ...", becomes "all_reduce(SUM): ...".
                text = str(error)
                raise type(error)(name + (text if text.startswith("(") else f": {text}")) from None
            except errors.FrogError as error:
                raise to_torch_error(error) from None
            if type(work) not in _untraced_classes:
                untraced(type(work))  # torch is about to call its methods.
            return work

        return untraced(call)

    return wrap


def _call_profiled(name: str, function: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
    """Call ``function`` inside a profiler event.

    An event must not outlive the call that opened it, because ending an event after the profiler has stopped
    crashes the process. A synchronous call therefore waits here, inside the event. Later waits get separate
    events (see ``profiled_wait``).
    """
    with _profiler_event(name, _input_tensors(args)):
        work = function(*args, **kwargs)
        if isinstance(work, Work) and _is_synchronous(args, kwargs):
            work.wait()
    return work


@contextmanager
def _profiler_event(name: str, tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    record = _record_function_with_args_enter(name, *tensors)
    try:
        yield
    finally:
        _record_function_with_args_exit(record)


def profiled_wait(function: F) -> F:
    """Decorate ``Work.wait`` so that it records a profiler event if the work has not finished yet."""

    @functools.wraps(function)
    def wait(self: Any, timeout: timedelta | None = None) -> Any:
        if not _profiler_enabled() or self.is_over():
            return function(self, timeout)
        with _profiler_event(f"frogzmq:{self._name} wait", self.outputs):
            return function(self, timeout)

    return cast(F, wait)


def in_nested_backward() -> bool:
    """Return whether the caller is in a backward pass that is nested in another one.

    Activation checkpointing with ``use_reentrant=True`` runs such a pass for each checkpointed layer.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not BackwardCFunction.apply.__code__:
        frame = frame.f_back
    return frame is not None


def _is_synchronous(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether the caller waits for the op right away.

    ``args[0]`` is the process group. Its ``_batch`` is set inside a coalescing block, where no call waits.
    """
    is_sync = any(getattr(value, "asyncOp", True) is False for value in (*args, *kwargs.values()))
    return is_sync and getattr(args[0], "_batch", None) is None


def _input_tensors(args: Iterable[Any]) -> list[torch.Tensor]:
    """Return the tensors in the last argument that contains any. torch passes inputs after outputs."""
    inputs: list[torch.Tensor] = []
    for value in args:
        inputs = [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)] or inputs
    return inputs
