"""A job's log on a disk that fills up."""

import random
from contextlib import suppress
from itertools import count
from unittest.mock import Mock

import pytest
from support.storage.faulty_disk import Crash, FaultyDisk

from frogzmq.fleet.remote.worker import log as log_module
from frogzmq.fleet.remote.worker.log import MAX_SEGMENTS, JobLog


@pytest.fixture
def disk():
    disk = FaultyDisk()
    with disk.active():
        yield disk


def read(log):
    """Return the stored parts of the log by their offsets."""
    parts, offset, start = {}, 0, None
    while (reply := log.read(offset, 7))[1]:
        start = start if start is not None and reply[0] == offset else reply[0]
        parts[start] = parts.get(start, b"") + reply[1]
        offset = reply[0] + len(reply[1])
    assert reply[0] == log.size
    return parts


@pytest.mark.parametrize("free_bytes", [0, 3])
def test_output_waits_in_memory_until_there_is_space(tmp_path, disk, free_bytes):
    log = JobLog(tmp_path, Mock())
    log.append(b"first\n")
    disk.free_bytes = free_bytes
    log.append(b"second\n")
    log.append(b"third")
    log.note("Done.")
    expected = {0: b"first\nsecond\nthird\nfrogzmq: Done.\n"}
    assert read(log) == expected
    disk.free_bytes = None
    log.flush()
    assert read(JobLog(tmp_path, Mock())) == expected
    assert {path.name for path in tmp_path.iterdir()} == {"output-0.log", "output-0.times"}


def test_output_beyond_the_bound_leaves_a_gap(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(log_module, "MAX_UNWRITTEN_BYTES", 4)
    log = JobLog(tmp_path, Mock())
    log.append(b"012")
    disk.free_bytes = 0
    log.append(b"3456789")
    assert read(log) == {0: b"012", 6: b"6789"}
    disk.free_bytes = None
    log.append(b"ab")
    assert read(log) == read(JobLog(tmp_path, Mock())) == {0: b"012", 6: b"6789ab"}


@pytest.mark.parametrize("restarts", [1, 2 * MAX_SEGMENTS])
def test_restarts_on_a_full_disk_leave_a_gap_and_keep_the_earlier_output(tmp_path, disk, restarts):
    JobLog(tmp_path, Mock(), segment_bytes=4).append(b"kept")
    disk.free_bytes = 0
    for _ in range(restarts):
        JobLog(tmp_path, Mock(), segment_bytes=4).append(b"lost")
    disk.free_bytes = None
    log = JobLog(tmp_path, Mock(), segment_bytes=4)
    log.append(b"more")
    log.append(b"last")
    assert read(log) == {0: b"kept", 4 + 4 * restarts: b"morelast"}


@pytest.mark.parametrize("free_bytes", [None, 0, 3, 15])
def test_times_survive_a_full_disk_and_a_restart_and_go_with_their_segments(
    tmp_path, disk, monkeypatch, free_bytes
):
    monkeypatch.setattr(log_module, "time", Mock(time=count(100).__next__))
    log = JobLog(tmp_path, Mock(), segment_bytes=30)
    for number in range(30):
        disk.free_bytes = free_bytes if number == 24 else None
        log.append(b"ten bytes\n")
        assert log.times(log.size - 5, log.size) == [(log.size - 5, 100 + number)]
    restarted = JobLog(tmp_path, Mock(), segment_bytes=30)
    assert restarted.times(215, 270) == [
        (215, 121),
        *((10 * number, 100 + number) for number in range(22, 27)),
    ]
    assert len(list(tmp_path.iterdir())) == 2 * MAX_SEGMENTS


@pytest.mark.table("simulations", in_ci=["0", "1"])
@pytest.mark.parametrize("seed", range(10))
def test_an_offset_always_has_the_same_byte_under_random_faults(tmp_path, disk, monkeypatch, seed):
    monkeypatch.setattr(log_module, "MAX_UNWRITTEN_BYTES", 30)
    rng = random.Random(seed)
    log, model = JobLog(tmp_path, Mock(), segment_bytes=50), b""
    for _ in range(150):
        if rng.random() < 0.25:
            disk.free_bytes = rng.choice([None, None, 0, 0, 5, 40])
        disk.crash_after = rng.randrange(5) if rng.random() < 0.15 else None
        data, acknowledged = rng.randbytes(rng.choice([0, 1, 10, 30, 45])), len(model)
        model += data
        with suppress(Crash):
            log.append(data) if data else log.flush()
            acknowledged = len(model)
            assert not data or list(read(log).values())[-1].endswith(data[-30:])
        if disk.crash_after is not None:
            disk.crash_after = None
            log = JobLog(tmp_path, Mock(), segment_bytes=50)
            assert acknowledged <= log.size
            model = model[: log.size]
        assert log.size == len(model)
        assert all(model[start:].startswith(part) for start, part in read(log).items())
    disk.free_bytes = None
    for _ in range(2):
        log.append(bytes(50))
    assert len(list(tmp_path.glob("*.log"))) <= MAX_SEGMENTS
    assert not list(tmp_path.glob("*.end"))
