"""Git's ignore rules, for a walk that descends from a directory and does not enter ignored directories.

Dulwich reads git's settings and translates the patterns. An index selects the few rules that are worth trying
on a path, so that thousands of rules cost little. Paths and patterns are bytes, as they are in git.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from io import BytesIO
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from dulwich import config, ignore, wildmatch

from frogzmq.base.files import decode, read_limited
from frogzmq.errors import ConfigError

MAX_LINES = 100_000  # of one file
MAX_LINE_BYTES = 8192
_FRAGMENT_BYTES = 4
_WILDCARDS = re.compile(rb"\[.*\]|[*?[\\]")


class Rule(NamedTuple):
    """One line of an ignore file. Of the rules that match, the greatest decides."""

    rank: int  # of its file
    line: int
    text: bytes
    pattern: bytes  # without a leading "!" and a trailing "/", and in lowercase if case is ignored
    start: int  # the length of the prefix of its directory

    def matches(self, path: bytes) -> bool:
        subject = path[self.start :] if b"/" in self.pattern else path.rpartition(b"/")[2]
        pattern = self.pattern.removeprefix(b"/")
        literals = _WILDCARDS.split(pattern)
        if len(literals) == 1:
            return subject == pattern
        if all(literal.strip(b"/") in subject for literal in literals):  # because compiling is slow
            with suppress(wildmatch.MalformedPattern):  # git skips it too
                return bool(_compile(pattern).fullmatch(subject))
        return False


class Rules(NamedTuple):
    """The rules that apply in one directory. Paths are POSIX paths relative to the top of the repository."""

    fold: Callable[[bytes], bytes] = bytes  # ``bytes.lower`` if case is ignored
    files: int = 0
    by_fragment: Mapping[bytes, list[Rule]] = {}  # each rule, under the rarest text that a path must contain
    dropped: tuple[Rule, ...] = ()

    def with_file(self, path: Path, prefix: str) -> Rules:
        """Add an ignore file, which overrides the earlier ones. ``prefix`` is its directory, as in "src/"."""
        required, start = [], len(os.fsencode(prefix))
        for number, line in enumerate(_read(path), 1):
            text = line.removesuffix(b"\n").removesuffix(b"\r").replace(b"\\ ", b"[ ]").rstrip(b" ")
            if text and not text.startswith(b"#"):
                text = re.sub(rb"\*{3,}", b"**", text)
                pattern = self.fold(text).removeprefix(b"!").removesuffix(b"/").replace(b"\\/", b"/")
                literals = _WILDCARDS.split(b"/%b/" % pattern.removeprefix(b"/"))
                fragments = [*chain.from_iterable(map(_fragments, literals))]
                required.append((Rule(self.files, number, text, pattern, start), fragments))
        counts = Counter(chain.from_iterable(fragments for _, fragments in required))
        added = defaultdict(list)
        for rule, fragments in required:
            added[min(fragments, key=counts.__getitem__, default=b"")].append(rule)
        merged = {key: [*self.by_fragment.get(key, ()), *rules] for key, rules in added.items()}
        return self._replace(files=self.files + 1, by_fragment={**self.by_fragment, **merged})

    def inside(self, directory: Path, prefix: str, names: Container[str]) -> Rules:
        """Return the rules for the entries ``names`` of a directory. A submodule has only its own rules."""
        rules = _repository_rules(directory, prefix) if ".git" in names else self
        return rules.with_file(directory / ".gitignore", prefix) if ".gitignore" in names else rules

    def ignoring(self, path: str, is_directory: bool) -> Rule | None:
        """Return the rule by which a path is ignored, or None if it is not."""
        subject = self.fold(os.fsencode(path))
        keys = self.by_fragment.keys() & {b"", *_fragments(b"/%b/" % subject)}
        for rule in sorted(chain.from_iterable(self.by_fragment[key] for key in keys), reverse=True):
            applies = is_directory or not rule.text.endswith(b"/")
            if applies and rule.matches(subject) and rule not in self.dropped:
                return None if rule.text.startswith(b"!") else rule
        return None


def inherited_rules(directory: Path) -> tuple[Rules, str]:
    """Return the rules that ``directory`` inherits, and its prefix in its repository.

    If the directory itself is ignored, the rules that ignore it are dropped, because the user chose it.
    """
    tops = (path for path in (directory, *directory.parents) if os.path.lexists(path / ".git"))
    top = next(tops, directory)
    rules, prefix = _repository_rules(top, ""), ""
    for name in directory.relative_to(top).parts:
        rules = rules.with_file(top / prefix / ".gitignore", prefix)
        while rule := rules.ignoring(prefix + name, True):
            rules = rules._replace(dropped=(*rules.dropped, rule))
        prefix += f"{name}/"
    return rules, prefix


def _repository_rules(top: Path, prefix: str) -> Rules:
    """Return the global rules, and the own ones of a repository, submodule or worktree at ``top``."""
    pointer = os.fsdecode(_read(top / ".git").read())  # a submodule or worktree has a file there
    git_dir = top / (pointer.removeprefix("gitdir:").strip() or ".git")
    common = git_dir / os.fsdecode(_read(git_dir / "commondir").read()).strip()

    def is_in(pattern: str) -> bool:  # for includeIf
        pattern = re.sub("/$", "/**", os.path.expanduser(pattern).replace(os.sep, "/"))
        return config.match_glob_pattern(git_dir.as_posix(), f"**{pattern}")

    read = partial(config.ConfigFile.from_path, file_opener=_read, condition_matchers={"gitdir:": is_in})
    try:
        paths = [common / "config", *(file.path for file in config.StackedConfig.default_backends())]
        settings = config.StackedConfig([read(os.fsdecode(path)) for path in paths if path])
        global_file = top / os.path.expanduser(ignore.default_user_ignore_filter_path(settings))
    except (OSError, ValueError) as error:  # without the global rules, secrets could be shipped
        raise ConfigError(f"Cannot read git's settings: {error}. Check `git config --list`.") from None
    rules = Rules()
    with suppress(KeyError):
        if settings.get("core", "ignoreCase").lower() in (b"true", b"yes", b"on", b"1"):
            rules = Rules(bytes.lower)
    return rules.with_file(global_file, prefix).with_file(common / "info" / "exclude", prefix)


def _read(path: str | os.PathLike[str]) -> BytesIO:
    """Return one of git's files in the encoding of file names. A missing file is empty."""
    data = read_limited(Path(path), "settings of git") if os.path.isfile(path) else b""
    data = decode(data, lenient=True).encode(errors="surrogateescape")
    if data.count(b"\n") > MAX_LINES or max(map(len, data.split(b"\n"))) > MAX_LINE_BYTES:
        raise ConfigError(
            f"{path} exceeds the limit of {MAX_LINES:,} lines, or of {MAX_LINE_BYTES:,} bytes in a line. "
            "Ignore whole directories instead of their files."
        )
    return BytesIO(data)


def _fragments(text: bytes) -> list[bytes]:
    return [text[start : start + _FRAGMENT_BYTES] for start in range(len(text) - _FRAGMENT_BYTES + 1)]


@lru_cache(MAX_LINES)
def _compile(pattern: bytes) -> re.Pattern[bytes]:
    return re.compile(wildmatch.translate(pattern), re.DOTALL)
