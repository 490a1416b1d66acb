"""Decides what a launch ships, and checks it before any file is read or any other machine is contacted."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from frogzmq.base.platform.shell import quote
from frogzmq.base.text import format_bytes
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.recipes import identify_command
from frogzmq.fabric.config import environment
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.listing import path_problem
from frogzmq.fabric.store.scanning import Scan, Scope, inner_target, scan
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec, LocalEnvironment
from frogzmq.fleet.local.scripts import names_command, require_python_script
from frogzmq.fleet.remote import huggingface, project
from frogzmq.fleet.remote.dependencies.checking import Needs, check_dependencies
from frogzmq.fleet.remote.dependencies.commands import check_command, frameworks_for, own_modules
from frogzmq.fleet.remote.dependencies.local_indexes import report_local_indexes
from frogzmq.fleet.remote.launcher import preflight
from frogzmq.fleet.remote.launcher.elasticity import find_elastic_api
from frogzmq.fleet.remote.launcher.paths import Shipped, is_within, overlap, relative_to
from frogzmq.fleet.remote.launcher.placement import Sizes
from frogzmq.fleet.remote.launcher.preflight import Report
from frogzmq.fleet.remote.launcher.sources import module_files
from frogzmq.fleet.remote.launcher.stored_runs import is_unneeded
from frogzmq.fleet.remote.names import join_names

MAX_KEPT_SOURCES = 500_000  # Larger shares are listed again when they are added, which bounds the memory.


class CommandLine(NamedTuple):
    """The parts of a command line that concern files and variables, as the user typed them."""

    script: str
    arguments: Sequence[str] = ()
    module: bool = False
    shares: Sequence[str] = ()
    output: str | None = None
    env: Sequence[str] = ()


class Output(NamedTuple):
    """Where one job writes its results."""

    name: str  #: The path that the job sees.
    local: str  #: The path on this machine. It differs if the lines of a sweep have the same ``name``.
    arguments: Sequence[str] = ()  #: The job's.


class SweepOutputs(NamedTuple):
    """The outputs of a sweep, which take the place of the command's."""

    all: Sequence[str]  #: The names in all its lines, and their local paths outside of those.
    shipped: Mapping[int, Output]  #: Those of the lines that are launched, by number.


class ShippedOutput(NamedTuple):
    """What one job starts with in its output."""

    local: str = ""  #: As in ``Output``.
    listing: Scan | None = None  #: None if it does not exist.

    @property
    def size(self) -> int:
        return self.listing.size if self.listing else 0

    def paths(self) -> list[str]:
        """Return its files and links, relative to it. If it is a file, its path is empty."""
        if self.listing is None:
            return []
        files = [entry.path for entry, _, _ in self.listing.sources if not entry.is_directory]
        return [*files, *self.listing.links]


class _Share(NamedTuple):
    name: str
    path: Path


class SharedPath(NamedTuple):
    """A file or directory that appears as ``name``, with its listing unless that is too large to keep."""

    name: str
    scope: Scope
    size: int
    listing: Scan | None


@dataclass(frozen=True)
class Contents:
    """What a launch ships. Relative paths are POSIX paths in ``root``."""

    root: Path
    project: Scan  # without the outputs
    links: dict[str, str]  # those of the project, and their targets
    script: str
    shares: list[SharedPath]
    models: list[SharedPath]
    output: str  # empty for a sweep
    output_paths: Sequence[str]  # as in ``SweepOutputs.all``
    outputs: dict[int, ShippedOutput]  # by the line of a sweep; 0 for any other job
    env: dict[str, str]
    ignored_paths: list[str]  # the outermost ones, and the credentials
    elastic_api: str  # a clause that names the elastic API that the script uses; empty if it uses none
    local_environment: LocalEnvironment | None = None

    def output_of(self, spec: JobSpec) -> ShippedOutput:
        return self.outputs.get(spec.sweep.line if spec.sweep else 0, ShippedOutput())

    @property
    def sizes(self) -> Sizes:
        common = [self.project.size, *(part.size for part in (*self.shares, *self.models))]
        outputs = [output.size for output in self.outputs.values()]
        return Sizes(
            largest_part=max(common + outputs),
            largest_job=sum(common) + max(outputs, default=0),
            total=sum(common + outputs),
        )


def check_contents(
    request: CommandLine, root: Path, store: Store, report: Report, sweep: SweepOutputs | None = None
) -> Contents:
    """Return what to ship from the working directory ``root``, which has no links.

    ``report`` receives notes and warnings.

    Raises:
        ConfigError: The job could not run on a worker as it was requested.
    """
    env = environment()
    variables = read_variables(request, env)
    output = "" if request.output is None else output_path(root, request.output)
    outputs = sweep or SweepOutputs([], {})
    if output:
        outputs = SweepOutputs([output], {0: Output(output, output, request.arguments)})
    texts = list(dict.fromkeys(request.shares))
    if len(texts) > limits.SHARES:
        raise ConfigError(f"--share can be given {limits.SHARES} times. Share a common directory instead.")
    model_names = [text for text in texts if text.startswith(huggingface.PREFIX)]
    named = _shares(root, [text for text in texts if text not in model_names], outputs.all, report)
    shares = [share for share in named if not any(_includes(other, share) for other in named)]
    excluded = [root / share.name for share in shares if root / share.name == share.path]
    selection = project.select(root, [*excluded, *(root / path for path in outputs.all)], env)
    _check_share_names(shares, [*selection.files, *selection.links])
    shipped = Shipped(root, selection, dict(shares), outputs.all)
    entry_points, script_file, (wanted, local) = _check_program(request, shipped, report)
    report_local_indexes(root, wanted, env, variables, report)
    lister = _Lister(store, root, [share.path for share in named], report)
    found = lister.project(shipped, selection)
    results = {number: lister.output(own, request.script) for number, own in outputs.shipped.items()}
    _check_store(store, found, sum(own.size for own in results.values()))
    search_path = [str(PurePosixPath(script_file).parent), ".", "src"]
    if local:
        search_path += [path for editable in local.editables for path in editable.paths]
    preflight.check_arguments(request.arguments, shipped, report)
    preflight.check_variables(variables, env, shipped, report)
    preflight.check_size(found, report)
    listed = [lister.share(share) for share in shares]
    preflight.report_left_out(root, selection, lister.withheld, report)
    models = [huggingface.locate(name.removeprefix(huggingface.PREFIX), env, report) for name in model_names]
    scopes = [(model.name, Scope(os.path.realpath(model.root), model.files)) for model in models]
    return Contents(
        root=root,
        project=found,
        links=selection.links,
        script=script_file or request.script,
        shares=listed,
        models=[lister.shared(name, scope) for name, scope in scopes],
        output=output,
        output_paths=outputs.all,
        outputs=results,
        env=variables,
        ignored_paths=[*selection.ignored, *selection.credentials],
        elastic_api=find_elastic_api(root, shipped, entry_points, search_path),
        local_environment=local,
    )


def read_variables(request: CommandLine, env: Mapping[str, str]) -> dict[str, str]:
    variables = dict(_variable(text, env) for text in request.env)
    for text in (request.script, *request.arguments, *variables.values()):
        if any("\ud800" <= char <= "\udfff" for char in text):
            raise ConfigError("An argument or an --env value is not valid UTF-8, so it cannot be sent.")
    return variables


class _Program(NamedTuple):
    entry_points: list[str]  # the shipped files that start the job
    script_file: str  # empty for a module or a command
    needs: Needs


def _check_program(request: CommandLine, shipped: Shipped, report: Report) -> _Program:
    """Check the script, the module or the command, and its dependencies."""
    if request.module:
        return _Program(_entry_points(request, shipped), "", _check_requirements(shipped, None, report))
    if not names_command(shipped.root, request.script):
        [script] = _entry_points(request, shipped)
        return _Program([script], script, _check_requirements(shipped, shipped.root / script, report))
    needs = _check_requirements(shipped, None, report)
    if frameworks := frameworks_for(request.script, needs.requirements):
        local = needs.local_environment or LocalEnvironment()
        needs = needs._replace(local_environment=local.model_copy(update={"frameworks": frameworks}))
    else:
        check_command(request.script, needs.requirements, report)
    modules = own_modules(request.script, needs.requirements)
    paths = [path for name, directory in modules for path in module_files(name, PurePosixPath(directory))]
    return _Program([path for path in paths if path in shipped], "", needs)


def _check_requirements(shipped: Shipped, script: Path | None, report: Report) -> Needs:
    root = shipped.root
    needs = check_dependencies(root, script, shipped.covers, report)
    for path in needs.requirements.local_paths():
        if path != root and not shipped.covers(path.relative_to(root).as_posix()):
            raise ConfigError(
                f"The job's requirements need {path}, which is ignored and would not be shipped. Remove it "
                f"from .gitignore, or add --share {quote(path.relative_to(root))}."
            )
    return needs


def _check_store(store: Store, found: Scan, output_bytes: int) -> None:
    """Check that this machine's store can hold the copies of the working directory and the outputs."""
    if found.size + output_bytes <= store.max_bytes:
        return
    if output_bytes > found.size:
        advice = f"The output has {format_bytes(output_bytes)}. Move what the job does not need out of it"
    else:
        largest = preflight.largest_entries(found)
        advice = f"The largest entries are {largest}. Add what the job does not need to .gitignore"
    raise ConfigError(
        f"The working directory has {format_bytes(found.size + output_bytes)}, but the limit of this "
        f"machine's store is {format_bytes(store.max_bytes)}. {advice}, or raise the peer's `store_bytes` "
        "setting."
    )


class _Lister:
    """Lists the parts of a launch, which checks their limits. The ``named`` paths were given to --share."""

    def __init__(self, store: Store, root: Path, named: list[Path], report: Report) -> None:
        self._store = store
        self._root = root
        self._named = {os.path.join(os.path.realpath(path.parent), path.name) for path in named}
        self._report = report
        self._kept_sources = 0
        self.withheld: set[str] = set()  # the credentials in the outputs and the shared directories

    def _scan(self, scope: Scope) -> Scan:
        found = scan(scope, self._store.private_dirs, lambda text: self._report(f"warning: {text}"))
        self.withheld |= {relative_to(self._root, path) or path for path in found.withheld}
        return found

    def project(self, shipped: Shipped, selection: project.Selection) -> Scan:
        """List the selected paths, and the existing parents of the outputs, even if those are ignored."""
        parents = {parent.as_posix() for output in shipped.outputs for parent in Path(output).parents[:-1]}
        existing = [path for path in parents if os.path.isdir(self._root / path)]
        directories = [*selection.directories, *existing]
        apart = (*shipped.shares, *selection.links)
        paths = [path for path in directories if not any(is_within(path, name) for name in apart)]
        return self._scan(Scope(os.fspath(self._root), [*paths, *selection.files]))

    def output(self, output: Output, script: str) -> ShippedOutput:
        if os.path.exists(self._root / output.local):
            found = self._results(output.local, identify_command(script, output.arguments))
            return ShippedOutput(output.local, found)
        # A new line of a sweep finds the common directory empty, unless the other lines have written files.
        common = self._root / output.name
        if os.path.isdir(common) and not _has_files_of_lines(common):
            return ShippedOutput(output.local, self._scan(Scope(os.path.realpath(common), only=())))
        return ShippedOutput(output.local)

    def _results(self, output: str, command: str) -> Scan:
        directory = os.path.realpath(self._root / output)
        outer: list[str] = []

        def excludes(path: str, entry: os.DirEntry[str]) -> bool:
            if project.is_left_out(entry) or (entry.name == "chunks" and is_unneeded(Path(entry), command)):
                return True
            if is_outer := entry.is_symlink() and inner_target(directory, path) is None:
                outer.append(f"{output}/{path}")
            return is_outer

        found = self._scan(Scope(directory, excludes=excludes, keeps_links=True, credentials=()))
        if outer:
            self._report(
                "warning: These symbolic links are not shipped, because they are absolute or lead out of "
                f"{output}: {join_names(sorted(outer))}."
            )
        return found

    def share(self, share: _Share) -> SharedPath:
        scope = Scope(os.path.realpath(share.path), excludes=lambda _, entry: project.is_left_out(entry))
        return self.shared(share.name, scope._replace(keeps_links=True, credentials=self._named))

    def shared(self, name: str, scope: Scope) -> SharedPath:
        found = self._scan(scope)
        if self._kept_sources + len(found.sources) > MAX_KEPT_SOURCES:
            return SharedPath(name, found.scope, found.size, None)
        self._kept_sources += len(found.sources)
        return SharedPath(name, found.scope, found.size, found)


def _has_files_of_lines(directory: Path) -> bool:
    with os.scandir(directory) as entries:
        return next((entry.is_file() for entry in entries if entry.name.isdigit()), False)


def _variable(text: str, env: Mapping[str, str]) -> tuple[str, str]:
    name, has_value, value = text.partition("=")
    if not (name.isascii() and name.isidentifier() and len(name) <= limits.NAME_CHARS):
        raise ConfigError(f"--env: {name!r} is not the name of a variable. Write NAME or NAME=VALUE.")
    if not has_value and name not in env:
        raise ConfigError(f"--env {name}: This variable is not set. Export it, or write --env {name}=VALUE.")
    return name, value if has_value else env[name]


def output_path(root: Path, text: str) -> str:
    """Return the value of --output as a POSIX path in ``root``, which has no links."""
    output = relative_to(root, text)
    if output is None or output == ".":
        raise ConfigError(
            f"--output {text}: Name a path inside the working directory, such as --output results, and "
            "let the script write to that relative path."
        )
    if problem := path_problem(output):
        raise ConfigError(f"--output {text}: This path cannot be used, because {problem}.")
    existing = next(path for path in (root / output, *(root / output).parents) if os.path.lexists(path))
    if existing == root / output and existing.is_file():
        existing = existing.parent
    if not existing.is_dir():
        raise ConfigError(f"--output {text}: {existing} is not a directory.")
    if not os.access(existing, os.W_OK):
        raise ConfigError(
            f"--output {text}: The results could not be stored, because {existing} is read-only."
        )
    if any(map(project.is_never_shipped, output.split("/"))) or project.is_environment(root / output):
        raise ConfigError(f"--output {text}: This path is never shipped. Choose another one.")
    return output


def _shares(root: Path, texts: list[str], outputs: Sequence[str], report: Report) -> list[_Share]:
    shares: dict[Path, _Share] = {}
    for text in texts:
        relative = relative_to(root, os.path.expanduser(text))
        path = Path(os.path.normpath(root / (relative or os.path.expanduser(text))))
        name = relative or path.name
        if not os.path.isfile(path) and not os.path.isdir(path):
            may_be_model = text.count("/") == 1 and text[0].isalnum() and text[-1] != "/"
            hint = f" For a Hugging Face model, write {quote(f'hf:{text}')}." if may_be_model else ""
            raise ConfigError(f"--share {text}: There is no such file or directory.{hint}")
        if root.is_relative_to(path.resolve()):
            raise ConfigError(
                f"--share {text}: This {'is' if path.resolve() == root else 'contains'} the working "
                "directory, which is shipped anyway. Name the data directory itself."
            )
        if project.is_never_shipped(path.name) or project.is_environment(path):
            raise ConfigError(f"--share {text}: .git, caches and virtual environments are never shipped.")
        if problem := path_problem(name):
            raise ConfigError(f"--share {text}: This path cannot be shared, because {problem}.")
        if output := next((other for other in outputs if overlap(name, other)), ""):
            raise ConfigError(
                f"--share {text} overlaps --output {output}. The output directory is shipped anyway, except "
                "for credentials. Keep the inputs outside of it."
            )
        if relative is None:
            report(f"{text} is outside the working directory. The script finds it as ./{name}.")
        shares[path] = _Share(name, path)
    return list(shares.values())


def _includes(outer: _Share, inner: _Share) -> bool:
    if outer == inner or not is_within(inner.name, outer.name):
        return False
    return outer.path / inner.name.removeprefix(outer.name).lstrip("/") == inner.path


def _check_share_names(shares: list[_Share], files: list[str]) -> None:
    for index, share in enumerate(shares):
        names = (*(other.name for other in shares[:index]), *files)
        if other := next((name for name in names if overlap(name.lower(), share.name.lower())), ""):
            raise ConfigError(
                f"--share {share.path} would appear as ./{share.name}, but ./{other} is shipped too. Create "
                "a symbolic link with another name in the working directory, and share that link."
            )


def _entry_points(request: CommandLine, shipped: Shipped) -> list[str]:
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
        paths = [path for path in candidates if os.path.isfile(root / path)]
    else:
        script = relative_to(root, request.script)
        if not os.path.isfile(root / request.script):
            raise ConfigError(
                f"The script {request.script} does not exist, or is not a file. Name the script without "
                "`python`, and separate machines with commas, as in `frogzmq run --on a,b train.py`."
            )
        if script is None:
            raise ConfigError(
                f"The script {request.script} is outside the working directory {root}, and only that "
                "directory is shipped. Run the command in a directory that contains the script."
            )
        require_python_script(root / request.script, request.script)
        paths = [script]
    for path in paths:
        if output := shipped.output_with(path):
            relation = "is the script" if output == path else f"contains {path}"
            raise ConfigError(f"--output {output} {relation}. Choose a path for results only.")
        if not shipped.covers(path):
            raise ConfigError(
                f"{path} would not be shipped, because it is ignored by .gitignore, is in a virtual "
                f"environment, or links to a file that is not shipped. Move it, or add --share {quote(path)}."
            )
    return paths
