"""Decides what a launch ships, and checks it before any other machine is contacted."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from frogzmq.errors import ConfigError
from frogzmq.keys.keys import KEY_FILE
from frogzmq.remote import huggingface, project, requirements
from frogzmq.remote.launcher.elasticity import find_elastic_api, module_files
from frogzmq.remote.launcher.merging import OTHER_VERSIONS
from frogzmq.store.listing import STAGING_SUFFIX, path_problem
from frogzmq.text import format_bytes
from frogzmq.wire import limits

LARGE_PROJECT_BYTES = 100 << 20
LARGE_PROJECT_FILES = 20_000
MAX_NAMED = 5  # paths in one message

Report = Callable[[str], None]


class CommandLine(NamedTuple):
    """The parts of a command line that concern files and variables, as the user typed them."""

    script: str
    arguments: Sequence[str] = ()
    module: bool = False
    shares: Sequence[str] = ()
    output: str | None = None
    env: Sequence[str] = ()


class SharedPath(NamedTuple):
    """A file or directory that appears as ``name``. ``files`` is None if all of it is shared."""

    name: str
    path: Path
    files: list[str] | None = None


@dataclass(frozen=True)
class Contents:
    """What a launch ships. Relative paths are POSIX paths in ``root``."""

    root: Path
    files: list[str]  # the project, without the output directory
    script: str
    shares: list[SharedPath]
    models: list[SharedPath]
    output: str
    output_files: list[str]  # relative to the output directory
    output_directories: list[str]  # those that exist, because a script may not create them
    env: dict[str, str]
    elastic_api: str  # a clause that names the elastic API that the script uses; empty if it uses none


def check_contents(request: CommandLine, root: Path, env: Mapping[str, str], report: Report) -> Contents:
    """Return what to ship from the working directory ``root``. ``report`` receives notes and warnings.

    Raises:
        ConfigError: The job could not run on a worker as it was requested.
    """
    root = root.resolve()
    variables = dict(_variable(text, env) for text in request.env)
    for text in (request.script, *request.arguments, *variables.values()):
        if any("\ud800" <= char <= "\udfff" for char in text):
            raise ConfigError("An argument or an --env value is not valid UTF-8, so it cannot be sent.")
    output = "" if request.output is None else _output(root, request.output)
    texts = list(dict.fromkeys(request.shares))
    if len(texts) > limits.SHARES:
        raise ConfigError(f"--share can be given {limits.SHARES} times. Share a common directory instead.")
    model_names = [text for text in texts if text.startswith(huggingface.PREFIX)]
    shares = _shares(root, [text for text in texts if text not in model_names], output, report)
    excluded = [root / share.name for share in shares if root / share.name == share.path]
    selection = project.select(root, [*excluded, *([root / output] if output else [])], env)
    _check_share_names(shares, selection.files)
    has_output = bool(output) and (root / output).is_dir()
    tree = _list_tree(root / output, follow_links=False) if has_output else _Tree()
    shipped = _Shipped(root, selection.files, shares, output)
    entry_points = _entry_points(request, shipped)
    script = request.script if request.module else entry_points[0]
    needs = requirements.read(root, None if request.module else root / script)
    for path in needs.local_paths():
        if path != root and not shipped.covers(path.relative_to(root).as_posix()):
            raise ConfigError(
                f"The job's requirements need {path}, which is ignored and would not be shipped. Remove it "
                f"from .gitignore, or add --share {path.relative_to(root)}."
            )
    search_path = ["." if request.module else str(PurePosixPath(script).parent), ".", "src"]
    _warn_about_arguments(request.arguments, shipped, report)
    _warn_about_links(selection.skipped_links, report)
    _warn_about_size(root, selection.files, report)
    models = [huggingface.locate(name.removeprefix(huggingface.PREFIX), env, report) for name in model_names]
    return Contents(
        root=root,
        files=selection.files,
        script=script,
        shares=shares,
        models=[SharedPath(model.name, model.root, model.files) for model in models],
        output=output,
        output_files=tree.files,
        output_directories=[output, *(f"{output}/{path}" for path in tree.directories)] if has_output else [],
        env=variables,
        elastic_api=find_elastic_api(root, shipped, entry_points, search_path),
    )


class _Shipped:
    """The relative paths that will exist on a worker. ``in`` tests for a file that is read from ``root``."""

    def __init__(self, root: Path, files: list[str], shares: list[SharedPath], output: str) -> None:
        self.root = root
        self.shares = shares
        self.output = output
        self._files = set(files)

    def __contains__(self, path: object) -> bool:
        assert isinstance(path, str)
        is_shared = any(_is_within(path, share.name) for share in self.shares)
        return path in self._files or (is_shared and (self.root / path).is_file())

    def covers(self, path: str) -> bool:
        """Return whether the file ``path``, or anything in the directory ``path``, is shipped."""
        trees = [share.name for share in self.shares] + [self.output] * bool(self.output)
        if path == "." or path in self._files or any(_overlap(path, tree) for tree in trees):
            return True
        return any(_overlap(path, file) for file in self._files)  # a file may be a link to a directory


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _overlap(first: str, second: str) -> bool:
    return _is_within(first, second) or _is_within(second, first)


def _relative(root: Path, text: str) -> str | None:
    """Return ``text`` relative to ``root``, or None if it is outside. Links inside are not resolved."""
    path = Path(os.path.normpath(root / text))
    for ancestor in (*reversed(path.parents), path):  # the user may reach `root` through a link
        if Path(os.path.realpath(ancestor)) == root:
            return path.relative_to(ancestor).as_posix()
    return None


def _variable(text: str, env: Mapping[str, str]) -> tuple[str, str]:
    name, has_value, value = text.partition("=")
    if not (name.isascii() and name.isidentifier() and len(name) <= limits.NAME_CHARS):
        raise ConfigError(f"--env: {name!r} is not the name of a variable. Write NAME or NAME=VALUE.")
    if not has_value and name not in env:
        raise ConfigError(f"--env {name}: This variable is not set. Export it, or write --env {name}=VALUE.")
    return name, value if has_value else env[name]


def _output(root: Path, text: str) -> str:
    output = _relative(root, text)
    if output is None or output == ".":
        raise ConfigError(
            f"--output {text}: Name a directory inside the working directory, such as --output results, and "
            "let the script write to that relative path."
        )
    if problem := path_problem(output):
        raise ConfigError(f"--output {text}: This directory cannot be used, because {problem}.")
    existing = next(path for path in (root / output, *(root / output).parents) if os.path.lexists(path))
    if not existing.is_dir():
        raise ConfigError(f"--output {text}: {existing} is not a directory.")
    if not os.access(existing, os.W_OK):
        raise ConfigError(
            f"--output {text}: The results could not be stored, because {existing} is read-only."
        )
    if any(map(project.is_never_shipped, output.split("/"))) or project.is_environment(root / output):
        raise ConfigError(f"--output {text}: This directory is never shipped. Choose another one.")
    return output


def _shares(root: Path, texts: list[str], output: str, report: Report) -> list[SharedPath]:
    shares: dict[Path, SharedPath] = {}
    for text in texts:
        relative = _relative(root, os.path.expanduser(text))
        path = Path(os.path.normpath(root / (relative or os.path.expanduser(text))))
        name = relative or path.name
        if not path.is_file() and not path.is_dir():
            may_be_model = text.count("/") == 1 and text[0].isalnum() and text[-1] != "/"
            hint = f" For a Hugging Face model, write hf:{text}." if may_be_model else ""
            raise ConfigError(f"--share {text}: There is no such file or directory.{hint}")
        if root.is_relative_to(path.resolve()):
            raise ConfigError(
                f"--share {text}: This {'is' if path.resolve() == root else 'contains'} the working "
                "directory, which is shipped anyway. Name the data directory itself."
            )
        if project.is_never_shipped(path.name) or project.is_environment(path):
            raise ConfigError(
                f"--share {text}: .git, .env files and virtual environments are never shipped. Pass "
                "variables with --env NAME, and list dependencies in requirements.txt."
            )
        if problem := path_problem(name):
            raise ConfigError(f"--share {text}: This path cannot be shared, because {problem}.")
        if output and _overlap(name, output):
            raise ConfigError(
                f"--share {text} overlaps --output {output}. The output directory is shipped anyway. Keep "
                "the inputs and the results in separate directories."
            )
        if relative is None:
            report(f"{text} is outside the working directory. The script finds it as ./{name}.")
        tree = _list_tree(path, follow_links=True) if path.is_dir() else _Tree()
        shares[path] = SharedPath(name, path, tree.files + tree.directories if tree.has_omissions else None)
    return [
        share
        for share in shares.values()
        if not any(_includes(other, share) for other in shares.values() if other is not share)
    ]


def _includes(outer: SharedPath, inner: SharedPath) -> bool:
    return _is_within(inner.name, outer.name) and outer.path / inner.name[len(outer.name) + 1 :] == inner.path


def _check_share_names(shares: list[SharedPath], files: list[str]) -> None:
    for index, share in enumerate(shares):
        names = (*(other.name for other in shares[:index]), *files)
        if other := next((name for name in names if _overlap(name.lower(), share.name.lower())), ""):
            raise ConfigError(
                f"--share {share.path} would appear as ./{share.name}, but ./{other} is shipped too. Create "
                "a symbolic link with another name in the working directory, and share that link."
            )


@dataclass
class _Tree:
    """The relative paths in a directory, and whether any were left out."""

    files: list[str] = field(default_factory=list)
    directories: list[str] = field(default_factory=list)
    has_omissions: bool = False


def _list_tree(directory: Path, *, follow_links: bool) -> _Tree:
    """List a directory regardless of .gitignore, without the entries that are never shipped."""
    tree = _Tree()
    pending = [("", [directory.resolve()])]  # with the resolved directories that lead there
    while pending:
        prefix, ancestors = pending.pop()
        try:
            with os.scandir(directory / prefix) as scan:
                entries = list(scan)
        except OSError as error:
            raise ConfigError(f"Cannot read {error.filename}: {error.strerror}.") from None
        for entry in entries:
            is_ours = entry.name == OTHER_VERSIONS or entry.name.endswith(STAGING_SUFFIX)
            is_directory = follow_links and os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()
            if is_ours or project.is_never_shipped(entry.name):
                tree.has_omissions = True
            elif is_directory:
                target = Path(entry.path).resolve()
                is_loop = entry.is_symlink() and any(each.is_relative_to(target) for each in ancestors)
                if is_loop or project.is_environment(target) or _has_secret_key(target):
                    tree.has_omissions = True
                else:
                    tree.directories.append(prefix + entry.name)
                    pending.append((f"{prefix}{entry.name}/", [*ancestors, target]))
            elif follow_links or entry.is_file(follow_symlinks=False):
                tree.files.append(prefix + entry.name)
    tree.files.sort()
    return tree


def _has_secret_key(directory: Path) -> bool:
    """Return whether this is a peer's state directory, or the key directory in one."""
    state = directory.parent if directory.name == KEY_FILE.parent.name else directory
    return os.path.lexists(state / KEY_FILE)


def _entry_points(request: CommandLine, shipped: _Shipped) -> list[str]:
    """Return the files that start the job. A module may have none, because it can be a dependency."""
    root = shipped.root
    if request.module:
        if not all(part.isidentifier() for part in request.script.replace("-", "_").split(".")):
            raise ConfigError(f"-m: {request.script!r} is not the name of a module.")
        candidates = [
            path
            for directory in (".", "src")
            for path in module_files(f"{request.script}.__main__", PurePosixPath(directory))
        ]
        paths = [path for path in candidates if (root / path).is_file()]
    else:
        script = _relative(root, request.script)
        if not (root / request.script).is_file():
            raise ConfigError(
                f"The script {request.script} does not exist, or is not a file. Name the script without "
                "`python`, and separate machines with commas, as in `frogzmq run --on a,b train.py`."
            )
        if script is None:
            raise ConfigError(
                f"The script {request.script} is outside the working directory {root}, and only that "
                "directory is shipped. Run the command in a directory that contains the script."
            )
        paths = [script]
    for path in paths:
        if shipped.output and _is_within(path, shipped.output):
            raise ConfigError(
                f"--output {shipped.output} contains {path}. Choose a directory for results only."
            )
        if not shipped.covers(path):
            raise ConfigError(
                f"{path} would not be shipped, because it is ignored by .gitignore, is in a virtual "
                f"environment, or links to a file that is not shipped. Move it, or add --share {path}."
            )
    return paths


def _warn_about_arguments(arguments: Sequence[str], shipped: _Shipped, report: Report) -> None:
    names = {argument.partition("=")[0] for argument in arguments}
    for option in sorted(names & {"--detach", "--share"}):  # scripts often have their own --output or --env
        report(
            f"warning: {option} follows the script, so it is passed to the script. If it is meant for "
            "`frogzmq run`, put it before the script."
        )
    values = (argument.partition("=")[2] or argument for argument in arguments)
    for value in dict.fromkeys(values):
        if not value or not os.path.exists(shipped.root / value):
            continue
        if not os.path.isfile(shipped.root / value) and not os.path.isdir(shipped.root / value):
            continue  # such as /dev/null
        relative = _relative(shipped.root, value)
        path = Path(os.path.normpath(shipped.root / value))
        if relative is None:
            share = next((share for share in shipped.shares if path.is_relative_to(share.path)), None)
            name = path.name if share is None else PurePosixPath(share.name, path.relative_to(share.path))
            advice = f"Pass {name} instead" if share else f"Add --share {value} and pass {name} instead"
            report(
                f"warning: The argument {value} is a path on this machine. {advice}, unless workers have it."
            )
        elif not shipped.covers(relative):
            report(
                f"warning: The argument {value} names a path that is not shipped. If the script reads it, "
                f"add --share {value}. If it writes there, add --output {value}."
            )
        elif os.path.isabs(value):
            report(f"warning: The argument {value} is a path on this machine. Pass {relative} instead.")


def _warn_about_links(links: Mapping[str, Path], report: Report) -> None:
    if links:
        report(
            "warning: These symbolic links are not shipped, because their targets are not: "
            f"{join_names(links)}. Use --share for those that the script needs."
        )


def _warn_about_size(root: Path, files: list[str], report: Report) -> None:
    sizes: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    for file in files:
        top = "".join(file.partition("/")[:2])
        counts[top] += 1
        with suppress(OSError):
            sizes[top] += os.stat(os.path.join(root, file)).st_size
    if sizes.total() > LARGE_PROJECT_BYTES:
        largest = [f"{name} ({format_bytes(size)})" for name, size in sizes.most_common(3)]
    elif len(files) > LARGE_PROJECT_FILES:
        largest = [f"{name} ({count:,} files)" for name, count in counts.most_common(3) if count > 1]
    else:
        return
    report(
        f"warning: The working directory has {len(files):,} files with {format_bytes(sizes.total())}, which "
        f"are copied for every launch. The largest entries are {', '.join(largest) or 'single files'}. Pass "
        "data with --share, which avoids the copies, and add anything that the job does not need to "
        ".gitignore."
    )


def join_names(names: Iterable[str]) -> str:
    """List the first few names, and count the rest."""
    items = list(names)
    rest = len(items) - MAX_NAMED
    return ", ".join(items[:MAX_NAMED]) + (f" and {rest:,} more" if rest > 0 else "")
