"""Text files in the encodings that people's editors save, paths as they are typed, and full disks."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from frogzmq import files
from frogzmq.config import load_config
from frogzmq.errors import ConfigError, StoreFull

TEXT = 'name = "Größe"\nuplink = "8Mbit"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_settings_are_read_in_every_encoding_that_editors_save(
    tmp_path: Path, encoding: str, end: str
) -> None:
    path = tmp_path / "peer.toml"
    path.write_bytes(TEXT.replace("\n", end).encode(encoding))
    read = load_config(path, {})
    assert (read.name, read.uplink) == ("Größe", 8e6)


def test_bytes_that_are_no_text_are_placed_and_not_guessed(tmp_path: Path) -> None:
    path = tmp_path / "peer.toml"
    path.write_bytes(b'port = 0\nname = "Gr\xf6\xdfe"\n')
    with pytest.raises(ConfigError, match=r"peer\.toml: .*line 2 .*save it as UTF-8"):
        load_config(path, {})


def test_a_path_means_what_a_shell_makes_of_it(tmp_path: Path) -> None:
    env = {"HOME": "/home/ann", "XDG_DATA_HOME": "/data"}
    assert files.follow("~", env) == Path("/home/ann")
    assert files.follow("~/x/$XDG_DATA_HOME", env) == Path("/home/ann/x//data")
    assert files.follow("plain/~", env) == Path("plain/~")
    assert files.follow("~", {}).is_absolute()
    (tmp_path / "$5").touch()
    assert files.follow(tmp_path / "$5", {}) == tmp_path / "$5"
    with pytest.raises(ConfigError, match="--out: '/x/\\$NOWHERE' has the variable NOWHERE"):
        files.follow("/x/$NOWHERE", env, "--out")


def test_a_file_is_found_by_its_name_or_its_path_in_any_letter_case(tmp_path: Path) -> None:
    shipped, mine = tmp_path / "shipped", tmp_path / "Mine.TOML"
    shipped.mkdir()
    (shipped / "homes.toml").touch()
    mine.touch()
    (tmp_path / "plain").touch()
    for name, path in (
        ("homes", shipped / "homes.toml"),
        ("Homes", shipped / "homes.toml"),
        (mine, mine),
        ("~/Mine.TOML", mine),
        (tmp_path / "plain", tmp_path / "plain"),
    ):
        assert files.find(name, [shipped], "layout", {"HOME": str(tmp_path)}) == path
    with pytest.raises(ConfigError, match="no layout is called 'home'; known: homes; or give a .toml file"):
        files.find("home", [shipped], "layout", {})


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "record.json"
    files.write_whole(path, "old", "record", private=True)
    assert path.stat().st_mode & 0o777 == 0o600

    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files.os, "fsync", full)
    with pytest.raises(ConfigError, match=r"record\.json: cannot write the record: No space .*on the disk /"):
        files.write_whole(path, "new", "record")
    monkeypatch.setattr(files, "disk_of", lambda _: files.Disk(Path("/home"), 4096, 1 << 30, True))
    with pytest.raises(ConfigError, match=r"the disk /home is full \(0 of 1024 MiB free\): make room there"):
        files.write_whole(path, "new", "record")
    assert path.read_text() == "old"
    assert os.listdir(tmp_path) == ["record.json"]


def test_whatever_meets_a_full_disk_names_it(tmp_path: Path) -> None:
    told = pytest.raises(StoreFull, match=r"^/dev/full: cannot write: No space")
    with told, files.naming_full_disks(Path("/dev/full")), open("/dev/full", "w") as file:
        file.write("x")
    with pytest.raises(FileNotFoundError), files.naming_full_disks(tmp_path):
        (tmp_path / "none").read_bytes()
    disk = files.disk_of(tmp_path / ("not" * 100) / "yet")
    assert disk.mount.is_mount()
    assert disk.total >= disk.free > 0
