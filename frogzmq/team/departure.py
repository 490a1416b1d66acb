"""Tells whether a script has left its training loop on purpose, or because of an exception.

Python closes the loop's generator in the same way in both cases. It does so before ``sys.excepthook`` runs,
and the other members cannot wait for that.
"""

from __future__ import annotations

import gc
import inspect
import os
import re
import traceback
from types import FrameType, TracebackType

from frogzmq.client.lifecycle import summarize_error

_DELIBERATE_EXIT = re.compile(r"\b(exit|quit|SystemExit|KeyboardInterrupt)\b")


def describe_crash(error: BaseException) -> str:
    """Return the reason for leaving that the other members log after an exception."""
    summary = summarize_error(error)
    return f"it crashed with {summary}" if isinstance(error, Exception) else summary


def find_crash(closing: GeneratorExit, earlier: BaseException | None) -> str:
    """Describe the exception because of which the calling generator is closed, or return an empty string.

    ``earlier`` is the exception that the script was already handling when the loop began, if any.
    """
    handled: BaseException | None = closing
    while isinstance(handled, GeneratorExit):
        handled = handled.__context__
    if isinstance(handled, Exception) and handled is not earlier:  # as with `finally: team.leave()`
        return describe_crash(handled)
    trace = _propagating_traceback()
    if trace is None:
        return ""
    origin = traceback.extract_tb(trace)[-1]
    if _DELIBERATE_EXIT.search(origin.line or ""):  # before Python 3.12, nothing leads to the exception
        return ""
    place = f"{os.path.basename(origin.filename)}, line {origin.lineno}"
    return f"it crashed with an exception in {place}"


def _propagating_traceback() -> TracebackType | None:
    """Return the traceback of the exception that is ending the script's ``for`` statement, if there is one.

    Python hides that exception while it closes a generator, but its traceback already refers to the frame.
    """
    frame: FrameType | None = inspect.currentframe()
    while frame and (frame.f_globals is globals() or frame.f_code.co_flags & inspect.CO_GENERATOR):
        frame = frame.f_back
    for each in gc.get_referrers(frame) if frame else ():
        if isinstance(each, TracebackType) and each.tb_lasti == each.tb_frame.f_lasti:
            return each
    return None
