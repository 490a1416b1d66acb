"""Selects the files of the working directory that ``frogzmq run --on`` ships."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.credentials import is_credential
from frogzmq.base.files import describe_os_error
from frogzmq.base.platform.files import home_dir
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fabric.keys.keys import KEY_FILE
from frogzmq.fabric.runtime.directories import default_state_dirs
from frogzmq.fabric.store.listing import MAX_ENTRIES, STAGING_SUFFIX, path_problem
from frogzmq.fabric.store.scanning import inner_target
from frogzmq.fleet.remote.gitignore import Rules, inherited_rules

OTHER_VERSIONS = ".frogzmq-other-versions"  #: In an output directory, or in the working directory.


class Selection(NamedTuple):
    """Sorted POSIX paths, relative to the working directory."""

    files: list[str]
    directories: list[str]
    links: dict[str, str]  # symlinks that are shipped as links, and their relative targets
    skipped_links: list[str]  # symlinks whose targets are not shipped
    ignored: list[str]  # the outermost paths that an ignore rule matches
    credentials: list[str]  # that are left out


def select_files(root: Path, exclude: Sequence[Path] = ()) -> list[str]:
    """Return the files of a worker's copy of a directory, also under the names of symlinks to them."""
    selection = select(root, exclude, inherits=False)
    files = set(selection.files)
    for link in selection.links:
        target = Path(os.path.relpath((root / link).resolve(), root.resolve())).as_posix()
        below = [target] if target in files else [path for path in files if path.startswith(f"{target}/")]
        if not link.startswith(f"{target}/"):
            files |= {link + path.removeprefix(target) for path in below}
        _check_count(root, len(files))
    return sorted(files)


def select(
    root: Path, exclude: Sequence[Path] = (), env: Mapping[str, str] | None = None, *, inherits: bool = True
) -> Selection:
    """Select the files in the working directory ``root`` that git would not ignore.

    ``.git``, credentials, ``__pycache__``, virtual environments and frogzmq's state directories are never
    selected. A symlink is selected only if its target is, so it cannot expose any other file.

    Args:
        exclude: Files and directories that are shipped separately, absolute or relative to ``root``.
        env: Locates the home directory. The default is this process's environment.
        inherits: Whether the ignore rules of this user and of an enclosing repository apply.

    Raises:
        ConfigError: If ``root`` is not a project's directory, or a directory in it cannot be read.
    """
    root, env = root.resolve(), environment(env)
    _check_root(root, env)
    state_roots = [path.parent for path in default_state_dirs(env)]
    excluded = {path for item in (*exclude, *state_roots) for path in _relative_forms(root, root / item)}
    try:
        files, directories, _, links, ignored, credentials = _walk(root, excluded, inherits)
        shipped = {".", *files, *directories}
        trees = [(root / item).relative_to(root) for item in exclude if (root / item).is_relative_to(root)]
        kept = _inner_links(root, links, shipped, trees)
    except OSError as error:
        raise ConfigError(
            f"Cannot read {error.filename}: {describe_os_error(error, root)}. If it is not needed, add it to "
            ".gitignore."
        ) from None
    skipped = sorted(set(links) - kept.keys())
    return Selection(sorted(files), sorted(directories), kept, skipped, sorted(ignored), sorted(credentials))


def _check_root(root: Path, env: Mapping[str, str]) -> None:
    home = home_dir(env)
    if root == root.parent:
        problem = "is the root of the file system"
    elif home and Path(home).resolve().is_relative_to(root):
        problem = f"{'is' if Path(home).resolve() == root else 'contains'} your home directory"
    elif is_environment(root):
        problem = "is a virtual environment"
    elif os.path.lexists(root / KEY_FILE):
        problem = "holds this machine's secret key"
    else:
        return
    raise ConfigError(
        f"The working directory {root} {problem}, and all of it would be sent to the workers. Put the script "
        "and the files that it needs in their own directory, and run the command there."
    )


def _relative_forms(root: Path, path: Path) -> list[str]:
    """Return the paths by which the walk can reach ``path``: its own, and its target's if it is a symlink."""
    forms = (Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path)))
    return [form.relative_to(root).as_posix() for form in forms if form.is_relative_to(root)]


def is_environment(directory: Path) -> bool:
    return any(os.path.lexists(directory / name) for name in ("pyvenv.cfg", "conda-meta"))


def is_never_shipped(name: str) -> bool:
    return name.casefold() in (".git", "__pycache__") or is_own_directory(name)


def is_own_directory(name: str) -> bool:
    """Return whether frogzmq has created a directory of this name for fetched files."""
    return name == OTHER_VERSIONS or name.endswith(STAGING_SUFFIX)


def is_left_out(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is never shipped, not even as part of a shared or output directory."""
    if is_never_shipped(entry.name):
        return True
    if not (os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()):
        return False
    directory = Path(entry.path).resolve()
    state = directory.parent if directory.name == KEY_FILE.parent.name else directory
    return is_environment(directory) or os.path.lexists(state / KEY_FILE)


def _walk(root: Path, excluded: set[str], inherits: bool) -> Selection:
    """Return an unsorted selection in which all symlinks are skipped."""
    files, directories, _, links, ignored, credentials = found = Selection([], [], {}, [], [], [])
    secrets: set[str] = set()  # the targets of symlinks such as .env
    inherited, root_prefix = inherited_rules(root) if inherits else (Rules(), "")
    pending: list[tuple[str, Rules]] = [("", inherited)]
    while pending:
        prefix, rules = pending.pop()
        with os.scandir(root / prefix) as scan:
            entries = {entry.name: entry for entry in islice(scan, MAX_ENTRIES + 1)}
        _check_count(root, max(len(entries), len(files) + len(directories) + len(links)))
        if path_problem(prefix[:-1]) is None:
            directories.append(prefix[:-1])
        rules = rules.inside(root / prefix, root_prefix + prefix, entries)
        for name, entry in entries.items():
            path, is_directory = prefix + name, entry.is_dir(follow_symlinks=False)
            is_secret = is_credential(entry.path)
            if is_secret and entry.is_symlink():
                secrets.update(_relative_forms(root, root / path))
            if path in excluded or is_left_out(entry):
                continue
            if is_secret:
                credentials.append(path)
            elif rules.ignoring(root_prefix + path, is_directory):
                if len(ignored) < MAX_ENTRIES:
                    ignored.append(path)
            elif entry.is_symlink():
                links.append(path)
            elif is_directory:
                pending.append((f"{path}/", rules))
            elif entry.is_file():  # not a socket, pipe or device
                files.append(path)
    credentials += secrets.intersection(files)
    return found._replace(files=[path for path in files if path not in secrets])


def _check_count(root: Path, count: int) -> None:
    if count > MAX_ENTRIES:
        raise ConfigError(
            f"The working directory {root} exceeds the limit of {MAX_ENTRIES:,} files and directories. Add "
            "what the job does not need to .gitignore, and pass data in parts with --share."
        )


def _inner_links(root: Path, links: list[str], shipped: set[str], trees: list[Path]) -> dict[str, str]:
    """Return the relative targets of the symlinks that lead to a ``shipped`` path, or into ``trees``."""
    kept = {}
    names = set(links)
    for link in links:
        if target := inner_target(os.fspath(root), link):
            resolved = Path(os.path.realpath(root / link)).relative_to(root)
            parent = posixpath.dirname(link)
            if resolved.as_posix() in shipped or any(map(resolved.is_relative_to, trees)):
                hop = posixpath.normpath(posixpath.join(parent, target))
                # Otherwise it passes a link that may be left out.
                is_direct = hop in names or hop == resolved.as_posix()
                kept[link] = target if is_direct else posixpath.relpath(resolved.as_posix(), parent or ".")
    return kept
