"""Which files of the working directory are shipped."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fleet.remote import gitignore, project

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
NAMES = ["a", "b", "ab", "a.log", "b.py", "x1", "a b", " a", "a ", "#a", "!a", "[a]", "é", "A", "B.PY"]
NAMES += ["model.ckpt", "Model.CKPT", "Icon", "Icon\r"]
SEGMENTS = [*NAMES, "*", "*", "**", "**", "a*", "*.log", "?", "[ab]", "[!a]", "x[[:digit:]]"]
SEGMENTS += ["*.ckpt", "mod?l.*", "m*l.[a-c]kpt", "Icon\r\r", "*.Py", "[/]", "***"]
SEGMENTS += [r"\#a", r"\!a", r"a\ ", r"\[a\]", "a\\", "[a-c]*", "[^a]", "."]


@pytest.fixture(autouse=True)
def home(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give git and frogzmq the same empty settings."""
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("HOME", os.fspath(home))
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    for name in ("XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM", "GIT_DIR", "GIT_INDEX_FILE"):
        monkeypatch.delenv(name, raising=False)
    return home


def shipped(root: Path) -> list[str]:
    return project.select(root).files


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.encode())


def git(directory: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout.decode()


def unignored_by_git(directory: Path) -> list[str]:
    return sorted(
        filter(None, git(directory, "ls-files", "-z", "--others", "--exclude-standard").split("\0"))
    )


def random_rules(rng: random.Random) -> str:
    lines = []
    for _ in range(rng.randint(0, 5)):
        body = "/".join(rng.choices(SEGMENTS, k=rng.choice([1, 1, 1, 2, 2, 3])))
        lines.append(
            rng.choice(["", "", "!", "/", "!/"]) + body + rng.choice(["", "", "", "/", " ", "/ ", "[a"])
        )
    return rng.choice(["\n", "\r\n"]).join(lines)


@pytest.mark.integration
@needs_git
def test_random_rules_select_the_same_files_as_git(tmp_path: Path, home: Path) -> None:
    git(tmp_path, "init")
    directories = ["", "a/", "b/", "a/a/", "a/b/", "a/b/a/", "b/a.log/"]
    write(tmp_path, {d + n: "" for d in directories for n in NAMES if f"{d}{n}/" not in directories})
    rng = random.Random(0)
    for _ in range(150):
        paths = (".git/info/exclude", ".gitignore", "a/.gitignore", "a/b/.gitignore")
        paths += (f"{home}/.config/git/ignore",)
        rules = {path: random_rules(rng) for path in paths}
        rules[".git/config"] = f"[core]\nignoreCase = {rng.choice(['true', 'false'])}\n"
        write(tmp_path, rules)
        assert shipped(tmp_path) == unignored_by_git(tmp_path), rules
        if expected := unignored_by_git(tmp_path / "a"):
            assert shipped(tmp_path / "a") == expected, rules


@pytest.mark.integration
@needs_git
def test_a_worktree_uses_the_exclude_file_of_its_repository(tmp_path: Path) -> None:
    git(tmp_path, "init", "main")
    git(tmp_path / "main", "commit", "--allow-empty", "-m", "first")
    git(tmp_path / "main", "worktree", "add", "../other")
    write(tmp_path, {"main/.git/info/exclude": "*.pem\n", "other/key.pem": "", "other/train.py": ""})
    assert shipped(tmp_path / "other") == unignored_by_git(tmp_path / "other") == ["train.py"]


@pytest.mark.integration
@needs_git
@pytest.mark.parametrize(
    "settings",
    [
        {".config/git/ignore": "*.csv"},
        {".gitconfig": "[core]\nexcludesfile = ~/rules", ".config/git/ignore": "*.py"},
        {".config/git/config": '[Core]\nExcludesFile = "~/rules" ; a comment'},
        {".gitconfig": "[include]\npath = work"},
        {".gitconfig": '[includeIf "gitdir:job/"]\npath = ~/work\n[includeIf "gitdir:other/"]\npath = other'},
        {".gitconfig": "[core]\nignorecase", ".config/git/ignore": "*.CSV"},
    ],
)
def test_global_rules_apply_with_or_without_a_repository(
    tmp_path: Path, home: Path, settings: dict[str, str]
) -> None:
    included = {"work": "[core]\nexcludesFile = ~/rules", "other": "[core]\nexcludesFile = ~/none"}
    write(home, {"rules": "*.csv", **included, **settings})
    write(tmp_path, {"job/train.py": "", "job/patients.csv": ""})
    job = tmp_path / "job"
    assert shipped(job) == ["train.py"]
    assert project.select_files(job) == ["patients.csv", "train.py"]  # a worker's owner has no say
    git(job, "init")
    assert shipped(job) == unignored_by_git(job) == ["train.py"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32", "cp1250"])
def test_ignore_files_are_not_refused_for_their_encoding(tmp_path: Path, encoding: str) -> None:
    write(tmp_path, {"a.csv": "", "train.py": ""})
    (tmp_path / ".gitignore").write_bytes("*.csv\r\n# żółć\r\nżółć*\r\n".encode(encoding))
    assert shipped(tmp_path) == [".gitignore", "train.py"]


@pytest.mark.parametrize(("text", "size"), [("a\n" * 100_001, 0), ("a" * 8193, 0), ("", 5 << 20)], ids="abc")
def test_oversized_ignore_files_are_refused(tmp_path: Path, text: str, size: int) -> None:
    write(tmp_path, {"sub/.gitignore": text})
    os.truncate(tmp_path / "sub/.gitignore", size or len(text))
    with pytest.raises(ConfigError, match=r"\.gitignore.* the limit of"):
        shipped(tmp_path)


def test_malformed_rules_and_settings_raise_only_our_errors(tmp_path: Path, home: Path) -> None:
    write(tmp_path, {"a/b": ""})
    rng = random.Random(0)
    pieces = [bytes([byte]) for byte in b'ab/*?[]!^-:\\ \r\n\0\xff"=#'] + [b"[:alpha:]", b"\xff\xfe"]
    starts = [
        b"",
        b"[core]\nexcludesFile=",
        b"[core]\nignoreCase=",
        b"[include]\npath=",
        b'[includeIf "gitdir:',
    ]
    for _ in range(200):
        (tmp_path / ".gitignore").write_bytes(b"".join(rng.choices(pieces, k=rng.randrange(30))))
        (home / ".gitconfig").write_bytes(
            rng.choice(starts) + b"".join(rng.choices(pieces, k=rng.randrange(4)))
        )
        with suppress(ConfigError):
            shipped(tmp_path)


@pytest.mark.parametrize("rule", ["/data/row_{}.csv", "row_{}.csv", "*_{}.*", "**/d*/*w_{}.[a-z]sv"])
def test_few_of_many_rules_are_tried_on_a_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rule: str
) -> None:
    write(tmp_path, {".gitignore": "\n".join(map(rule.format, range(1000)))})
    rules = gitignore.Rules().with_file(tmp_path / ".gitignore", "")
    tried, matches = [], gitignore.Rule.matches
    monkeypatch.setattr(gitignore.Rule, "matches", lambda *args: tried.append(args) or matches(*args))
    assert all(rules.ignoring(f"data/row_{number}.csv", False) for number in range(1000))
    assert len(tried) < 20 * 1000


def test_parent_rules_apply_only_inside_a_repository(tmp_path: Path) -> None:
    write(
        tmp_path, {".gitignore": "*.csv\n", "job/a.csv": "", "job/.gitignore": "\ufeffout/", "job/out/x": ""}
    )
    assert shipped(tmp_path / "job") == [".gitignore", "a.csv"]
    (tmp_path / ".git").mkdir()
    assert shipped(tmp_path / "job") == [".gitignore"]


def test_an_ignored_working_directory_is_shipped_under_the_other_rules(tmp_path: Path) -> None:
    write(tmp_path, {".git/HEAD": "", ".gitignore": "*.pem\n*\n", "job/train.py": "", "job/key.pem": ""})
    assert shipped(tmp_path / "job") == ["train.py"]


def test_a_submodule_has_its_own_rules(tmp_path: Path) -> None:
    write(tmp_path, {".gitignore": "data/", "lib/.git": "gitdir: ../.git/modules/lib", "lib/data/io.py": ""})
    assert shipped(tmp_path) == [".gitignore", "lib/data/io.py"]


def test_secrets_and_environments_are_never_shipped(tmp_path: Path) -> None:
    never = [".git/HEAD", "a/.GIT", ".env", "a/b/.ENV", ".env.local", "a/.Env.prod", "a/__pycache__/x.pyc"]
    never += ["tools/pyvenv.cfg", "tools/bin/python", "c/conda-meta/history", "c/lib/x.so"]
    never += ["run/keys/peer.key", "run/store/chunk", "state/frogzmq/other-machine/log", "b/secrets.txt"]
    expected = [".environment", ".gitignore", "keys/vocabulary.txt", "venv/notes.py"]
    write(tmp_path, dict.fromkeys(never + expected, "!*\n"))
    (tmp_path / "b/.env").symlink_to("secrets.txt")
    selection = project.select(tmp_path, env={"XDG_STATE_HOME": os.fspath(tmp_path / "state")})
    assert selection.files == expected


def test_a_symlink_is_shipped_only_if_its_target_is(tmp_path: Path) -> None:
    root = tmp_path.resolve() / "job"
    write(root, {".gitignore": "*.pem", "key.pem": "", ".env": "", "lib/a.py": "", "../data/x": ""})
    write(root, {"lib/.env": "", "lib/key.pem": "", "lib.txt": ""})
    skipped = {"data": "../data", "x": "../data/x", "settings": ".env", "key": "key.pem", "gone": "nothing"}
    for name, target in {
        **skipped,
        "b.py": "lib/a.py",
        "lib2": "lib",
        "loop": "loop",
        "lib/up": "..",
        "absolute": root / "lib",
        "ignored.pem": "lib/a.py",
        "c.py": "ignored.pem",
    }.items():
        (root / name).symlink_to(target)
    os.mkfifo(root / "pipe")
    selection = project.select(root)
    assert selection.files == [".gitignore", "lib.txt", "lib/a.py"]
    links = {"b.py": "lib/a.py", "lib2": "lib", "lib/up": "..", "c.py": "lib/a.py", "absolute": "lib"}
    assert selection.links == links
    assert selection.skipped_links == sorted([*skipped, "loop"])
    assert {"b.py", "lib2/a.py"} < set(project.select_files(root))
    assert "data" not in project.select(root, [root / "data"]).skipped_links  # it is shared instead


def test_ignored_and_excluded_directories_are_not_entered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, {".gitignore": "logs/", "logs/a/b": "", "data/a/b": "", "out/a": "", "src/data/c": ""})
    entered, scandir = [], os.scandir
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", lambda path: entered.append(Path(path).name) or scandir(path))
        files = project.select_files(tmp_path, [tmp_path / "data", Path("out")])
    assert files == [".gitignore", "src/data/c"]
    assert entered == [tmp_path.name, "src", "data"]


def test_directories_that_are_not_projects_are_refused(tmp_path: Path) -> None:
    write(tmp_path, {"home/me/job/train.py": "", "venv/pyvenv.cfg": ""})
    env = {"HOME": os.fspath(tmp_path / "home/me")}
    refused = {"home/me": "is your home", "home": "contains your home", "/": "root of", "venv": "virtual env"}
    for name, reason in refused.items():
        with pytest.raises(ConfigError, match=f"{reason}.*their own directory"):
            project.select(tmp_path / name, env=env)
    assert project.select(tmp_path / "home/me/job", env=env).files == ["train.py"]
