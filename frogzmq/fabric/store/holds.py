"""Holds, which protect content from eviction while a process uses it.

A hold is a locked file, so it ends when its process dies, and it works across containers. Holds are taken
and listed inside write transactions, so that none is taken while an eviction is in progress.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import files

IMPORT = "import"  # held instead of a digest while chunks are recorded whose entry does not exist yet
WRITING = "writing-"  # prefixed to a digest from ``Store.begin`` until its content is complete


class Hold(NamedTuple):
    path: Path
    fd: int
    pid: int

    def release(self) -> None:
        os.close(self.fd)
        if self.pid == os.getpid():  # a forked child must not end its parent's hold
            with suppress(OSError):  # `held` deletes it later
                files.remove(self.path)


def take(directory: Path, name: str) -> Hold:
    files.make_private_dir(directory / "holds")
    path = directory / "holds" / f"{name}.{os.urandom(8).hex()}.hold"
    hold = Hold(path, files.open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, private=True), os.getpid())
    try:
        files.lock(hold.fd, 0)
    except OSError:
        hold.release()
        raise
    return hold


def held(directory: Path) -> set[str]:
    """Return the names that living processes hold, and delete the holds of the others."""
    names = set()
    for path in (directory / "holds").glob("*.hold"):
        try:
            fd = files.open_file(path, os.O_RDWR)
        except FileNotFoundError:
            continue
        try:
            abandoned = files.lock(fd, 0)
        finally:
            os.close(fd)
        if abandoned:
            files.remove(path)
        else:
            names.add(path.name.partition(".")[0])
    return names
