"""Routine events are visible by default, and can be silenced without losing warnings."""

import logging

import pytest

from frogzmq.base.logs import log_routine


@pytest.fixture
def logger():
    """A module's logger in a hierarchy of its own, because pytest adds handlers to the real root."""
    root = logging.RootLogger(logging.WARNING)
    manager = logging.Manager(root)
    manager.getLogger("frogzmq")
    return manager.getLogger("frogzmq.team")


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize(
    ("root_level", "package_level", "expected"),
    [
        ("WARNING", "NOTSET", "b joined\nc crashed\n"),
        ("WARNING", "WARNING", "c crashed\n"),
        ("DEBUG", "WARNING", "c crashed\n"),
        ("ERROR", "NOTSET", ""),
        ("ERROR", "INFO", "b joined\nc crashed\n"),
    ],
)
def test_levels_select_what_is_printed(logger, capsys, has_handler, root_level, package_level, expected):
    logger.manager.root.setLevel(root_level)
    logger.parent.setLevel(package_level)
    if has_handler:
        logger.manager.root.addHandler(logging.StreamHandler())
    log_routine(logger, "%s joined", "b")
    logger.warning("c crashed")
    assert capsys.readouterr().err == expected


def test_disabling_info_globally_hides_routine_events(logger, capsys):
    logger.manager.disable = logging.INFO
    log_routine(logger, "b joined")
    assert capsys.readouterr().err == ""


def test_the_record_has_the_level_the_logger_and_the_caller(caplog):
    log_routine(logging.getLogger("frogzmq.team"), "100% done")
    assert caplog.record_tuples == [("frogzmq.team", logging.INFO, "100% done")]
    assert caplog.records[0].filename == "test_logs.py"
