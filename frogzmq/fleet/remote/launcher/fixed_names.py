"""Refuses a sweep whose script names one team or one checkpoint directory for all lines.

Only literals are found here, before anything is queued. ``qualify_job_name`` and ``claim_for_sweep_line``
keep the lines apart if a name is computed.
"""

from __future__ import annotations

import ast
import ntpath
from collections.abc import Container, Iterator
from pathlib import Path, PureWindowsPath

from frogzmq.errors import ConfigError
from frogzmq.fabric.store.checkpoint_owner import OWN_DIRECTORY_ADVICE
from frogzmq.fleet.remote.launcher.sources import walk_sources

_TEAM_APIS = ("Team", "TeamAccelerator", "TeamStrategy", "prepare_trainer")  # they take job= and checkpoint=


def refuse_fixed_names(
    root: Path, files: Container[str], entry_points: list[str], search_path: list[str]
) -> None:
    """Check the script and the local modules that it imports. The arguments are those of ``walk_sources``.

    Raises:
        ConfigError: If frogzmq is given a literal job name, or a literal checkpoint path outside the job's
            working directory.
    """
    for path, nodes in walk_sources(root, files, entry_points, search_path):
        if problems := sorted(_problems(nodes)):
            raise ConfigError("\n".join(f"{path}:{line}: {text}" for line, text in problems))


def _problems(nodes: list[ast.AST]) -> Iterator[tuple[int, str]]:
    imports = _imported_names(nodes)
    only_read = _objects_with_reader(nodes)
    for call in nodes:
        if not isinstance(call, ast.Call):
            continue
        api = _frogzmq_name(call.func, imports)
        keywords = {keyword.arg: keyword.value for keyword in call.keywords}
        job = directory = None
        if api in _TEAM_APIS:
            job, directory = keywords.get("job"), keywords.get("checkpoint")
        elif api == "Checkpoint" and call not in only_read:
            directory = call.args[0] if call.args else keywords.get("folder")
        if isinstance(job, ast.Constant) and job.value:
            text = f"job={job.value!r} gives all lines of the sweep the same team name."
            yield job.lineno, f"{text} Remove it. Each line then gets its own name."
        if isinstance(directory, ast.Constant) and _is_shared(directory.value):
            text = f"All lines of the sweep would share the checkpoint directory {directory.value!r}."
            yield directory.lineno, f"{text} {OWN_DIRECTORY_ADVICE}"


def _imported_names(nodes: list[ast.AST]) -> dict[str, str]:
    """Map each imported name to the dotted name that it stands for."""
    names: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                names[alias.asname or package] = alias.name if alias.asname else package
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level + (node.module or "")
            for alias in node.names:
                if alias.name != "*":
                    names[alias.asname or alias.name] = f"{module}.{alias.name}"
                elif module.partition(".")[0] == "frogzmq":
                    names |= {name: f"{module}.{name}" for name in (*_TEAM_APIS, "Checkpoint")}
    defined = {node.name for node in nodes if isinstance(node, ast.ClassDef)}
    return {name: target for name, target in names.items() if name not in defined}


def _frogzmq_name(function: ast.expr, imports: dict[str, str]) -> str:
    """Return the name that frogzmq has for ``function``, or "" if it comes from elsewhere."""
    attributes: list[str] = []
    while isinstance(function, ast.Attribute):
        attributes.insert(0, function.attr)
        function = function.value
    parts = [*imports.get(getattr(function, "id", ""), "").split("."), *attributes]
    return parts[-1] if parts[0] == "frogzmq" else ""


def _objects_with_reader(nodes: list[ast.AST]) -> set[ast.expr]:
    """Return the expressions whose ``reader`` is used. All lines may read their initial weights from one."""
    objects = {node.value for node in nodes if isinstance(node, ast.Attribute) and node.attr == "reader"}
    names = {node.id for node in objects if isinstance(node, ast.Name)}
    assignments = [node for node in nodes if isinstance(node, ast.Assign)]
    return objects | {node.value for node in assignments if getattr(node.targets[0], "id", "") in names}


def _is_shared(directory: object) -> bool:
    """Whether a path leads out of the working directory. Windows' rules also cover POSIX paths."""
    if not isinstance(directory, str):
        return False
    path = PureWindowsPath(ntpath.normpath(directory))
    return directory.startswith("~") or bool(path.anchor) or path.parts[:1] == ("..",)
