"""Checks a job's dependencies on the launching machine, and says what will differ on the workers."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import decode
from frogzmq.base.platform.shell import quote
from frogzmq.fabric.wire.launch import EditableProject, LocalEnvironment
from frogzmq.fleet.remote.dependencies import editables, reader, syntax
from frogzmq.fleet.remote.dependencies.installed import Installed, Package
from frogzmq.fleet.remote.dependencies.requirements import Requirements

_FREEZE = "run `pip freeze > requirements.txt`"
_EXPORT_POETRY = "run `poetry export -o requirements.txt`"
_LIST_PROJECT = "add the line `-e .` to a requirements.txt in the same directory"
# Patterns for a file's name and for its content if it declares dependencies, and how to have them installed.
_DECLARATIONS = (
    (r"pyproject\.toml", r"^\[tool\.poetry\.dependencies\]", _EXPORT_POETRY),
    (r"pyproject\.toml", r"^\[tool\.pixi\.", _FREEZE),
    (r"pyproject\.toml", r"^dependencies\s*=\s*\[\s*[^\]\s]", _LIST_PROJECT),
    (r"setup\.(py|cfg)", r"install_requires", _LIST_PROJECT),
    (r"uv\.lock|.*\.py\.lock", "", "run `uv export -o requirements.txt`"),
    (r"poetry\.lock", "", _EXPORT_POETRY),
    (r"pipfile(\.lock)?|pdm\.lock|pixi\.(toml|lock)|pylock(\..+)?\.toml|conda-lock\.ya?ml", "", _FREEZE),
    (r"(env|conda).*\.ya?ml", r"^dependencies:", _FREEZE),
    (r"requirements\.txt", "", "name it requirements.txt in lowercase, or include it with -r"),
    (r"(.*[-_.])?requirements?([-_./].*)?\.(txt|in)", "", "include it in requirements.txt with -r"),
)
_ANY_NAME = re.compile("|".join(pattern for pattern, _, _ in _DECLARATIONS), re.IGNORECASE)
# Keys in [tool] that select packages but are not read, and what to do instead.
_UNREAD_SETTINGS = (
    ("poetry", "source", "Add its indexes to [[tool.uv.index]], or their packages come from the default one"),
    ("pdm", "source", "Add its indexes to [[tool.uv.index]], or their packages come from the default one"),
    ("uv", "default-groups", "If the job needs these groups, run `uv export -o requirements.txt`"),
)
_FOR_DEVELOPMENT = re.compile(r"(?i)(?<![a-z])(dev|tests?|docs?|lint)(?![a-z])")
MAX_INSPECTED_BYTES = 1 << 20


class Needs(NamedTuple):
    requirements: Requirements
    local_environment: LocalEnvironment | None  # for the workers' ``environments.prepare``


def check_dependencies(
    root: Path,
    script: Path | None,
    is_shipped: Callable[[str], bool],
    report: Callable[[str], None],
    installed: Installed | None = None,
) -> Needs:
    """Check the dependencies of ``script``, or of the project in ``root`` for a module or a command.

    Args:
        root: The resolved working directory.
        script: The script, absolute or relative to ``root``.
        is_shipped: Whether a POSIX path relative to ``root``, or anything in it, is shipped.
        report: Receives notes and warnings.
        installed: The packages with which the script runs on this machine. The default is this process's.

    Raises:
        ConfigError: If a declaration is invalid, or refers to a path that the workers cannot have.
    """
    installed = installed or Installed.of_this_process()
    packages = installed.packages.values()
    direct = [package for package in packages if package.origin.url or editables.is_legacy(package)]
    from_url = [package for package in direct if package.origin.url]
    local = LocalEnvironment(
        root=root.as_uri(),
        editables=list(_editables(direct, root, is_shipped, report)),
        names={reader.as_url_path(package.origin.url): package.name for package in from_url},
        versions={package.name: str(package.version) for package in direct if _is_from_conda(package)},
    )
    wanted = reader.read(root, script, local)
    settings = wanted.settings_file
    if settings and not is_shipped(name := settings.relative_to(root).as_posix()):
        report(
            f"warning: {name} is not shipped, so the workers do not use its package indexes and other "
            f"settings. To use them, add --share {quote(name)}."
        )
    _report_unread(root, reader.search_path(root, script), wanted, report)
    for file in dict.fromkeys(path for path in wanted.files if path.name == "pyproject.toml"):
        document, name = syntax.pyproject(file.parent), file.relative_to(root).as_posix()
        for tool, key, remedy in _UNREAD_SETTINGS:
            with suppress(ValueError):
                if syntax.table(document, "tool", tool).get(key):
                    report(f"warning: tool.{tool}.{key} in {name} is not read. {remedy}.")
    needed = _needed_part(local, wanted)
    return Needs(wanted, None if needed == LocalEnvironment() else needed)


def _is_from_conda(package: Package) -> bool:
    return package.version is not None and package.read("INSTALLER").strip() == "conda"


def _needed_part(local: LocalEnvironment, wanted: Requirements) -> LocalEnvironment:
    """Keep what the job's files refer to. The rest is private, and a start instruction's size is limited."""
    used = wanted.local_references
    return LocalEnvironment(
        root=local.root if local.root in used else "",
        editables=local.editables,
        names={path: name for path, name in local.names.items() if path in used},
        versions={name: version for name, version in local.versions.items() if name in used},
    )


def _editables(
    packages: list[Package], root: Path, is_shipped: Callable[[str], bool], report: Callable[[str], None]
) -> Iterator[EditableProject]:
    """Yield the projects in ``root`` that are installed in editable mode, even if no file lists them."""
    for package in packages:
        directory = editables.source_directory(package)
        if directory is None or package.name == "frogzmq":
            continue
        if directory in root.parents:
            report(
                f"warning: {package.name} is installed from {directory}, but only the working directory is "
                f"shipped. If the script imports it, run the command in {quote(directory)}."
            )
        if not directory.is_relative_to(root):
            continue
        relative = directory.relative_to(root).as_posix()
        if is_shipped(relative):
            project = editables.read_installed(package, directory, root)
            if project and all(map(is_shipped, project.paths)):
                yield project
            else:
                report(
                    f"{package.name} is installed in a way that needs a build. The workers build it only if "
                    f"the dependencies list it, as with `-e {shlex.quote(relative)}` in requirements.txt."
                )


def _report_unread(
    root: Path, directories: list[Path], wanted: Requirements, report: Callable[[str], None]
) -> None:
    built = [item.directory for item in wanted.dependencies if item.directory]
    read = {*wanted.files, *(path / name for path in built for name in ("setup.py", "setup.cfg"))}
    is_inline = Path(wanted.source).name not in ("", "requirements.txt", "pyproject.toml")
    remedies: dict[str, list[str]] = {}
    for directory in directories:
        for name in _file_names(directory):
            is_secondary = wanted.source and _FOR_DEVELOPMENT.search(name)
            if directory / name not in read and not is_secondary and (remedy := _remedy(directory, name)):
                remedy = "add them to its inline metadata" if is_inline else remedy
                remedies.setdefault(remedy, []).append((directory / name).relative_to(root).as_posix())
    for remedy, names in remedies.items():
        subject = f"The dependencies in {', '.join(names)} are not read"
        if wanted.source:
            report(f"{subject}, only those in {wanted.source}. If the job needs them, {remedy}.")
        else:
            report(
                f"warning: {subject}, so the job has only the worker's packages. To install them, {remedy}."
            )


def _file_names(directory: Path) -> list[str]:
    names: list[str] = []
    with suppress(OSError):
        names += sorted(os.listdir(directory))
        names += [f"requirements/{name}" for name in sorted(os.listdir(directory / "requirements"))]
    return [name for name in names if _ANY_NAME.fullmatch(name)]


def _is_frogzmq(directory: Path) -> bool:
    with suppress(ValueError):
        return syntax.table(syntax.pyproject(directory), "project").get("name") == "frogzmq"
    return False


def _remedy(directory: Path, name: str) -> str:
    """Return how to have a file's dependencies installed, or "" if it declares none."""
    if name == "pyproject.toml" and _is_frogzmq(directory):  # every worker has its dependencies
        return ""
    text = ""
    if (directory / name).is_file():
        with suppress(OSError), (directory / name).open("rb") as file:
            text = decode(file.read(MAX_INSPECTED_BYTES), lenient=True)
    for pattern, content, remedy in _DECLARATIONS:
        if text and re.fullmatch(pattern, name, re.IGNORECASE) and re.search(content, text, re.MULTILINE):
            return remedy
    return ""
