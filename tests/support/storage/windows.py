"""Imposes two rules of Windows on the files that frogzmq accesses in this process.

- A read-only file can be neither deleted nor replaced, through any of its hard links.
- A path has at most 259 characters, and that of a new directory 247. Longer ones appear to be missing.

Each directory in a test's ``tmp_path`` counts as if it were ``STATE_DIR``. The test's own code is exempt, so
it can prepare and inspect anything. A path that starts with two slashes stands for the extended form.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from frogzmq.base.platform.portable import files_posix

STATE_DIR = rf"C:\Users\{'u' * 20}\AppData\Local\frogzmq\{'0' * 16}"  # with the longest name of an account
_PATH_ARGUMENTS = {
    **dict.fromkeys(("open", "os.chmod", "os.listdir", "os.mkdir", "os.remove", "os.rmdir"), (0,)),
    **dict.fromkeys(("os.scandir", "os.utime"), (0,)),
    **dict.fromkeys(("os.link", "os.rename"), (0, 1)),
    "os.symlink": (1,),
}
_DELETED = {"os.remove": (0, 1), "os.rmdir": (0, 1), "os.rename": (1, 3)}  # the path, and its dir_fd
_real_lstat = os.lstat
_roots: list[str] = []


def length_on_windows(path: object) -> int:
    """Return 0 for a path that has no limit."""
    text = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if not _roots or not text.startswith(_roots[-1]):
        return 0
    return len(STATE_DIR + "".join(text.removeprefix(_roots[-1]).partition("/")[1:]))


def _is_called_by_frogzmq() -> bool:
    frame = sys._getframe()
    while frame:
        name = frame.f_globals.get("__name__", "")
        if name != __name__ and name.partition(".")[0] not in sys.stdlib_module_names:
            return name.startswith("frogzmq.")
        frame = frame.f_back
    return False


def _check_length(path: object, limit: int = 259) -> None:
    if length_on_windows(path) > limit and _is_called_by_frogzmq():
        error = FileNotFoundError(errno.ENOENT, "The system cannot find the path specified", os.fspath(path))
        error.winerror = 3 if length_on_windows(path) > 259 else 206
        raise error


def _is_read_only(path: str, dir_fd: int | None) -> bool:
    with suppress(OSError):
        return not _real_lstat(path, dir_fd=None if dir_fd == -1 else dir_fd).st_mode & stat.S_IWUSR
    return False


def _audit(event: str, arguments: tuple) -> None:
    if not _roots or event not in _PATH_ARGUMENTS:
        return
    for index in _PATH_ARGUMENTS[event]:
        _check_length(arguments[index], 247 if event == "os.mkdir" else 259)
    if event in _DELETED:
        path, dir_fd = (arguments[index] for index in _DELETED[event])
        if _is_read_only(path, dir_fd) and _is_called_by_frogzmq():
            raise PermissionError(errno.EACCES, "Access is denied", os.fspath(path))


def _limited(function: Callable) -> Callable:
    def call(path: object, **options: object) -> os.stat_result:
        _check_length(path)
        return function(path, **options)

    return call


@pytest.fixture(autouse=True)
def windows_rules(request: pytest.FixtureRequest) -> Iterator[None]:
    """Import this into a module or a ``conftest.py``. It applies to the tests there that use ``tmp_path``."""
    if "tmp_path" not in request.fixturenames:
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        for name in ("stat", "lstat"):  # they have no audit events
            patch.setattr(os, name, _limited(getattr(os, name)))
        patch.setattr(os, "supports_follow_symlinks", {*os.supports_follow_symlinks, os.stat})
        patch.setattr(files_posix, "limited_length", length_on_windows)
        patch.setattr(files_posix, "extended_path", lambda path: Path("//", *path.absolute().parts[1:]))
        _roots.append(f"{request.getfixturevalue('tmp_path')}/")
        try:
            yield
        finally:
            _roots.pop()


@pytest.fixture
def no_symlinks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deny frogzmq symbolic links, as Windows does to ordinary users."""
    create = os.symlink

    def refuse(*arguments: object, **options: object) -> None:
        if _is_called_by_frogzmq():
            raise OSError(errno.EINVAL, "A required privilege is not held by the client")
        create(*arguments, **options)

    monkeypatch.setattr(os, "symlink", refuse)


sys.addaudithook(_audit)
