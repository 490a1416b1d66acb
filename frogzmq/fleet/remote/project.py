"""Selects the files of the working directory that ``frogzmq run --on`` ships."""

from __future__ import annotations

import os
import posixpath
from bisect import bisect_left
from collections.abc import Container, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import describe_os_error
from frogzmq.base.platform.files import home_dir
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fabric.keys.keys import KEY_FILE
from frogzmq.fabric.runtime.directories import default_state_dirs
from frogzmq.fabric.store.listing import MAX_ENTRIES, STAGING_SUFFIX, path_problem
from frogzmq.fabric.store.scanning import inner_target
from frogzmq.fleet.remote.gitignore import Rules, inherited_rules
from frogzmq.fleet.remote.names import quote

OTHER_VERSIONS = ".frogzmq-other-versions"  #: In an output directory, or in the working directory.
_NEVER_SHIPPED = frozenset({".git", ".env", "__pycache__"})
_ENVIRONMENT_MARKERS = frozenset({"pyvenv.cfg", "conda-meta"})


class Selection(NamedTuple):
    """Sorted POSIX paths, relative to the working directory."""

    files: list[str]
    directories: list[str]
    links: dict[str, str]  # relative symlinks that are shipped as links, and their targets
    skipped_links: dict[str, Path]  # symlinks whose targets are not shipped, and those targets
    ignored: list[str]  # the outermost paths that an ignore rule matches


def select_files(root: Path, exclude: Sequence[Path] = ()) -> list[str]:
    """Return the files that ``select`` ships, also under the names of the symlinks that lead to them."""
    return select(root, exclude, keeps_links=False).files


def select(
    root: Path,
    exclude: Sequence[Path] = (),
    env: Mapping[str, str] | None = None,
    *,
    keeps_links: bool = True,
) -> Selection:
    """Select the files in ``root`` that git would not ignore.

    ``.git``, ``.env``, ``.env.*``, ``__pycache__``, virtual environments and frogzmq's state directories are
    never selected. A symlink is selected only if its target is, so it cannot expose any other file.

    Args:
        root: The working directory.
        exclude: Files and directories that are shipped separately, absolute or relative to ``root``.
        env: Locates the home directory. The default is this process's environment.
        keeps_links: Whether relative symlinks remain links. Other symlinks become copies.

    Raises:
        ConfigError: If ``root`` is not a project's directory, or a directory in it cannot be read.
    """
    root, env = root.resolve(), environment(env)
    _check_root(root, env)
    state_roots = [path.parent for path in default_state_dirs(env)]
    excluded = {path for item in (*exclude, *state_roots) for path in _relative_forms(root, root / item)}
    try:
        files, directories, links, ignored = _walk(root, excluded)
        shipped = {".", *files, *directories}
        trees = [(root / item).relative_to(root) for item in exclude if (root / item).is_relative_to(root)]
        kept = _inner_links(root, links, shipped, trees) if keeps_links else {}
    except OSError as error:
        raise ConfigError(
            f"Cannot read {error.filename}: {describe_os_error(error, root)}. If it is not needed, add it to "
            ".gitignore."
        ) from None
    files, skipped = _add_links(root, files, links, kept)
    return Selection(files, sorted(directories), kept, skipped, sorted(ignored))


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
    """Return the paths by which the walk can reach ``path``: its own, and its target's if it is a symlink."""
    forms = (Path(os.path.realpath(path.parent), path.name), Path(os.path.realpath(path)))
    return [form.relative_to(root).as_posix() for form in forms if form.is_relative_to(root)]


def is_environment(directory: Path) -> bool:
    return any(os.path.lexists(directory / name) for name in _ENVIRONMENT_MARKERS)


def is_never_shipped(name: str) -> bool:
    name = name.casefold()
    return name in _NEVER_SHIPPED or name.startswith(".env.")


def is_own_directory(name: str) -> bool:
    """Return whether frogzmq has created a directory of this name for fetched files."""
    return name == OTHER_VERSIONS or name.endswith(STAGING_SUFFIX)


def is_left_out(entry: os.DirEntry[str]) -> bool:
    """Return whether an entry of a shared directory or the output directory is never shipped."""
    if is_own_directory(entry.name) or is_never_shipped(entry.name):
        return True
    if not (os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()):
        return False
    directory = Path(entry.path).resolve()
    state = directory.parent if directory.name == KEY_FILE.parent.name else directory
    return is_environment(directory) or os.path.lexists(state / KEY_FILE)


def _walk(root: Path, excluded: set[str]) -> tuple[list[str], list[str], list[str], list[str]]:
    """Return the regular files, the directories and the symlinks that are not ignored, and what is."""
    ignored: list[str] = []
    files: list[str] = []
    directories: list[str] = []
    links: list[str] = []
    secrets: set[str] = set()  # the targets of symlinks such as .env
    inherited, root_prefix = inherited_rules(root)
    pending: list[tuple[str, Rules]] = [("", inherited)]
    while pending:
        prefix, rules = pending.pop()
        directory = root / prefix
        with os.scandir(directory) as scan:
            entries = {entry.name: entry for entry in islice(scan, MAX_ENTRIES + 1)}
        is_state = KEY_FILE.parts[0] in entries and os.path.lexists(directory / KEY_FILE)
        if is_state or _ENVIRONMENT_MARKERS & entries.keys():
            continue
        _check_count(root, max(len(entries), len(files) + len(directories) + len(links)))
        if path_problem(prefix[:-1]) is None:
            directories.append(prefix[:-1])
        rules = rules.inside(directory, root_prefix + prefix, entries)
        for name, entry in entries.items():
            path, is_directory = prefix + name, entry.is_dir(follow_symlinks=False)
            if is_never_shipped(name):
                if entry.is_symlink():
                    secrets.update(_relative_forms(root, root / path))
            elif path in excluded or is_own_directory(name):
                continue
            elif rules.ignores(root_prefix + path, is_directory):
                if len(ignored) < MAX_ENTRIES:
                    ignored.append(path)
            elif entry.is_symlink():
                links.append(path)
            elif is_directory:
                pending.append((f"{path}/", rules))
            elif entry.is_file():  # not a socket, pipe or device
                files.append(path)
    return [path for path in files if path not in secrets], directories, links, ignored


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


def _add_links(
    root: Path, files: list[str], links: list[str], kept: Container[str]
) -> tuple[list[str], dict[str, Path]]:
    """Add the selected files that the other symlinks lead to, under their names. Return the skipped ones too.

    A symlink to a directory is not listed itself, because the store would add everything in that directory.
    """
    targets = {link: Path(os.path.realpath(root / link)) for link in sorted(links)}
    inside = {k: v.relative_to(root).as_posix() for k, v in targets.items() if v.is_relative_to(root)}
    regular = set(files)
    direct = sorted([*files, *(link for link, target in inside.items() if target in regular)])
    selected, skipped = [path for path in direct if path not in kept], {}
    for link, target in targets.items():
        if link in kept or inside.get(link) in regular:
            continue
        below = []
        if link in inside and not (root / link).is_relative_to(target):
            start, end = (bisect_left(direct, inside[link] + bound) for bound in "/0")  # "0" follows "/"
            below = direct[start:end]
        selected += [link + path[len(inside[link]) :] for path in below]
        _check_count(root, len(selected))
        if not below:
            skipped[link] = target
    return sorted(selected), skipped


def explain_exclusion(root: Path, path: str, to_share: str = "") -> str:
    """Return why ``select`` leaves out the existing ``path`` and how to ship it, or "" if it does not.

    The advice is to share ``to_share``, or else the outermost directory that was left out.
    """
    rules, root_prefix = inherited_rules(root)
    prefix = ""
    for name in path.split("/"):
        present = [marker for marker in (".git", ".gitignore") if os.path.lexists(root / prefix / marker)]
        rules = rules.inside(root / prefix, root_prefix + prefix, present)
        current = prefix + name
        is_link = (root / current).is_symlink()
        rule = next(rules.matching(root_prefix + current, (root / current).is_dir() and not is_link), None)
        if is_never_shipped(name) or is_environment(root / current):
            return (
                f"{path} was not shipped, because .git, .env files and virtual environments never are. Pass "
                "variables with --env NAME."
            )
        if rule is not None and rule.ignores:
            file = os.path.relpath(rule.file, root)
            reason = f"of the rule `{rule.text}` in {file}, line {rule.line}"
        elif is_link and not (root / current).resolve().is_relative_to(root):
            reason = f"{current} is a link that leads out of the working directory"
        else:
            prefix = f"{current}/"
            continue
        return (
            f"{path} was not shipped, because {reason}. To ship it, add --share {quote(to_share or current)}."
        )
    return ""
