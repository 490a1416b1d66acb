"""Feeds each of our parsers malformed and oversized input, and accepts only a result or our own error.

The binary formats have their own property tests: ``fabric/wire/test_garbage.py`` for frames and datagrams,
and ``fabric/store/test_formats.py`` for manifests and listings.
"""

from __future__ import annotations

import importlib
import os
import random
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest
from support.cli.commands import frogzmq

from frogzmq.base.files import MAX_NESTING
from frogzmq.base.platform.files import make_private_dir, open_file
from frogzmq.cli import options, plan
from frogzmq.errors import ConfigError
from frogzmq.fabric import addresses, config
from frogzmq.fabric.keys import enrollment, invitations, keys
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.ssh.destination import Destination
from frogzmq.fabric.store.checkpoint_entries import CheckpointLabel
from frogzmq.fleet.local.bar_records import BarExtractor
from frogzmq.fleet.local.failure_cause import find_cause
from frogzmq.fleet.local.screen import RankScreen
from frogzmq.fleet.remote.dependencies import reader
from frogzmq.fleet.remote.gitignore import Rules
from frogzmq.fleet.remote.hours import Hours
from frogzmq.fleet.remote.launcher.sweep_file import read_sweep
from frogzmq.fleet.remote.worker.settings import SettingsFile
from frogzmq.streaming import budgets
from frogzmq.workbench.campaign.record import read_record
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.lab.main import parse_bytes
from frogzmq.workbench.simulator.scenario import load_scenario

STORED = Path(__file__).parents[1] / "stored"
ROUNDS = 150
RUN_LENGTHS = (2, 40, 400, 5000, 30_000)  # beyond the limits of nesting, floats, integers and names
FRAGMENTS = [
    *(character.encode() for character in "\0\r\n\t \"'\\/[]{}()#$%~*=:;,.@-_09a²٣é\ufeff\u2028"),
    *(b"\xff\xfe", b"\xe9", b"\x9b", b"-1", b"\x1b", b"\b", b"../", b"${", b"file:", b"://["),
]
VALUES = b'[] {} [[]] [{}] [1] true null 0 -1 1e999 nan "" "\\u0000" "\\ud800" "~\\u0000" 1979-05-27'.split()
_VALUE = re.compile(rb'(?<=[=:] )(?=("[^"\n]*"|\[[^]]*\]|\{[^}]*\}|[\w.]+))')


def mutate(data: bytes, rng: random.Random) -> bytes:
    """Replace a value of TOML or JSON, or insert, delete or repeat something."""
    values = list(_VALUE.finditer(data))
    if values and rng.random() < 0.5:
        start, end = rng.choice(values).span(1)
        return data[:start] + rng.choice(VALUES) + data[end:]
    start = rng.randint(0, len(data))
    end = start + rng.choice((0, 1, 2, 8))
    piece = rng.choice((rng.choice(FRAGMENTS), data[start:end][:2]))
    return data[:start] + piece * rng.choice((0, 1, rng.choice(RUN_LENGTHS))) + data[end:]


def mutations(sample: str | Path) -> Iterator[bytes]:
    rng = random.Random(0)
    original = sample.read_bytes() if isinstance(sample, Path) else sample.encode()
    for _ in range(ROUNDS):
        data = mutate(original, rng)
        yield mutate(data, rng) if rng.random() < 0.3 else data


TEXTS: dict[str, tuple[Callable[[str], object], str]] = {
    "address": (lambda text: addresses.as_endpoint(text, 29650), "tcp://lab-1:29650"),
    "IPv6 address": (lambda text: addresses.as_endpoint(text, 29650), "[fd00::7%eth0]:80"),
    "enrollment hosts": (enrollment._parse_hosts, "a:1, 10.0.0.2"),
    "public key": (keys.read_key, "0123456789abcdef" * 4),
    "token": (keys.read_token, (STORED / "token.txt").read_text()),
    "invitation": (
        lambda text: invitations.parse_invitation(text, "FILE"),
        invitations.Invitation(1, bytes(24)).encode(),
    ),
    "SSH destination": (lambda text: Destination(target=text).check(), "ann@[fd00::7]"),
    "jump host": (lambda text: Destination(target="a", jump=text).check(), "ann@gate:22,b"),
    "hours": (Hours.parse, "22:00-07:30, 12-13"),
    "range": (lambda text: config.as_range(text, "--nnodes"), "2:8"),
    "duration": (lambda text: options.read_duration("--time-limit", text), "1h 30.5m"),
    "GPU memory": (options.read_gpu_memory, "20.5GB"),
    "size": (lambda text: parse_bytes(text, "--size"), "8MB"),
    "memory limits": (lambda text: budgets._parse(text, "max_memory"), "cuda:0=10GiB,cpu=24GiB"),
    "model size": (plan._parse_model_size, "1.3B"),
    "step time": (plan._parse_step_time, "300ms"),
    "links": (plan._parse_links, "3@20Mbit:100Mbit,50Mbit"),
    "checkpoint label": (CheckpointLabel.parse, "checkpoint/train.py/40/0123456789abcdef/1700000000000"),
}


@pytest.mark.parametrize("kind", TEXTS)
def test_text_is_parsed_or_refused(kind):
    parse, sample = TEXTS[kind]
    parse(sample)
    for data in mutations(sample):
        with suppress(ConfigError):
            parse(data.decode("utf-8", "surrogateescape"))  # as in arguments and variables


REQUIREMENTS = """\
--extra-index-url "https://example.org/simple" -f .
-r requirements.txt
numpy[a]>=2 ; (python_version > "3") \\
    --hash=sha256:00
b @ https://example.org/b-1.0-py3-none-any.whl#egg=b
-e git+https://example.org/c.git#egg=c
"""
UV_TABLES = """\
[tool.uv]
find-links = ["."]
override-dependencies = ["b<2"]
exclude-dependencies = ["c"]
workspace = { members = ["*"], exclude = ["x"] }
[tool.uv.sources]
a = [{ index = "own", marker = "os_name == 'nt'", extra = "more" }]
b = { git = "https://example.org/b.git" }
[[tool.uv.index]]
name = "own"
url = "https://example.org/simple"
"""
DEPENDENCIES = 'requires-python = ">=3.10"\ndependencies = ["a>=1; os_name != \'x\'", "b"]\n'
PROJECT = f"""\
[project]
name = "demo"
version = "1"
{DEPENDENCIES}optional-dependencies = {{ more = ["demo[more]"] }}
[project.scripts]
demo = "demo:main"
[tool.setuptools]
package-dir = {{ "" = "src" }}
{UV_TABLES}"""
SCRIPT = "# /// script\n" + re.sub(r"(?m)^(?=.)", "# ", DEPENDENCIES + UV_TABLES) + "# ///\n"
SETTINGS = (
    'store_dir = "~/store"\nadvertise = ["a:1"]\npeers = ["b:2"]\nuplink = "8Mbit"\nstore_bytes = "1GiB"\n'
)


def read_dependencies(path: Path) -> object:
    return reader.read(path.parent, Path("train.py"))


def read_ignore_rules(path: Path) -> object:
    return Rules().with_file(path, "").ignoring("data/a/b.pt", False)


FILES: dict[str, tuple[Callable[[Path], object], str | Path]] = {
    "requirements.txt": (read_dependencies, REQUIREMENTS),
    "pyproject.toml": (read_dependencies, PROJECT),
    "train.py": (read_dependencies, SCRIPT),
    ".gitignore": (read_ignore_rules, "# a\n/data/**/*.[!a-c]?\n![[:alpha:]]\\ b/\n"),
    "sweep.txt": (lambda path: read_sweep(path, "sweep", "a.py"), "--lr 1 # a\n--name 'a b' \"c\" $X\n"),
    "peer.toml": (lambda path: config.load_config(path, {}), SETTINGS),
    "layout.toml": (load_layout, STORED / "layout.toml"),
    "scenario.toml": (load_scenario, STORED / "scenario.toml"),
    "record.json": (read_record, STORED / "record.json"),
    "invitation": (invitations.read_invitation, invitations.Invitation(1, bytes(24)).encode()),
    "keys/peer.key": (keys.load, STORED / "peer-key.txt"),
    "keys/known.json": (lambda path: KnownHosts(path.parents[1]).read(), STORED / "known.json"),
    "worker/settings.json": (
        lambda path: SettingsFile(path.parents[1]).read(),
        STORED / "a890056/worker/settings.json",
    ),
}


def private_file(path: Path) -> Path:
    make_private_dir(path.parent)
    os.close(open_file(path, os.O_WRONLY | os.O_CREAT, private=True))
    return path


@pytest.mark.parametrize("name", FILES)
def test_a_file_is_parsed_or_refused(tmp_path, name):
    parse, sample = FILES[name]
    path = private_file(tmp_path / "state" / name)
    path.write_bytes(sample.read_bytes() if isinstance(sample, Path) else sample.encode())
    parse(path)
    for data in mutations(sample):
        path.write_bytes(data)
        with suppress(ConfigError):
            parse(path)


@pytest.mark.skipif(sys.platform == "win32", reason="The file would not be sparse")
@pytest.mark.parametrize("name", FILES)
def test_a_file_larger_than_memory_is_refused(tmp_path, name):
    path = private_file(tmp_path / "state" / name)
    os.truncate(path, 1 << 36)
    with pytest.raises(ConfigError):
        FILES[name][0](path)
    path.unlink()


@pytest.mark.parametrize(("depth", "is_allowed"), [(MAX_NESTING, True), (MAX_NESTING + 1, False)])
def test_requirements_files_include_each_other_up_to_the_limit(tmp_path, depth, is_allowed):
    names = ["requirements.txt", *(f"{number}.txt" for number in range(1, depth))]
    for name, line in zip(names, [*(f"-r {name}" for name in names[1:]), "numpy"], strict=True):
        (tmp_path / name).write_text(line)
    with nullcontext() if is_allowed else pytest.raises(ConfigError, match="nested deeper"):
        assert [item.name for item in reader.read(tmp_path, None).dependencies] == ["numpy"]


def test_a_script_in_another_encoding_keeps_its_metadata(tmp_path):
    (tmp_path / "train.py").write_bytes(f"# coding: latin-1\n# Größe\n{SCRIPT}".encode("latin-1"))
    assert read_dependencies(tmp_path / "train.py").source == "train.py"


@pytest.mark.parametrize("arguments", ["run {}.py", "run {}", "plan 1B --machines {}"])
def test_a_name_too_long_for_the_file_system_is_refused(tmp_path, arguments):
    frogzmq(tmp_path, *arguments.format("a" * 300).split(), code=2)


DATA_FILES = {
    "a.csv": 'Title\nprompt;completion\n"a ""b""\nc";d\n\ne;f\n',
    "a.tsv": 'prompt\tcompletion\n"Stop," she said.\tb\n"c"\te\n',
    "a.jsonl": '{"prompt": "a", "completion": [{"role": 1.5}]}\n{"prompt": 7, "completion": null}\n',
    "a.json": '[{"prompt": "a"}, {"prompt": "b"}]',
}


@pytest.mark.parametrize("name", DATA_FILES)
def test_the_example_reads_or_refuses_a_data_file(tmp_path, monkeypatch, name):
    pytest.importorskip("pyarrow")
    monkeypatch.syspath_prepend(STORED.parents[1] / "examples")
    data_files = importlib.import_module("data_files")

    def read(data: bytes) -> list:
        (tmp_path / name).write_bytes(data)
        return list(data_files.open_file(tmp_path / name, None, lambda names: "prompt" in names).rows())

    assert len(read(DATA_FILES[name].encode())) == 2
    for data in mutations(DATA_FILES[name]):
        with suppress(data_files.DataError):
            read(data)


LOG = (
    "[0] \x1b[1;31mred\x1b[0m\b\b\bJ \x1b]8;;https://example.org\x1b\\link\x1b]8;;\a\b\b\b\n"
    "\r 50%| [00:04<00:03, 1.8s/it]\x1b[K\r\x1b[2A\x1b[?25l\x1b]0;title\a\x1b]52;c;YQ==\a\x1b[>4;2m\n"
    "\x1bP$qm\x1b\\\x0e\x0f\x9b2J\x1b]8;;\x9c\x9b2J\a\x1b(0\x1b#8\n"
    "[0] ValueError: \x1b[2J\nfrogzmq run: Stopping the job: rank 0 exited with code 1.\n"
)
COLOR_OR_LINK = re.compile(r"\x1b\[[0-9;:]*m|\x1b\]8;[^\x00-\x1f\x7f-\x9f]*(\x07|\x1b\\)")
CONTROL_CODE = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\udc80-\udc9f]")


def test_only_colors_and_links_pass_from_a_log_to_the_terminal():
    rng = random.Random(0)
    for data in mutations(LOG):
        screen, extractor, cut = RankScreen(""), BarExtractor(keeps_snapshots=True), rng.randint(0, len(data))
        screen.feed(data[:cut], 0.0)
        screen.feed(data[cut:], 0.0)
        screen.close(0.0)
        extractor.feed(data)
        rows = [row.text for row in screen.take_finished(0.0, hold_s=0.0)]
        for text in (*rows, *extractor.bars, find_cause(data)):
            assert not CONTROL_CODE.search(COLOR_OR_LINK.sub("", text.replace("\t", " ")))


def test_colors_and_links_are_kept():
    screen = RankScreen("")
    line = "\x1b[38:5:1mred\x1b[0m\t\x1b]8;;https://example.org\x1b\\link\x1b]8;;\a"
    screen.feed(f"{line}\n\x1b[1mab\x1b[0m\bc\n".encode(), 0.0)
    assert [row.text for row in screen.take_finished(0.0)] == [line, "\x1b[1ma\x1b[0mc"]


def test_whitespace_around_our_variables_is_ignored(tmp_path):
    (tmp_path / "peer.toml").write_text('name = "desk"')
    env = {"FROGZMQ_CONFIG": f" {tmp_path / 'peer.toml'}\r", "FROGZMQ_RUNTIME_DIR": f"{tmp_path}\r", "A": " "}
    assert config.load_config(env=env).name == "desk"
    assert config.locate_runtime_dir(env)[0] == tmp_path
    assert dict(config.environment(env))["A"] == " "
