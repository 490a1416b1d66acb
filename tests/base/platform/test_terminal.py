"""Reading the output of child processes, in both implementations."""

from __future__ import annotations

import importlib
import os
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from frogzmq.base import platform
from frogzmq.base.platform import terminal


@pytest.fixture(params=sorted({platform.NAME, "portable"}))
def reader(request: pytest.FixtureRequest) -> Iterator[terminal.OutputReader]:
    reader = importlib.import_module(f"frogzmq.base.platform.{request.param}.terminal").OutputReader()
    yield reader
    reader.close()


def read_to_end(reader: terminal.OutputReader, fd: int) -> bytes:
    received = bytearray()
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        for source, data in reader.read(0.1):
            assert source == fd
            if not data:
                reader.remove(fd)
                return bytes(received)
            received += data
    raise AssertionError("the stream did not end")


@pytest.mark.parametrize("open_pair", [os.pipe, terminal.open_pseudo_terminal])
def test_all_bytes_arrive_unchanged_while_another_stream_is_silent(reader, open_pair) -> None:
    sent = bytes(range(256)) * 2000 + b"\r\n"
    silent_fd, silent_write_fd = open_pair()
    read_fd, write_fd = open_pair()
    reader.add(silent_fd)
    reader.add(read_fd)
    assert reader.read(0.01) == []

    def write() -> None:
        with open(write_fd, "wb") as file:
            file.write(sent)

    threading.Thread(target=write).start()
    assert read_to_end(reader, read_fd) == sent
    reader.remove(silent_fd)  # must not wait for the writer
    os.close(silent_write_fd)


def test_a_removed_stream_does_not_end_the_one_that_reuses_its_descriptor(reader) -> None:
    old_fd, old_write_fd = os.pipe()
    reader.add(old_fd)
    reader.remove(old_fd)
    read_fd, write_fd = os.pipe()
    reader.add(read_fd)
    os.close(old_write_fd)
    assert reader.read(0.05) == []
    os.write(write_fd, b"new")
    os.close(write_fd)
    assert read_to_end(reader, read_fd) == b"new"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no pseudo-terminals")
def test_a_pseudo_terminal_reports_its_size() -> None:
    read_fd, write_fd = terminal.open_pseudo_terminal()
    terminal.resize_pseudo_terminal(read_fd, lines=30, columns=97)
    assert os.get_terminal_size(write_fd) == (97, 30)
    os.close(read_fd)
    os.close(write_fd)
