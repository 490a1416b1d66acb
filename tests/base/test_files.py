"""File helpers: text encodings, path expansion, atomic writes, full disks, and size and nesting limits."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.cli.commands import frogzmq

from frogzmq.base import files
from frogzmq.base.platform.files import access_of
from frogzmq.errors import ConfigError, DeadlineExceeded, StoreFull
from frogzmq.fabric.config import load_config

TEXT = 'name = "Größe"\nuplink = "8Mbit"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("line_ending", ["\n", "\r\n", "\r"])
def test_settings_are_read_in_all_common_encodings(tmp_path: Path, encoding: str, line_ending: str) -> None:
    path = tmp_path / "peer.toml"
    path.write_bytes(TEXT.replace("\n", line_ending).encode(encoding))
    settings = load_config(path, {})
    assert (settings.name, settings.uplink) == ("Größe", 8e6)


def test_invalid_utf8_is_rejected_with_its_line_number(tmp_path: Path) -> None:
    path = tmp_path / "peer.toml"
    path.write_bytes(b'port = 0\nname = "Gr\xf6\xdfe"\n')
    with pytest.raises(ConfigError, match=r"peer\.toml .*line 2 .*Save the file as UTF-8"):
        load_config(path, {})


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_without_a_mark_is_named_as_the_cause(encoding: str) -> None:
    with pytest.raises(ValueError, match="UTF-16 without a byte order mark"):
        files.decode("port = 0".encode(encoding))


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\xef\xbb\xbfa\r\n\xe9\0", "a\r\n\udce9\0"),
        ("\ufeffé\r".encode("utf-16-be") + b"x", "é\r\ufffd"),
        ("\ufeffé".encode("utf-32-be"), "é"),
    ],
)
def test_lenient_decoding_refuses_nothing(data: bytes, text: str) -> None:
    assert files.decode(data, lenient=True) == text


def test_windows_path_in_double_quotes_gets_a_hint(tmp_path: Path) -> None:
    path = tmp_path / "peer.toml"
    path.write_text(r'arena_dir = "C:\Users\ann"')
    with pytest.raises(ConfigError, match="backslashes in single quotes"):
        load_config(path, {})


def test_paths_are_expanded_like_in_a_shell(tmp_path: Path) -> None:
    env = {"HOME": "/home/ann", "USERPROFILE": "/home/ann", "XDG_DATA_HOME": "/data"}
    assert files.expand_path("~", env) == Path("/home/ann")
    assert files.expand_path("~/x/$XDG_DATA_HOME", env) == Path("/home/ann/x//data")
    assert files.expand_path("plain/~", env) == Path("plain/~")
    assert files.expand_path("~", {}).is_absolute()
    (tmp_path / "$5").touch()
    assert files.expand_path(tmp_path / "$5", {}) == tmp_path / "$5"
    with pytest.raises(ConfigError, match="--out: '/x/\\$NOWHERE' uses the variable NOWHERE"):
        files.expand_path("/x/$NOWHERE", env, "--out")


def test_toml_file_is_found_by_name_or_path_case_insensitively(tmp_path: Path) -> None:
    builtin_dir = tmp_path / "shipped"
    user_file = tmp_path / "Mine.TOML"
    builtin_dir.mkdir()
    (builtin_dir / "homes.toml").touch()
    user_file.touch()
    (tmp_path / "plain").touch()
    env = dict.fromkeys(("HOME", "USERPROFILE"), str(tmp_path))
    for name, path in (
        ("homes", builtin_dir / "homes.toml"),
        ("Homes", builtin_dir / "homes.toml"),
        (user_file, user_file),
        ("~/Mine.TOML", user_file),
        (tmp_path / "plain", tmp_path / "plain"),
    ):
        assert files.find_toml(name, [builtin_dir], "layout", env) == path
    with pytest.raises(
        ConfigError, match="Unknown layout 'home'. Use the path of a .toml file, or a known name: homes"
    ):
        files.find_toml("home", [builtin_dir], "layout", {})


def test_failed_atomic_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "record.json"
    files.write_atomic(path, "old", "record", private=True)
    assert access_of(path).is_private

    def fail_with_enospc(fd: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files.os, "fsync", fail_with_enospc)
    with pytest.raises(
        ConfigError, match=r"Cannot write the record to .*record\.json: No space .*on the disk "
    ):
        files.write_atomic(path, "new", "record")
    monkeypatch.setattr(files, "disk_of", lambda _: files.Disk(Path("/home"), 4096, 1 << 30, True))
    with pytest.raises(
        ConfigError, match=r"the disk .home is full \(0 of 1024 MiB free\)\. Free up space on it"
    ):
        files.write_atomic(path, "new", "record")
    assert path.read_text() == "old"
    assert os.listdir(tmp_path) == ["record.json"]


def test_an_atomic_write_can_keep_the_file_that_was_first(tmp_path: Path) -> None:
    path = tmp_path / "key"
    with files.open_atomic(path, overwrite=False) as file:
        file.write(b"second")
        files.write_atomic(path, "first", "key", overwrite=False)
    assert path.read_text() == "first"
    assert os.listdir(tmp_path) == ["key"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_full_disk_errors_name_the_path(tmp_path: Path) -> None:
    raises_store_full = pytest.raises(StoreFull, match=r"^Cannot write to /dev/full: No space")
    with (
        raises_store_full,
        files.translate_disk_full_errors(Path("/dev/full")),
        open("/dev/full", "w") as file,
    ):
        file.write("x")
    with pytest.raises(FileNotFoundError), files.translate_disk_full_errors(tmp_path):
        (tmp_path / "none").read_bytes()
    disk = files.disk_of(tmp_path / ("not" * 100) / "yet")
    assert disk.mount.is_mount()
    assert disk.total >= disk.free > 0


# ---------------------------------------------------------------------------- size and nesting limits
COMMANDS = {
    "settings": ["peer", "--config"],
    "layout": ["plan", "100MB", "--machines"],
    "scenario": ["sim"],
    "record": ["campaign", "report"],
}


def error_of(kind: str, path: Path) -> str:
    (line,) = frogzmq(path.parent / "peer", *COMMANDS[kind], os.fspath(path), code=2).splitlines()
    assert os.fspath(path) in line
    return line


@pytest.mark.parametrize("kind", COMMANDS)
def test_oversized_file_is_rejected(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "weights.toml"
    path.touch()
    os.truncate(path, 200_000_000)  # sparse
    assert f"larger than the limit of {64 if kind == 'record' else 1} MiB" in error_of(kind, path)


@pytest.mark.parametrize("kind", COMMANDS)
def test_deep_nesting_is_a_one_line_error(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "deep.toml"
    path.write_text(("" if kind == "record" else "name = ") + "[" * 5000 + "]" * 5000)
    assert "deeper than the limit of 32 levels" in error_of(kind, path)


@pytest.mark.parametrize(
    "nested",
    [
        lambda levels: "a = " + "[" * (levels - 1) + "]" * (levels - 1),
        lambda levels: "a = " + "{a = " * (levels - 1) + "1" + "}" * (levels - 1),
        lambda levels: ".".join(["a"] * levels) + " = 1.5",
        lambda levels: " . ".join(['"#"'] * levels) + " = 1",
        lambda levels: "[" + ".".join(["'a'"] * (levels - 1)) + "]",
    ],
    ids=["arrays", "inline tables", "dotted key", "quoted key", "table header"],
)
def test_the_nesting_limit_is_exact(tmp_path: Path, nested: Callable[[int], str]) -> None:
    path = tmp_path / "deep.toml"
    path.write_text(nested(32))
    assert files.read_toml(path)
    for levels in (33, 3000):
        path.write_text(nested(levels))
        with pytest.raises(ConfigError, match="limit of 32 levels"):
            files.read_toml(path)


def test_a_long_dotted_key_is_refused_before_parsing(tmp_path: Path) -> None:
    path = tmp_path / "deep.toml"
    path.write_text("not TOML\n" + "a." * 400_000 + "a = 1")  # parsing the key would take gigabytes
    with pytest.raises(ConfigError, match="limit of 32 levels"):
        files.read_toml(path)


@pytest.mark.parametrize("part", ["a", "'#'", '"a\\"."', ' "" '])
def test_a_long_key_of_quoted_parts_is_refused_before_parsing(tmp_path: Path, part: str) -> None:
    path = tmp_path / "deep.toml"
    path.write_text("not TOML\n" + f"{part}." * 100_000 + "a = 1")
    with pytest.raises(ConfigError, match="limit of 32 levels"):
        files.read_toml(path)


@pytest.mark.parametrize(
    ("text", "shown"),
    [("port = 0\nname = “a”", "'name = “a”'"), ("name =\xa0'a'", r"=\\xa0"), ("a = [", "end of")],
)
def test_invalid_toml_is_quoted(tmp_path: Path, text: str, shown: str) -> None:
    path = tmp_path / "peer.toml"
    path.write_text(text, "utf-8")
    with pytest.raises(ConfigError, match=f"not a valid TOML file: .*{shown}"):
        files.read_toml(path)


def test_strings_and_comments_do_not_count_as_nesting(tmp_path: Path) -> None:
    noise = "[{" * 40 + "a." * 40
    path = tmp_path / "peer.toml"
    lines = ["# it's X", 'a = "\\"X"', "b = 'X'", 'c = """\n"X""""', "d = '''\nX'''", ""]
    text = "\n".join(lines).replace("X", noise)
    path.write_text(f"{text}e = [{'0.5, ' * 40}]\n".ljust(files.MAX_TOML_BYTES, "#"), newline="")
    assert list(files.read_toml(path)) == ["a", "b", "c", "d", "e"]


def test_an_os_error_is_explained_with_its_cause_and_remedy(tmp_path: Path) -> None:
    path = tmp_path / "missing"
    for remedy, ending in [("", ""), ("Create it.", " Create it.")]:
        with pytest.raises(ConfigError) as raised, files.explain_os_errors("Cannot read it", path, remedy):
            path.read_bytes()
        assert str(raised.value) == f"Cannot read it: {os.strerror(errno.ENOENT)}.{ending}"


def test_a_locked_directory_is_private_and_refuses_a_second_holder(tmp_path: Path) -> None:
    directory = tmp_path / "records"
    with files.locked_directory(directory, "notes", 0):
        assert access_of(directory).is_private
        second = files.locked_directory(directory, "notes", 0, DeadlineExceeded)
        with pytest.raises(DeadlineExceeded, match=r"has kept the notes in .*records locked"), second:
            pass
    with files.locked_directory(directory, "notes", 0):
        (directory / "file").touch()
    below_a_file = files.locked_directory(directory / "file", "notes", 0)
    with pytest.raises(ConfigError, match="Cannot store the notes in"), below_a_file:
        pass
