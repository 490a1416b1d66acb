"""Writes the files, options and variables with which uv resolves a job's requirements."""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from frogzmq.base.files import read_toml
from frogzmq.fleet.remote.dependencies.requirements import Dependency, Requirements

# uv does not read pip's variables. Each applies unless one of uv's own variables for that setting is set.
_PIP_SETTINGS = (
    ("PIP_INDEX_URL", ("UV_INDEX_URL", "UV_DEFAULT_INDEX")),
    ("PIP_EXTRA_INDEX_URL", ("UV_EXTRA_INDEX_URL", "UV_INDEX")),
    ("PIP_TRUSTED_HOST", ("UV_INSECURE_HOST",)),
    ("PIP_CLIENT_CERT", ("SSL_CLIENT_CERT",)),
)
# These would redirect the installation, or make the environment depend on uv's cache.
_IGNORED_VARIABLES = (
    *("UV_PYTHON", "UV_SYSTEM_PYTHON", "UV_LINK_MODE", "UV_REQUIRE_HASHES", "FORCE_COLOR"),
    *("UV_PROJECT", "UV_WORKING_DIR", "UV_NO_SOURCES", "UV_NO_EDITABLE"),
)
# The options of a requirements file that uv spells differently. It verifies hashes whenever they are given.
_UV_OPTIONS = {
    "--pre": "--prerelease=allow",
    "--index-url": "--default-index",
    "--prefer-binary": "",
    "--require-hashes": "",
}
_VARIABLE = re.compile(r"\$\{(\w+)\}")


def arguments(wanted: Requirements, env: Mapping[str, str], scratch: Path) -> list[str]:
    """Return the arguments of ``uv pip install``, which runs in ``scratch`` because it splits some paths."""
    lines = (_line(item) for item in wanted.dependencies)
    result = [
        f"--requirement={write_lines(scratch / 'requirements.txt', lines)}",
        f"--constraint={write_lines(scratch / 'constraints.txt', map(str, wanted.constraints))}",
    ]
    if wanted.overrides:  # one that does not apply here removes the package
        lines = (str(item) if item.applies() else f"{item} ; os_name == 'none'" for item in wanted.overrides)
        result.append(f"--override={write_lines(scratch / 'overrides.txt', lines)}")
    if sources := {item.name: item.source for item in wanted.dependencies if item.source}:
        project = {"name": "frogzmq-job", "version": "0", "dependencies": list(sources)}
        uv = {"sources": sources, "index": wanted.settings.get("index", [])}
        _write_toml(scratch / "sources" / "pyproject.toml", {"project": project, "tool": {"uv": uv}})
        result.append("--requirement=sources/pyproject.toml")
    if wanted.settings:
        result += _settings(wanted.settings, env, scratch / "uv.toml")
    return result + _index_options(wanted, env)


def _line(item: Dependency) -> str:
    if item.is_editable:
        return f"-e {item._replace(name='')}"
    return " --hash=".join([str(item), *item.hashes])


def _settings(settings: dict[str, Any], env: Mapping[str, str], path: Path) -> list[str]:
    """Write the project's settings where uv finds them, and combines them with those of the worker."""
    own = read_toml(Path(env["UV_CONFIG_FILE"]), "settings for uv") if env.get("UV_CONFIG_FILE") else {}
    lists = {key: [*value, *own.get(key, [])] for key, value in settings.items() if isinstance(value, list)}
    _write_toml(path, own | settings | lists)
    is_searched = not env.get("UV_CONFIG_FILE") and not is_set(env, "UV_NO_CONFIG")
    return [] if is_searched else [f"--config-file={path.name}"]


def _index_options(wanted: Requirements, env: Mapping[str, str]) -> list[str]:
    options = []
    for option in wanted.options:
        name, equals, value = option.partition("=")
        value = _VARIABLE.sub(lambda match: env.get(match[1], match[0]), value)
        options.append(_UV_OPTIONS.get(name, name) + equals + value)
    # An option replaces uv's variable, but it adds to pip's.
    links = [*env.get("PIP_FIND_LINKS", "").split(), *filter(None, env.get("UV_FIND_LINKS", "").split(","))]
    options += [f"--find-links={link}" for link in links]
    extra_indexes = variables(wanted, env).get("UV_EXTRA_INDEX_URL", "").split()
    options += [f"--extra-index-url={url}" for url in extra_indexes]
    if is_set(env, "PIP_NO_INDEX"):
        options.append("--no-index")
    if _follows_pip(wanted, env):
        options.append("--index-strategy=unsafe-best-match")
    return list(filter(None, dict.fromkeys(options)))


def _follows_pip(wanted: Requirements, env: Mapping[str, str]) -> bool:
    """Whether the best version of all indexes is chosen, and not one from the first that has the package.

    Indexes that were configured for uv keep uv's rule, which protects private names.
    """
    is_for_uv = wanted.settings.keys() & {"index", "extra-index-url", "index-strategy"}
    if not wanted.source.endswith("requirements.txt") or is_for_uv or env.get("UV_INDEX_STRATEGY"):
        return False
    has_own = any(option.startswith("--extra-index-url") for option in wanted.options)
    return has_own or bool(env.get("PIP_EXTRA_INDEX_URL"))


def variables(wanted: Requirements, env: Mapping[str, str]) -> dict[str, str]:
    """Return uv's environment variables."""
    result = {name: value for name, value in env.items() if name not in _IGNORED_VARIABLES}
    for pip_name, uv_names in _PIP_SETTINGS:
        if env.get(pip_name) and not any(map(env.get, uv_names)):
            result[uv_names[0]] = env[pip_name]
    has_default = any(index.get("default") for index in wanted.settings.get("index", []))
    if has_default or "index-url" in wanted.settings:  # the worker's mirror would take precedence
        result.pop("UV_INDEX_URL", None)
        result.pop("UV_DEFAULT_INDEX", None)
    return result


def without_credentials(output: str, wanted: Requirements, env: Mapping[str, str]) -> str:
    """Hide the logins in the URLs that uv prints, and the variables that the requirements put into them."""
    written = [*wanted.options, *map(str, (*wanted.dependencies, *wanted.constraints, *wanted.overrides))]
    references = {env.get(match[1]): match[0] for match in _VARIABLE.finditer(" ".join(written))}

    def hide(match: re.Match[str]) -> str:
        url = match[0]
        for value in sorted(filter(None, references), key=len, reverse=True):
            url = url.replace(value, references[value])
        return re.sub(r"://[^/]*@", "://****@", url)

    return re.sub(r"\S*://\S+", hide, output)


def is_set(env: Mapping[str, str], name: str) -> bool:
    return env.get(name, "").lower() in ("1", "true", "yes", "on")


def write_lines(path: Path, lines: Iterable[str]) -> str:
    """Write a file, and return its name."""
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    return path.name


def _write_toml(path: Path, document: Mapping[str, Any]) -> None:
    path.parent.mkdir(exist_ok=True)
    write_lines(path, (f"{_toml(key)} = {_toml(value)}" for key, value in document.items()))


def _toml(value: object) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml(key)} = {_toml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_toml, value))}]"
    return json.dumps(value.isoformat() if isinstance(value, datetime.date) else value, ensure_ascii=False)
