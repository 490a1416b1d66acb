"""Selects the files of the working directory that ``frogzmq run --on`` ships."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from frogzmq.config import environment
from frogzmq.errors import ConfigError
from frogzmq.keys.keys import KEY_FILE
from frogzmq.platform.files import home_dir
from frogzmq.remote.gitignore import Rules, inherited_rules
from frogzmq.runtime.directories import default_state_dirs

_NEVER_SHIPPED = frozenset({".git", ".env", "__pycache__"})
_ENVIRONMENT_MARKERS = frozenset({"pyvenv.cfg", "conda-meta"})


class Selection(NamedTuple):
    """Sorted POSIX paths, relative to the working directory."""

    files: list[str]
    skipped_links: dict[str, Path]  # symlinks whose targets are not shipped, and those targets


def select_files(root: Path, exclude: Sequence[Path] = ()) -> list[str]:
    """Return the files that ``select`` ships."""
    return select(root, exclude).files


def select(root: Path, exclude: Sequence[Path] = (), env: Mapping[str, str] | None = None) -> Selection:
    """Select the files in ``root`` that git would not ignore.

    ``.git``, ``.env``, ``.env.*``, ``__pycache__``, virtual environments and frogzmq's state directories are
    never selected. A symlink is selected only if its target is, so it cannot expose any other file.

    Args:
        root: The working directory.
        exclude: Files and directories to leave out, absolute or relative to ``root``.
        env: Locates the home directory. The default is this process's environment.

    Raises:
        ConfigError: If ``root`` is not a project's directory, or a directory in it cannot be read.
    """
    root, env = root.resolve(), environment(env)
    _check_root(root, env)
    state_roots = [path.parent for path in default_state_dirs(env)]
    excluded = {path for item in (*exclude, *state_roots) for path in _relative_forms(root, root / item)}
    try:
        files, links = _walk(root, excluded)
    except OSError as error:
        raise ConfigError(
            f"Cannot read {error.filename}: {error.strerror}. If it is not needed, add it to .gitignore."
        ) from None
    return _add_links(root, files, links)


def _check_root(root: Path, env: Mapping[str, str]) -> None:
    home = home_dir(env)
    home_path = Path(home).resolve() if home else None
    if not root.is_dir():
        raise ConfigError(f"The working directory {root} does not exist.")
    if root == root.parent:
        problem = "is the root of the file system"
    elif home_path is not None and home_path.is_relative_to(root):
        problem = f"{'is' if home_path == root else 'contains'} your home directory"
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
    """The paths by which the walk can reach ``path``: its own, and its target's if it is a symlink."""
    forms = (Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path)))
    return [form.relative_to(root).as_posix() for form in forms if form.is_relative_to(root)]


def is_environment(directory: Path) -> bool:
    return any(os.path.lexists(directory / name) for name in _ENVIRONMENT_MARKERS)


def is_never_shipped(name: str) -> bool:
    name = name.casefold()
    return name in _NEVER_SHIPPED or name.startswith(".env.")


def _walk(root: Path, excluded: set[str]) -> tuple[list[str], list[str]]:
    """Return the regular files and the symlinks that are not ignored."""
    files: list[str] = []
    links: list[str] = []
    secrets: set[str] = set()  # the targets of symlinks such as .env
    inherited, root_prefix = inherited_rules(root)
    pending: list[tuple[str, Rules]] = [("", inherited)]
    while pending:
        prefix, rules = pending.pop()
        directory = root / prefix
        with os.scandir(directory) as scan:
            entries = {entry.name: entry for entry in scan}
        is_state = KEY_FILE.parts[0] in entries and os.path.lexists(directory / KEY_FILE)
        if is_state or _ENVIRONMENT_MARKERS & entries.keys():
            continue
        rules = rules.inside(directory, root_prefix + prefix, entries)
        for name, entry in entries.items():
            path, is_directory = prefix + name, entry.is_dir(follow_symlinks=False)
            if is_never_shipped(name):
                secrets.update(_relative_forms(root, root / path) if entry.is_symlink() else ())
            elif path in excluded or rules.ignores(root_prefix + path, is_directory):
                continue
            elif entry.is_symlink():
                links.append(path)
            elif is_directory:
                pending.append((f"{path}/", rules))
            elif entry.is_file():  # not a socket, pipe or device
                files.append(path)
    return [path for path in files if path not in secrets], links


def _add_links(root: Path, files: list[str], links: list[str]) -> Selection:
    """Add the selected files that symlinks lead to, under the symlinks' names.

    A symlink to a directory is not listed itself, because the store would add everything in that directory.
    """
    targets = {link: Path(os.path.realpath(root / link)) for link in sorted(links)}
    inside = {k: v.relative_to(root).as_posix() for k, v in targets.items() if v.is_relative_to(root)}
    regular = set(files)
    direct = sorted([*files, *(link for link, target in inside.items() if target in regular)])
    selected, skipped = list(direct), {}
    for link, target in targets.items():
        if inside.get(link) in regular:
            continue
        below = []
        if link in inside and not (root / link).is_relative_to(target):
            start, end = (bisect_left(direct, inside[link] + bound) for bound in "/0")  # "0" follows "/"
            below = direct[start:end]
        selected += [link + path[len(inside[link]) :] for path in below]
        if not below:
            skipped[link] = target
    return Selection(sorted(selected), skipped)
