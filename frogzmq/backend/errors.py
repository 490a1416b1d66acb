"""Errors as torch's callers expect them, and the way in, where every call of theirs gets them."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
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

from frogzmq import errors
from frogzmq.errors import FrogError as PlainError


class FrogError(errors.FrogError, DistBackendError):
    """Base of all errors at the torch surface. Each class here is also the one of that name in
    ``frogzmq.errors``, so either can be caught."""


class ConfigError(FrogError, errors.ConfigError): ...


class WireError(FrogError, errors.WireError): ...


class VersionMismatch(WireError, errors.VersionMismatch):
    def __init__(self, text: str) -> None:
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
    """The backend does not have this operation (yet)."""


class UnsupportedType(FrogError, TypeError):
    """The operation does not exist for this dtype, or this kind of tensor."""


class BadTensor(FrogError, ValueError):
    """A tensor has a shape, layout or place that the operation cannot use."""


def surface(error: errors.FrogError) -> FrogError:
    """A fresh error of the torch surface with the class name and text of ``error``."""
    if isinstance(error, FrogError):
        return error
    kind: type[FrogError] = globals().get(type(error).__name__, FrogError)
    return kind(str(error))


@contextmanager
def surfaced() -> Iterator[None]:
    """What is raised within leaves as an error of the torch surface."""
    try:
        yield
    except errors.FrogError as error:
        raise surface(error) from None


# ----------------------------------------------------------------------------------------- the way in
# The way in: what every call from torch's Python or C++ passes before it reaches our code.
# * ``torch.compile`` does not follow it: Dynamo would trace threads, sockets and numpy.
# * A profile shows each collective with the shapes of what the rank gives, and the time that the rank waits.
# * Errors leave as errors of the torch surface.

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def _mark_frames() -> Callable[[CodeType], object]:
    """What has a function and all that it calls run as they are."""
    try:
        as_it_is = eval_frame._FrameExecStrategy(eval_frame._FrameAction.SKIP, eval_frame._FrameAction.SKIP)
        mark = eval_frame.set_code_exec_strategy
        return lambda code: mark(code, as_it_is)
    except AttributeError:  # a later torch has it elsewhere: whoever does not compile goes on
        return lambda code: None


_as_it_is = _mark_frames()
_untraced: set[type] = set()


def untraced(entry: T) -> T:
    """Have Dynamo leave ``entry`` alone: a function, or all that a class and our bases of it define.

    Its marks are used, not ``torch.compiler.disable``: that imports Dynamo, which takes 2 s, and most never
    compile. The first mark counts where Dynamo meets the call in what it traces, the second where C++ or code
    that is not traced makes it, as DDP's reducer does.
    """
    for function in _functions(entry):
        function._torchdynamo_disable = True  # type: ignore[attr-defined]
        function._torchdynamo_disable_msg = "frogzmq talks to other processes"  # type: ignore[attr-defined]
        _as_it_is(function.__code__)
    return entry


def _functions(entry: object) -> Iterator[FunctionType]:
    if isinstance(entry, type):
        for cls in entry.__mro__:
            if cls.__module__.partition(".")[0] == "frogzmq" and cls not in _untraced:
                _untraced.add(cls)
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
    """Make a method torch's entry to the collective ``name``; what is wrong with a call begins with that."""

    def wrap(function: Callable[P, R]) -> Callable[P, R]:
        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                if _profiler_enabled():
                    work = _recorded(f"frogzmq:{name}", function, args, kwargs)
                else:
                    work = function(*args, **kwargs)
            except (BadTensor, UnsupportedType, UnsupportedError) as error:
                text = str(error)
                raise type(error)(name + (text if text.startswith("(") else f": {text}")) from None
            except PlainError as error:
                raise surface(error) from None
            if type(work) not in _untraced:
                untraced(type(work))  # torch calls its methods next
            return work

        return untraced(call)

    return wrap


def _recorded(name: str, function: Callable[..., R], args: tuple[Any, ...], kwargs: dict[str, Any]) -> R:
    """Call as an event of the profiler.

    No event outlasts a call of ours: one that ends after the profiler has stopped kills the process. So who
    waits at once waits here, and other waits are events of their own (``waiting``).
    """
    with _event(name, _given(args)):
        work = function(*args, **kwargs)
        if isinstance(work, Work) and _waits(args, kwargs):
            work.wait()
    return work


@contextmanager
def _event(name: str, tensors: Iterable[torch.Tensor]) -> Iterator[None]:
    record = _record_function_with_args_enter(name, *tensors)
    try:
        yield
    finally:
        _record_function_with_args_exit(record)


def waiting(function: F) -> F:
    """Make a work's ``wait`` an event of the profiler, where there is something to wait for."""

    @functools.wraps(function)
    def wait(self: Any, timeout: timedelta | None = None) -> Any:
        if not _profiler_enabled() or self.is_over():
            return function(self, timeout)
        with _event(f"frogzmq:{self._name} wait", self.outputs):
            return function(self, timeout)

    return cast(F, wait)


def is_inner_pass() -> bool:
    """Whether a backward pass runs in another one, as each checkpointed layer's does (``use_reentrant``)."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not BackwardCFunction.apply.__code__:
        frame = frame.f_back
    return frame is not None


def _waits(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether the caller will do nothing before the op is done; in a coalescing block nobody does."""
    said = any(getattr(value, "asyncOp", True) is False for value in (*args, *kwargs.values()))
    return said and getattr(args[0], "_batch", None) is None


def _given(args: Iterable[Any]) -> list[torch.Tensor]:
    """The tensors that the rank gives: of outputs and inputs, torch names the inputs last."""
    given: list[torch.Tensor] = []
    for value in args:
        given = _tensors(value) or given
    return given


def _tensors(value: object) -> list[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        return [value]
    return [tensor for each in value for tensor in _tensors(each)] if isinstance(value, list | tuple) else []
