"""The local checks of ``frogzmq run --on``, and the detection of elastic scripts."""

import os
import random
from contextlib import ExitStack
from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.remote.launcher import contents
from frogzmq.remote.launcher.contents import CommandLine, check_contents
from frogzmq.remote.launcher.shipping import add_contents
from frogzmq.store.checkout import checkout
from frogzmq.store.disk import Store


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
        "project/.env": "",
        "project/data/a.txt": "",
        "project/out/model.pt": "",
        "project/out/.env": "",
        "project/out/.frogzmq-other-versions/b/model.pt": "",
        "project/configs/base.toml": "",
        "outside.py": "",
        "sets/images/1.png": "",
        "sets/configs/x": "",
    }
    write(tmp_path, files)
    return tmp_path / "project"


def check(root, script="train.py", **fields):
    notes = []
    env = {"HOME": os.fspath(root.parent / "home"), "TOKEN": "secret"}
    return check_contents(CommandLine(script, **fields), root, env, notes.append), "\n".join(notes)


def test_shares_and_output_are_shipped_although_ignored(root):
    shares = ["data/", os.fspath(root / "data" / "a.txt"), "../sets/images"]
    found, notes = check(
        root, os.fspath(root / "train.py"), shares=shares, output="./out/", env=["TOKEN", "A=b=c"]
    )
    assert found.script == "train.py"
    assert found.files == [".gitignore", "configs/base.toml", "train.py"]
    assert [(share.name, share.files) for share in found.shares] == [("data", None), ("images", None)]
    assert (found.output, found.output_files) == ("out", ["model.pt"])
    assert found.env == {"TOKEN": "secret", "A": "b=c"}
    assert notes == "../sets/images is outside the working directory. The script finds it as ./images."


def test_a_shared_directory_leaves_out_secrets(root):
    write(root, {"data/.env": "", "data/.git/HEAD": "", "data/venv/pyvenv.cfg": ""})
    assert check(root, shares=["data"])[0].shares[0].files == ["a.txt"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"script": "missing.py"}, "does not exist"),
        ({"script": "configs"}, "is not a file"),
        ({"script": "../outside.py"}, "outside the working directory"),
        ({"script": "scratch.py"}, "ignored by .gitignore"),
        ({"script": "scratch", "module": True}, "scratch.py would not be shipped"),
        ({"script": "a/b", "module": True}, "not the name of a module"),
        ({"shares": ["owner/model"]}, "write hf:owner/model"),
        ({"shares": ["."]}, "is the working directory"),
        ({"shares": [".."]}, "contains the working directory"),
        ({"shares": [".env"]}, "never shipped"),
        ({"shares": ["../sets/configs"]}, "configs/base.toml is shipped too"),
        ({"shares": ["data"], "output": "data/out"}, "overlaps --output"),
        ({"output": ""}, "inside the working directory"),
        ({"output": "../out"}, "inside the working directory"),
        ({"output": "train.py/out"}, "is not a directory"),
        ({"env": ["UNSET"]}, "is not set"),
        ({"env": ["=1"]}, "not the name of a variable"),
        ({"arguments": ["\udcff"]}, "not valid UTF-8"),
    ],
)
def test_mistakes_are_refused(root, fields, message):
    with pytest.raises(ConfigError, match=message):
        check(root, **fields)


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


def test_launch_options_after_the_script_get_a_warning(root):
    notes = check(root, arguments=["--share=data", "--detach", "--output", "x"])[1]
    assert "--share follows the script" in notes
    assert "--detach follows the script" in notes
    assert "--output follows" not in notes


def test_a_large_project_names_its_largest_entries(root, monkeypatch):
    monkeypatch.setattr(contents, "LARGE_PROJECT_BYTES", 1000)
    write(root, {"wandb/1": "x" * 1024, "wandb/2": "x" * 1024})
    assert "The largest entries are wandb/ (2.0 KiB), " in check(root)[1]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"train.py": "import frogzmq as f\nf.Team()"}, "train.py uses frogzmq.Team"),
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


def ship(root, **fields):
    """Return the paths that a worker receives: those of the first share, or else of the project."""
    dest = root.parent / "received"
    with Store(root.parent / "store") as store, ExitStack() as holds:
        shipment = add_contents(store, check(root, **fields)[0], holds, lambda *_: None, print)
        checkout(store, shipment.shares[0].digest if shipment.shares else shipment.project, dest)
    return {path.relative_to(dest).as_posix() for path in dest.rglob("*")}


@pytest.mark.parametrize("omitted", ["data/.git/HEAD", "data/train/.env"])
def test_a_linked_directory_in_a_share_arrives_without_its_secrets(root, omitted):
    (root / "data/empty").mkdir()
    (root / "data/train").symlink_to(root.parent / "sets/images")
    (root / "data/train/loop").symlink_to(root / "data")
    (root / "data/self").symlink_to("self")
    write(root, {omitted: ""})
    assert ship(root, shares=["data"]) == {"a.txt", "empty", "train", "train/1.png"}


@pytest.mark.parametrize("directory", ["results", "results/plots"])
def test_an_empty_output_directory_is_shipped(root, directory):
    (root / directory).mkdir(parents=True)
    assert directory in ship(root, output="results")


def test_the_output_directory_can_be_a_link(root):
    (root / "results").symlink_to(root.parent / "sets/images")
    assert "results/1.png" in ship(root, output="results")


def test_a_share_never_includes_a_peers_key(root):
    write(root, {"data/.env": "", "data/state/keys/peer.key": ""})
    (root / "data/link").symlink_to("state/keys")
    assert ship(root, shares=["data"]) == {"a.txt"}


def test_editing_any_source_file_sends_under_1_mb_to_three_workers(root):
    rng = random.Random(0)
    write(root, {f"pkg/m{i}.py": f"# {rng.randbytes(rng.randrange(8000)).hex()}\n" for i in range(600)})
    with Store(root.parent / "store") as store, ExitStack() as holds:

        def chunks():
            shipment = add_contents(store, check(root)[0], holds, lambda *_: None, print)
            return set(store.manifest(shipment.project).chunks)

        before = chunks()
        largest = store.read_chunk(max(before, key=lambda chunk: chunk.size).digest)
        path = next(path for path in sorted(root.glob("pkg/*")) if path.read_bytes() in largest)
        path.write_text(path.read_text() + "lr = 0.1\n")
        assert 0 < 3 * sum(chunk.size for chunk in chunks() - before) < 800_000  # messages need the rest
