"""Locks, permissions and replacing files. These tests also run on Windows."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from frogzmq.base.files import write_atomic
from frogzmq.base.platform import PORTABLE, files

CREATE = os.O_RDWR | os.O_CREAT
HOLDER = """
import os, sys
from pathlib import Path
from frogzmq.base.platform import files
fd = files.open_file(Path(sys.argv[1]), os.O_RDWR | os.O_CREAT)
assert getattr(files, sys.argv[2])(fd, 0)
files.write_at(fd, b"holder", 0)
print("locked", flush=True)
sys.stdin.read()
os._exit(9)
"""


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["lock", "lock_for_process"])
def test_lock_excludes_others_until_its_holder_dies(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "lock"
    lock = getattr(files, kind)
    command = [sys.executable, "-c", HOLDER, path, kind]
    with open(files.open_file(path, CREATE), "rb") as file:
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            assert holder.stdout.readline().strip() == b"locked"
            assert not lock(file.fileno(), 0.02)
            assert path.read_bytes() == b"holder"
        assert lock(file.fileno(), 30)


def test_directory_lock_excludes_the_flock_of_older_releases(tmp_path: Path) -> None:
    fcntl = pytest.importorskip("fcntl", reason="older releases did not run on Windows")
    new, old = files.open_directory_lock(tmp_path), os.open(tmp_path, os.O_RDONLY)
    assert files.lock(new, 0)
    with pytest.raises(BlockingIOError):
        fcntl.flock(old, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(new)
    os.close(old)


def test_directory_lock_does_not_cover_a_new_directory_of_the_same_name(tmp_path: Path) -> None:
    directory = tmp_path / "locked"
    files.make_private_dir(directory)
    first, second = (files.open_directory_lock(directory) for _ in range(2))
    assert files.lock(first, 0)
    assert not files.lock(second, 0)
    assert files.is_directory_lock(directory, second)
    files.remove_locked_directory(directory)
    assert not directory.exists()
    files.make_private_dir(directory)
    assert not files.is_directory_lock(directory, second)
    os.close(first)
    os.close(second)
    assert os.listdir(tmp_path) == ["locked"]


def test_private_files_and_directories_admit_no_other_user(tmp_path: Path) -> None:
    directory = tmp_path / "parent" / "größe 速度"
    files.make_private_dir(directory)
    files.make_private_dir(directory)
    with open(files.open_file(directory / "key", CREATE, private=True), "rb") as file:
        found = [files.access_of(target) for target in (directory.parent, directory, file.fileno())]
    assert [access.is_directory for access in found] == [True, True, False]
    for access in found:
        assert (access.owner, access.is_own, access.is_private) == (files.current_user(), True, True)
    with pytest.raises(FileExistsError):
        files.make_private_dir(directory / "key")


@pytest.mark.integration  # on Windows, it runs a program
def test_access_for_everyone_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.touch()
    if sys.platform == "win32":
        subprocess.run(["icacls", path, "/grant", "*S-1-1-0:R"], check=True, capture_output=True)
    else:
        path.chmod(0o644)
    assert not files.access_of(path).is_private
    assert str(path) in files.make_private_command(path)


def test_bytes_are_not_translated(tmp_path: Path) -> None:
    path = tmp_path / "data"
    write_atomic(path, "Größe\n\x1a速度\n", "test data")
    expected = "Größe\n\x1a速度\n".encode()
    assert path.read_bytes() == expected
    with open(files.open_file(path, os.O_WRONLY | os.O_APPEND), "wb") as file:
        files.write_at(file.fileno(), b"\r\n\n", 0)
    with open(files.open_file(path, os.O_RDONLY), "rb") as file:
        assert files.read_at(file.fileno(), 100, 1) == expected[1:] + b"\r\n\n"
    files.sync_file(path)
    files.sync_directory(tmp_path)


@pytest.mark.integration
def test_replacing_a_file_outlasts_a_reader(tmp_path: Path) -> None:
    path = tmp_path / "known.json"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        closer = threading.Timer(0.1, reader.close)
        closer.start()
        write_atomic(path, "new", "test data")
        closer.join()
    assert path.read_bytes() == b"new"
    assert os.listdir(tmp_path) == ["known.json"]


@pytest.mark.integration
def test_waiting_for_a_busy_file_has_a_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "BUSY_TIMEOUT_S", 0.05)
    monkeypatch.setattr(files._implementation, "is_busy", lambda error: True)
    with pytest.raises(FileNotFoundError):
        files.replace(tmp_path / "missing", tmp_path / "target")


def test_rename_unless_exists_keeps_the_first_file(tmp_path: Path) -> None:
    first, second, target = (tmp_path / name for name in ("first", "second", "target"))
    first.write_bytes(b"first")
    second.write_bytes(b"second")
    files.rename_unless_exists(first, target)
    with pytest.raises(FileExistsError):
        files.rename_unless_exists(second, target)
    assert target.read_bytes() == b"first"
    assert not first.exists()


@pytest.mark.skipif(PORTABLE, reason="needs syncfs")
@pytest.mark.parametrize("status", [0, -1])
def test_many_files_are_flushed_one_by_one_only_if_syncfs_fails(tmp_path, monkeypatch, status):
    paths = [tmp_path / str(number) for number in range(files.MAX_SINGLE_SYNCS + 1)]
    flushed = []
    monkeypatch.setattr("frogzmq.base.platform.linux.files._libc.syncfs", lambda fd: status)
    monkeypatch.setattr(files, "sync_file", flushed.append)
    monkeypatch.setattr(files, "sync_directory", flushed.append)
    files.sync_many(iter(paths), [tmp_path])
    assert flushed == ([] if status == 0 else [*paths, tmp_path])
