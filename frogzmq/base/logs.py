"""Logs routine events at the INFO level, so that they are visible unless the user turns them off."""

from __future__ import annotations

import logging
import traceback


def log_routine(logger: logging.Logger, message: str, *args: object) -> None:
    """Log an event that needs no action, such as a member that joins, at the INFO level.

    Python hides that level by default. These events instead appear wherever warnings do, until the program
    sets a level on one of frogzmq's loggers. This needs no change to the program's logging configuration.
    """
    required_level = logging.INFO if _has_own_level(logger) else logging.WARNING
    if not logger.isEnabledFor(required_level) or logger.manager.disable >= logging.INFO:
        return
    path, line, function, _ = traceback.extract_stack(limit=2)[0]
    record = logger.makeRecord(logger.name, logging.INFO, path, line, message, args, None, function)
    if logger.hasHandlers():
        logger.handle(record)
    elif logging.lastResort and logger.filter(record):
        logging.lastResort.handle(record)


def _has_own_level(logger: logging.Logger) -> bool:
    """Return whether the logger's effective level comes from a logger other than the root."""
    if logger.parent is None:
        return False
    return logger.level != logging.NOTSET or _has_own_level(logger.parent)
