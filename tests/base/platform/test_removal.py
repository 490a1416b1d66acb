"""Deleting and replacing read-only files. These tests also run on Windows."""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path

import pytest

from frogzmq.base.platform import files

if sys.platform != "win32":
    from support.storage.windows import windows_rules  # noqa: F401  a fixture


def read_only(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("old")
    path.chmod(0o444)
    return path


def is_untouched(path: Path) -> bool:
    return path.read_text() == "old" and not path.stat().st_mode & stat.S_IWUSR


def replace(path: Path) -> None:
    path.with_name("new").write_text("new")
    files.replace(path.with_name("new"), path)
    assert path.read_text() == "new"
    path.unlink()


@pytest.mark.parametrize("delete", [files.remove, files.remove_tree, replace])
def test_a_read_only_file_goes_and_its_other_links_stay_read_only(tmp_path: Path, delete) -> None:
    cached = read_only(tmp_path / "cached")
    os.link(cached, tmp_path / "link")
    delete(tmp_path / "link")
    assert is_untouched(cached)
    delete(cached)
    assert os.listdir(tmp_path) == []


def test_a_tree_goes_with_its_read_only_entries_and_long_paths(tmp_path: Path) -> None:
    cached, tree = read_only(tmp_path / "cache/model"), tmp_path / "tree"
    read_only(files.extended_path(tree / ("d" * 150) / ("f" * 150)))
    os.link(cached, read_only(tree / "inner/file").with_name("link"))
    if sys.platform != "win32":
        (tree / "inner/outside").symlink_to(cached.parent)
    (tree / "inner").chmod(0o555)
    for _ in range(2):
        files.remove_tree(tree, check=True)
    assert os.listdir(tmp_path) == ["cache"]
    assert is_untouched(cached)


def test_a_failure_leaves_the_file_read_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(13, "It is in use")

    path = read_only(tmp_path / "tree/file")
    with monkeypatch.context() as patch:
        for name in ("unlink", "replace"):
            patch.setattr(os, name, refuse)
        with pytest.raises(PermissionError):
            replace(path)
        files.remove_tree(path.parent)
        with pytest.raises(PermissionError, match="in use"):
            files.remove_tree(path.parent, check=True)
    assert is_untouched(path)
