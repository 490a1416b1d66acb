"""The local checks of ``frogzmq run --on``, and the detection of elastic scripts."""

import os
import random
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from frogzmq.errors import ConfigError
from frogzmq.fabric.store import importing, listing
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote import project
from frogzmq.fleet.remote.launcher import preflight
from frogzmq.fleet.remote.launcher.contents import CommandLine, check_contents
from frogzmq.fleet.remote.launcher.shipping import add_contents
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.start.preparation import draft_spec


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")


@pytest.fixture
def root(tmp_path):
    files = {
        "project/.gitignore": "data/\nout/\nscratch.py\n",
        "project/train.py": "",
        "project/scratch.py": "",
        "project/data/a.txt": "",
        "project/out/model.pt": "",
        "project/out/.frogzmq-other-versions/b/model.pt": "",
        "project/configs/base.toml": "",
        "outside.py": "",
        "sets/images/1.png": "",
        "sets/configs/x": "",
    }
    write(tmp_path, files)
    return tmp_path / "project"


def check(root, script="train.py", *, shell=None, store_bytes=1 << 30, lists_ignored=False, **fields):
    notes = []
    env = {"HOME": os.fspath(root.parent / "home"), "TOKEN": "secret"} | (shell or {})
    store = Store(root.parent / "store", store_bytes)
    with patch("frogzmq.fleet.remote.launcher.contents.environment", return_value=env):
        contents = check_contents(CommandLine(script, **fields), root.resolve(), store, notes.append)
    return contents, "\n".join(note for note in notes if lists_ignored or "These ignored paths" not in note)


def paths(found):
    return [source.entry.path for source in found.sources]


def test_shares_and_output_are_shipped_although_ignored(root):
    shares = ["data/", os.fspath(root / "data" / "a.txt"), "../sets/images"]
    found, notes = check(
        root, os.fspath(root / "train.py"), shares=shares, output="./out/", env=["TOKEN", "A=b=c"]
    )
    assert found.script == "train.py"
    assert paths(found.project) == [
        ".gitignore",
        "configs",
        "configs/base.toml",
        "train.py",
    ]
    assert {share.name: paths(share.listing) for share in found.shares} == {
        "data": ["a.txt"],
        "images": ["1.png"],
    }
    assert (found.output, found.outputs[0].paths()) == ("out", ["model.pt"])
    assert found.env == {"TOKEN": "secret", "A": "b=c"}
    assert "../sets/images is outside the working directory. The script finds it as ./images." in notes


def test_a_shared_directory_leaves_out_secrets(root):
    write(root, {"data/.env": "", "data/.git/HEAD": "", "data/venv/pyvenv.cfg": ""})
    assert paths(check(root, shares=["data"])[0].shares[0].listing) == ["a.txt"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"script": "missing.py"}, "does not exist"),
        ({"script": "configs"}, "is not a file"),
        ({"script": "trian"}, "Check the name.* add its package to a requirements.txt"),
        ({"script": "python3"}, "Leave out `python3`"),
        ({"script": "../outside.py"}, "outside the working directory"),
        ({"script": "run.sh"}, "run.sh is a shell script"),
        ({"script": "launch"}, "launch is a shell script"),
        ({"script": "a.ipynb"}, "a.ipynb is a notebook"),
        ({"script": "scratch.py"}, "ignored by .gitignore"),
        ({"script": "scratch", "module": True}, "scratch.py would not be shipped"),
        ({"script": "a/b", "module": True}, "not the name of a module"),
        ({"shares": ["owner/model"]}, "write hf:owner/model"),
        ({"shares": ["."]}, "is the working directory"),
        ({"shares": [".."]}, "contains the working directory"),
        ({"shares": [".git"]}, "never shipped"),
        ({"shares": ["a" * 300]}, "no such file"),
        ({"script": "a" * 300 + ".py"}, "does not exist"),
        ({"shares": ["../sets/configs"]}, "configs/base.toml is shipped too"),
        ({"shares": ["data"], "output": "data/out"}, "overlaps --output"),
        ({"output": ""}, "inside the working directory"),
        ({"output": "../out"}, "inside the working directory"),
        ({"output": "train.py/out"}, "is not a directory"),
        ({"output": "train.py"}, "is the script"),
        ({"output": ".frogzmq-other-versions/a"}, "never shipped"),
        ({"env": ["UNSET"]}, "is not set"),
        ({"env": ["=1"]}, "not the name of a variable"),
        ({"arguments": ["\udcff"]}, "not valid UTF-8"),
    ],
)
def test_mistakes_are_refused(root, fields, message):
    write(root, {"run.sh": "python train.py", "launch": "#!/usr/bin/env bash\n", "a.ipynb": "{}"})
    (root / ".git").mkdir()
    with pytest.raises(ConfigError, match=message):
        check(root, **fields)


def test_a_command_that_is_installed_here_is_launched_without_a_hint(root):
    write(root, {"pytest/result": ""})
    found, notes = check(root, "pytest", output="pytest")
    assert (found.script, notes) == ("pytest", "")


def test_an_unknown_command_is_launched_only_if_the_requirements_may_provide_it(root):
    write(root, {"requirements.txt": "pytest"})
    with pytest.raises(ConfigError, match="add its package to the dependencies in requirements.txt"):
        check(root, "tune-it")
    write(root, {"requirements.txt": "not-installed-here"})
    assert "the workers look for that command" in check(root, "tune-it")[1]
    for mistake in ("trian.py", "./tune-it", "tune.sh", "python"):
        with pytest.raises(ConfigError):
            check(root, mistake)


def test_a_command_of_the_project_is_searched_for_a_team(root):
    pyproject = '[project]\nname = "lab"\nscripts = { fit = "lab.cli:main" }'
    write(root, {"pyproject.toml": pyproject, "src/lab/cli.py": "from frogzmq import Team"})
    found, notes = check(root, "fit")
    assert (found.elastic_api, notes) == ("src/lab/cli.py uses frogzmq.Team", "")


def test_requirements_are_checked(root):
    write(root, {"requirements.txt": "-r data/more.txt\n", "data/more.txt": ""})
    with pytest.raises(ConfigError, match="more.txt, which is ignored"):
        check(root)
    check(root, shares=["data"])


def test_arguments_that_name_missing_paths_get_a_warning(root):
    harmless = ["configs/base.toml", "--dir=configs", ".", "", "no-such-file", "x" * 5000, os.devnull]
    assert check(root, arguments=harmless)[1] == ""
    assert "add --share data/a.txt" in check(root, arguments=["--text=data/a.txt"])[1]
    assert check(root, arguments=["data/a.txt", "out"], shares=["data"], output="out")[1] == ""
    assert "Pass train.py instead" in check(root, arguments=[os.fspath(root / "train.py")])[1]
    assert (
        "Pass images/1.png" in check(root, arguments=["../sets/images/1.png"], shares=["../sets/images"])[1]
    )


def test_an_absolute_path_into_the_project_gets_a_warning_before_it_exists(root):
    notes = check(root, arguments=["--output_dir", os.fspath(root / "new dir/a")])[1]
    assert "Pass 'new dir/a' instead, and add --output 'new dir/a'" in notes
    assert check(root, arguments=[f"dir={root / 'out/2'}"], output="out")[1].endswith("Pass out/2 instead.")
    assert "In --env LOGS" in check(root, env=[f"LOGS={root / 'logs'}"])[1]
    assert check(root, arguments=[os.fspath(root.parent / "nowhere")])[1] == ""


def test_variables_that_the_script_may_depend_on_are_named(root):
    shell = {"PYTHONPATH": os.pathsep.join([os.fspath(root / "configs"), os.fspath(root.parent)])}
    assert "add --env PYTHONPATH=configs" in check(root, shell=shell)[1]
    assert check(root, shell=shell, env=["PYTHONPATH=configs"])[1] == ""


def test_ignored_paths_are_named_without_the_clutter_of_tools(root):
    write(
        root,
        {".gitignore": "data/\nout/\n.*_cache\nvenv\n*.pkl\n", ".ruff_cache/x": "", "venv/pyvenv.cfg": ""},
    )
    write(root, {"configs/meta.pkl": "", "scratch.py": ""})
    assert (
        "not shipped: data/, configs/meta.pkl. Use --share"
        in check(root, output="out", lists_ignored=True)[1]
    )
    assert check(root, output="out", shares=["data", "configs/meta.pkl"], lists_ignored=True)[1] == ""


def test_a_link_that_leaves_the_output_directory_gets_a_warning(root):
    (root / "out/latest").symlink_to("model.pt")
    (root / "out/images").symlink_to(root.parent / "sets/images")
    found, notes = check(root, output="out")
    assert found.outputs[0].listing.links == {"latest": "model.pt"}
    assert found.outputs[0].paths() == ["model.pt", "latest"]
    assert "lead out of out: out/images." in notes


def test_limits_are_checked_before_anything_is_read(root, monkeypatch):
    monkeypatch.setattr(importing, "read_spans", None)
    write(root, {"big/file": "x" * 5000})
    with pytest.raises(ConfigError, match=r"store is 4.0 KiB. The largest entries are big/ "):
        check(root, store_bytes=4096)
    (root / "data" / ("d/" * 70)).mkdir(parents=True)
    with pytest.raises(ConfigError, match="limit of 64 levels"):
        check(root, shares=["data"])
    for module in (listing, project):
        monkeypatch.setattr(module, "MAX_ENTRIES", 50)
    write(root, {f"../sets/images/{number}": "" for number in range(10)})
    for number in range(10):
        (root / f"../sets/configs/{number}").symlink_to("../images")
    (root / "many").symlink_to("../sets/configs")
    with pytest.raises(ConfigError, match="limit of 50 files"):
        check(root, shares=["many"])
    write(root, {f"configs/{number}": "" for number in range(60)})
    with pytest.raises(ConfigError, match="working directory .* exceeds the limit of 50"):
        check(root)


def test_launch_options_after_the_script_get_a_warning():
    warnings = []
    preflight.check_options(["--share=data", "--detach", "--output", "x"], warnings.append)
    notes = "\n".join(warnings)
    assert "--share follows the script" in notes
    assert "--detach follows the script" in notes
    assert "--output follows" not in notes


def test_a_large_project_names_its_largest_entries(root, monkeypatch):
    monkeypatch.setattr(preflight, "LARGE_PROJECT_BYTES", 1000)
    write(root, {"wandb/1": "x" * 1024, "wandb/2": "x" * 1024})
    assert "The largest entries are wandb/ (2.0 KiB), " in check(root)[1]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"train.py": "import frogzmq as f\nf.Team()"}, "train.py uses frogzmq.Team"),
        ({"train.py": "from frogzmq.integrations.transformers import load_model, merge_adapter"}, ""),
        ({"train.py": "from frogzmq import *\nTeam()"}, "train.py uses frogzmq.Team"),
        (
            {"train.py": "def f():\n import frogzmq.integrations.transformers"},
            "train.py uses frogzmq.integrations",
        ),
        (
            {
                "train.py": "from lib import a",
                "lib/a.py": "from . import b",
                "lib/b.py": "from frogzmq import Team",
            },
            "lib/b.py uses frogzmq.Team",
        ),
        (
            {"train.py": "f('frogzmq://x?size=2:8')"},
            "train.py uses a frogzmq:// rendezvous with a range of sizes",
        ),
        ({"train.py": "f('frogzmq://x?size=2')"}, ""),
        (
            {
                "train.py": "import frogzmq, train  # frogzmq.Team\nTeam()",
                "other.py": "from frogzmq import Team",
            },
            "",
        ),
        ({"train.py": "def ("}, ""),
    ],
)
def test_elastic_apis_are_detected(root, files, expected):
    write(root, files)
    assert check(root)[0].elastic_api == expected


def test_a_package_is_searched_for_elastic_apis(root):
    write(root, {"app/__init__.py": "", "app/__main__.py": "from frogzmq import Team"})
    assert check(root, "app", module=True)[0].elastic_api == "app/__main__.py uses frogzmq.Team"
    assert check(root, "installed.module", module=True)[0].elastic_api == ""


def shipped_job(root, store, holds, **fields):
    contents = check(root, **fields)[0]
    draft = draft_spec(CommandLine("train.py"), contents, LaunchOptions("all"))
    return add_contents(store, contents, [draft], holds, lambda *_: None)[0]


def ship(root, **fields):
    """Return the paths that a worker receives: those of the first share, or else of the project."""
    dest = root.parent / "received"
    with Store(root.parent / "store") as store, ExitStack() as holds:
        spec = shipped_job(root, store, holds, **fields)
        checkout(store, spec.shares[0].digest if spec.shares else spec.project, dest)
    return {path.relative_to(dest).as_posix() for path in dest.rglob("*")}


@pytest.mark.parametrize("omitted", ["data/.git/HEAD", "data/train/.env"])
def test_a_linked_directory_in_a_share_arrives_without_its_secrets(root, omitted):
    (root / "data/empty").mkdir()
    (root / "data/train").symlink_to(root.parent / "sets/images")
    (root / "data/train/loop").symlink_to(root / "data")
    (root / "data/self").symlink_to("self")
    write(root, {omitted: ""})
    assert ship(root, shares=["data"]) == {"a.txt", "empty", "train", "train/1.png"}


def test_a_share_never_includes_a_peers_key(root):
    write(root, {"data/.env": "", "data/state/keys/peer.key": ""})
    (root / "data/link").symlink_to("state/keys")
    assert ship(root, shares=["data"]) == {"a.txt"}


def test_editing_any_source_file_sends_under_1_mb_to_three_workers(root):
    rng = random.Random(0)
    write(root, {f"pkg/m{i}.py": f"# {rng.randbytes(rng.randrange(8000)).hex()}\n" for i in range(600)})
    with Store(root.parent / "store") as store, ExitStack() as holds:

        def chunks():
            spec = shipped_job(root, store, holds)
            return {chunk for digest in spec.digests for chunk in store.manifest(digest).chunks}

        before = chunks()
        largest = store.read_chunk(max(before, key=lambda chunk: chunk.size).digest)
        path = next(path for path in sorted(root.glob("pkg/*")) if path.read_bytes() in largest)
        path.write_text(path.read_text() + "lr = 0.1\n")
        assert 0 < 3 * sum(chunk.size for chunk in chunks() - before) < 800_000  # messages need the rest


def test_a_shared_model_has_only_its_selected_files(root, tmp_path, monkeypatch):
    write(tmp_path, {"cache/model.safetensors": "weights", "cache/model.onnx": "another format"})
    located = SimpleNamespace(name="owner/model", root=tmp_path / "cache", files=["model.safetensors"])
    monkeypatch.setattr("frogzmq.fleet.remote.huggingface.locate", lambda *_: located)
    found, _ = check(root, shares=["hf:owner/model"])
    assert [(model.name, model.size) for model in found.models] == [("owner/model", len("weights"))]
