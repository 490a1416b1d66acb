"""Tells exit handlers whether the script has failed, which Python does not."""

from __future__ import annotations

import builtins
import ctypes
import gc
import sys
from functools import cache

import frogzmq

_exit_codes: list[object] = []


def is_interactive() -> bool:
    return hasattr(builtins, "__IPYTHON__") or hasattr(sys, "ps1")


def has_failed() -> bool:
    """Return whether this process is exiting because of an uncaught exception, or with a nonzero code."""
    has_exception = hasattr(sys, "last_value") and not is_interactive()
    return has_exception or any(code not in (None, 0) for code in _exit_codes)


@cache
def watch_exit_code() -> None:
    """Note the code of the ``SystemExit`` that ends this process.

    Wrapping ``sys.exit`` would miss ``raise SystemExit(1)``, and would count an exit that the script catches.
    In all cases, the interpreter finally reads the exception's ``code``, and only that read has no caller.
    """
    frogzmq._reveal_exit_codes()
    stock = vars(SystemExit)["code"]

    def read(error: SystemExit) -> object:
        code = stock.__get__(error)
        if sys._getframe().f_back is None:
            _exit_codes.append(code)
        return code

    [attributes] = gc.get_referents(vars(SystemExit))
    attributes["code"] = property(read, stock.__set__, stock.__delete__)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))
