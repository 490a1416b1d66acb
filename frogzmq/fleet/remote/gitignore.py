"""Git's ignore rules, for a walk that descends from a directory and does not enter ignored directories.

pathspec translates the patterns. Its expressions also match everything below a matching directory, so
``!src`` would include ``src/debug.log`` despite ``*.log``. Git matches a pattern only against the entry
itself. To get that behavior, both the pattern and the path end with a marker that no name contains.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from frogzmq.errors import ConfigError

_END = "\0"
_TRAILING_SPACES = re.compile(r"((?:\\.|[^\\])*?) *", re.DOTALL)
_CHARACTER_CLASSES = {
    "[:alnum:]": "a-zA-Z0-9",
    "[:alpha:]": "a-zA-Z",
    "[:blank:]": " \t",
    "[:digit:]": "0-9",
    "[:lower:]": "a-z",
    "[:space:]": " \t\r\n",
    "[:upper:]": "A-Z",
    "[:xdigit:]": "0-9a-fA-F",
}


class Rule(NamedTuple):
    """One line of an ignore file."""

    regex: re.Pattern[str]
    ignores: bool  # False for a negation
    directories_only: bool
    start: int | None  # where the part of a path that the pattern sees starts; None for the last component
    text: str = ""  # as it is written
    file: Path = Path()
    line: int = 0


class Rules(NamedTuple):
    """The rules that apply in one directory. Paths are POSIX paths relative to the top of the repository."""

    rules: tuple[Rule, ...] = ()  # the first match decides
    unions: tuple[tuple[re.Pattern[str], int | None], ...] = ()  # quickly rule out paths that match no rule

    def with_file(self, path: Path, prefix: str) -> Rules:
        """Add an ignore file, which overrides the earlier ones. ``prefix`` is its directory, as in "src/"."""
        try:
            text = path.read_bytes().removeprefix(b"\xef\xbb\xbf").decode("latin-1")
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return self
        except OSError as error:  # without its rules, secrets could be shipped
            raise ConfigError(f"Cannot read {path}: {error.strerror}.") from None
        added = [
            rule._replace(
                text=line.encode("latin-1").decode(errors="replace").strip(), file=path, line=number
            )
            for number, line in enumerate(text.split("\n"), 1)
            if (rule := _parse(line.removesuffix("\r"), prefix))
        ]
        unions = [
            (_union(rule.regex for rule in added if rule.start == start), start)
            for start in {rule.start for rule in added}
        ]
        return Rules((*reversed(added), *self.rules), (*unions, *self.unions))

    def inside(self, directory: Path, prefix: str, names: Container[str]) -> Rules:
        """Return the rules for the entries ``names`` of a directory. A submodule has only its own rules."""
        rules = _repository_rules(directory, prefix) if ".git" in names else self
        return rules.with_file(directory / ".gitignore", prefix) if ".gitignore" in names else rules

    def ignores(self, path: str, is_directory: bool) -> bool:
        rule = next(self.matching(path, is_directory), None)
        return rule is not None and rule.ignores

    def matching(self, path: str, is_directory: bool) -> Iterator[Rule]:
        path = _as_bytes(path) + _END
        name = path.rpartition("/")[2]
        if not any(regex.match(name if start is None else path[start:]) for regex, start in self.unions):
            return
        for rule in self.rules:
            subject = name if rule.start is None else path[rule.start :]
            if (is_directory or not rule.directories_only) and rule.regex.match(subject):
                yield rule


def _repository_rules(top: Path, prefix: str = "") -> Rules:
    """Return the rules in ``.git/info/exclude`` of the repository, submodule or worktree at ``top``."""
    git_dir = top / ".git"
    with suppress(OSError):  # in a submodule or worktree, .git is a file that names the directory
        git_dir = top / os.fsdecode(git_dir.read_bytes()).removeprefix("gitdir:").strip()
        git_dir /= os.fsdecode((git_dir / "commondir").read_bytes()).strip()
    return Rules().with_file(git_dir / "info" / "exclude", prefix)


def inherited_rules(directory: Path) -> tuple[Rules, str]:
    """Return the rules that ``directory`` inherits from its repository, and its prefix in that repository.

    If the directory itself is ignored, the rules that ignore it are dropped, because the user chose it.
    """
    top = next((path for path in (directory, *directory.parents) if os.path.lexists(path / ".git")), None)
    if top is None:
        return Rules(), ""
    rules, prefix = _repository_rules(top), ""
    for name in directory.relative_to(top).parts:
        rules = rules.with_file(top / prefix / ".gitignore", prefix)
        if rules.ignores(prefix + name, True):
            dropped = set(rules.matching(prefix + name, True))
            rules = rules._replace(rules=tuple(rule for rule in rules.rules if rule not in dropped))
        prefix += f"{name}/"
    return rules, prefix


def _union(regexes: Iterable[re.Pattern[str]]) -> re.Pattern[str]:
    """Combine expressions into one. Their groups lose their names, which would clash."""
    return re.compile("|".join(re.sub(r"\(\?P<\w+>", "(?:", regex.pattern) for regex in regexes), re.DOTALL)


def _as_bytes(path: str) -> str:
    """Return one character per byte of a path, because git's wildcards match bytes."""
    return path if path.isascii() else os.fsencode(path).decode("latin-1")


def _parse(line: str, prefix: str) -> Rule | None:
    """Return None for a comment, a blank line or an invalid pattern. Git skips those too."""
    match = _TRAILING_SPACES.fullmatch(line)
    if match is None or line.startswith("#"):
        return None
    negated, directories_only = line.startswith("!"), match[1].endswith("/")
    pattern = match[1].removeprefix("!").removesuffix("/")
    if not pattern or not _TRAILING_SPACES.fullmatch(pattern):  # the latter ends with a lone backslash
        return None
    pattern = re.sub(r"\\(.)", lambda escape: "/" if escape[1] == "/" else escape[0], pattern)
    start = len(_as_bytes(prefix)) if "/" in pattern else None
    if pattern.endswith("/**"):
        pattern += "/*"
    for name, characters in _CHARACTER_CLASSES.items():
        pattern = pattern.replace(name, characters)
    try:
        (compiled,) = GitIgnoreSpec.from_lines([f"/{pattern.removeprefix('/')}{_END}"]).patterns
    except (ValueError, re.error):
        return None
    regex = getattr(compiled, "regex", None)
    return None if regex is None else Rule(regex, not negated, directories_only, start)
