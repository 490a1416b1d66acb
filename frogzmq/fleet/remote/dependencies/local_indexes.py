"""Finds the package indexes in this machine's settings, and warns about those that a job will lack."""

from __future__ import annotations

import configparser
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from frogzmq.base.files import read_toml
from frogzmq.base.platform.files import home_dir
from frogzmq.errors import ConfigError
from frogzmq.fleet.remote.dependencies.requirements import Requirements
from frogzmq.fleet.remote.dependencies.syntax import pyproject, strings, table, tables
from frogzmq.fleet.remote.dependencies.uv_command import is_set

SYSTEM_DIRECTORIES = ("/etc", "/Library/Application Support")
_VARIABLES = ("PIP_EXTRA_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_INDEX")


def report_local_indexes(
    root: Path,
    wanted: Requirements,
    env: Mapping[str, str],
    sent: Mapping[str, str],
    report: Callable[[str], None],
) -> None:
    """Warn about the indexes that a job lacks. ``env`` is this machine's, and ``sent`` the job's."""
    if not wanted.dependencies:
        return
    known = set(map(_normalize_url, _job_indexes(wanted, sent)))
    for place, urls in _local_indexes(root, wanted, env):
        missing = [url for url in urls if _normalize_url(url) not in known]
        if not missing:
            continue
        known.update(map(_normalize_url, missing))
        hosts = ", ".join(filter(None, dict.fromkeys(map(_host, missing))))
        index = f"a package index on {hosts}" if hosts else "a package index"
        setting = "--extra-index-url" if wanted.source.endswith("requirements.txt") else "[[tool.uv.index]]"
        remedy = f"add {setting} to {wanted.source}"
        report(
            f"warning: {place} names {index} that the project does "
            "not. Unless the workers have this setting too, they look its packages up in the default index, "
            f"where they may be unrelated. If the job needs it, {remedy}, or add --env "
            f"{place if place in _VARIABLES else 'PIP_EXTRA_INDEX_URL=URL'}."
        )


def _normalize_url(url: str) -> str:
    """Return an index's URL without credentials, and without the name that uv allows before it."""
    return re.sub(r"^[\w.-]+=|(?<=://).*@", "", url).rstrip("/")


def _host(url: str) -> str:
    """Return a URL's host. The rest must not be shown, because some indexes have a token in the path."""
    with suppress(ValueError):
        parts = urlsplit(re.sub(r"^[\w.-]+=", "", url))
        if "@" not in parts.path + parts.query + parts.fragment:  # or else a password was not escaped
            return parts.hostname or ""
    return ""


def _job_indexes(wanted: Requirements, sent: Mapping[str, str]) -> Iterator[str]:
    for option in wanted.options:
        yield re.sub(r"\$\{(\w+)\}", lambda match: sent.get(match[1], match[0]), option.partition("=")[2])
    yield from (index["url"] for index in _indexes_in(wanted.settings))
    for name in (*_VARIABLES, "PIP_INDEX_URL", "UV_INDEX_URL", "UV_DEFAULT_INDEX"):
        yield from sent.get(name, "").split()


def _local_indexes(
    root: Path, wanted: Requirements, env: Mapping[str, str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield variables and files with their indexes. pip and uv themselves report invalid files."""
    yield from ((name, env.get(name, "").split()) for name in _VARIABLES)
    for path in _pip_files(env):
        with suppress(configparser.Error, ValueError):
            parser = configparser.RawConfigParser()
            parser.read(path, "utf-8")
            items = (item for name in ("global", "install") if name in parser for item in parser.items(name))
            values = (value for key, value in items if key.replace("_", "-") == "extra-index-url")
            yield os.fspath(path), " ".join(values).split()
    for path in _uv_files(root, wanted, env):
        with suppress(ConfigError, ValueError):
            indexes = [index for index in _indexes_in(_uv_settings(path)) if not index.get("default")]
            urls = [str(index["url"]) for index in indexes if "url" in index and not index.get("explicit")]
            yield os.fspath(path), urls


def uv_indexes(wanted: Requirements, env: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the indexes that the project, the variables and this machine's files configure for uv."""
    indexes = list(_indexes_in(wanted.settings))
    for name in ("UV_INDEX", "UV_EXTRA_INDEX_URL", "UV_INDEX_URL", "UV_DEFAULT_INDEX"):
        indexes += [{"url": url, "default": name not in _VARIABLES} for url in env.get(name, "").split()]
    for path in _uv_files(Path(), wanted, env):
        with suppress(ConfigError, ValueError):
            indexes += _indexes_in(_uv_settings(path))
    return indexes


def _indexes_in(settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the indexes in uv's settings, all in the form of its ``[[index]]`` tables."""
    yield from tables(settings, "index")
    for section in (settings, table(settings, "pip")):
        yield from ({"url": url} for url in strings(section, "extra-index-url"))
        if "index-url" in section:
            yield {"url": section["index-url"], "default": True}


def _config_directories(env: Mapping[str, str]) -> list[Path]:
    """Return the user's and the system's configuration directories, for all operating systems."""
    home = Path(home_dir(env))
    paths = [env.get("XDG_CONFIG_HOME") or home / ".config", home / "Library/Application Support"]
    paths += [env.get("APPDATA", ""), env.get("PROGRAMDATA", ""), *SYSTEM_DIRECTORIES]
    return [Path(path) for path in (*paths, *env.get("XDG_CONFIG_DIRS", "/etc/xdg").split(":")) if path]


def _pip_files(env: Mapping[str, str]) -> list[Path]:
    chosen, home = env.get("PIP_CONFIG_FILE"), Path(home_dir(env))
    if chosen == os.devnull:
        return []
    directories = [Path(sys.prefix), home / ".pip", home / "pip", *map(Path, SYSTEM_DIRECTORIES)]
    directories += [path / "pip" for path in _config_directories(env)]
    paths = [directory / name for directory in directories for name in ("pip.conf", "pip.ini")]
    return [Path(chosen), *paths] if chosen else paths


def _uv_files(root: Path, wanted: Requirements, env: Mapping[str, str]) -> Iterator[Path]:
    if chosen := env.get("UV_CONFIG_FILE"):
        yield Path(chosen)
    if chosen or is_set(env, "UV_NO_CONFIG"):
        return
    yield from (path / "uv" / "uv.toml" for path in _config_directories(env))
    for path in (parent / name for parent in root.parents for name in ("uv.toml", "pyproject.toml")):
        with suppress(ConfigError, ValueError):
            if settings := _uv_settings(path):  # uv reads the nearest settings, or those of the workspace
                if wanted.settings_file is None or "workspace" in settings:
                    yield path
                return


def _uv_settings(path: Path) -> dict[str, Any]:
    if not os.path.isfile(path):
        return {}
    return table(pyproject(path.parent), "tool", "uv") if path.name == "pyproject.toml" else read_toml(path)
