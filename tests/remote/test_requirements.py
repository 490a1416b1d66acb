"""Reading a project's dependencies."""

from __future__ import annotations

from pathlib import Path

import pytest

from frogzmq.errors import ConfigError
from frogzmq.remote import requirements

INLINE = '# /// script\n# requires-python = ">=3.9"\n#\n# dependencies = [\n#   "inline",\n# ]\n# ///\n'
PROJECT = """
[project]
name = "My_Project"
dependencies = ["base>=1"]
[project.optional-dependencies]
train = ["trainer", "my-project[all]"]
all = ["my-project[train]", "plots"]
"""


def read(root: Path, files: dict[str, str], script: str = "train.py") -> requirements.Requirements:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.encode())
    return requirements.read(root, Path(script))


def names(result: requirements.Requirements) -> list[str]:
    return [str(item) for item in result.dependencies if item.applies()]


def test_precedence(tmp_path: Path) -> None:
    steps = [
        ({"job/train.py": "", "pyproject.toml": "[tool.ruff]"}, "", []),
        ({"pyproject.toml": PROJECT}, "pyproject.toml", ["base>=1"]),
        ({"requirements.txt": "outer"}, "requirements.txt", ["outer"]),
        ({"job/requirements.txt": "inner"}, "job/requirements.txt", ["inner"]),
        ({"job/train.py": "\ufeff" + INLINE.replace("\n", "\r\n")}, "job/train.py", ["inline"]),
    ]
    for files, source, expected in steps:
        result = read(tmp_path, files, "job/train.py")
        assert (result.source, names(result)) == (source, expected)
    assert requirements.read(tmp_path, None).source == "requirements.txt"


def test_a_script_in_a_linked_directory_keeps_its_metadata(tmp_path: Path) -> None:
    read(tmp_path, {"checkout/train.py": INLINE, "real/requirements.txt": "outer"})
    (tmp_path / "real/shared").symlink_to(tmp_path / "checkout")
    (tmp_path / "job").symlink_to(tmp_path / "real")
    assert names(requirements.read(tmp_path / "job", tmp_path / "job/shared/train.py")) == ["inline"]


def test_the_requirements_file_format(tmp_path: Path) -> None:
    main = """
        -r more/base.txt  # a comment
        -cpins.txt
        --extra-index-url=https://example.com/simple
        Some_Name[fast] >= 1.0 ; python_version >= "3"
        skipped; sys_platform == "none"
        hashed==1 \\
            --hash=sha256:aa \\
            --hash=sha256:bb
        my wheels/local-1.0-py3-none-any.whl[x] ; os_name != "none"
        named @ git+https://example.com/a.git@v1
        -e git+https://git@example.com/b.git#egg=egg
        -e .[train]
    """
    files = {"requirements.txt": main, "pins.txt": "pinned<2", "pyproject.toml": PROJECT, "src/x.py": ""}
    files["more/base.txt"] = '-r ../requirements.txt\n--no-index\n-f "../my wheels"\nnested'
    files["my wheels/local-1.0-py3-none-any.whl"] = ""
    result, root = read(tmp_path, files), tmp_path.resolve()
    assert names(result) == [
        *("nested", "some-name[fast]>=1.0", "hashed==1"),
        f"local[x] @ {root.as_uri()}/my%20wheels/local-1.0-py3-none-any.whl",
        "named @ git+https://example.com/a.git@v1",
        "egg @ git+https://git@example.com/b.git#egg=egg",
        *("base>=1", "trainer", "plots"),
    ]
    assert result.dependencies[3].hashes == ("sha256:aa", "sha256:bb")
    assert list(map(str, result.constraints)) == ["pinned<2"]
    assert result.options == ["--no-index", "--extra-index-url=https://example.com/simple"]
    assert (result.find_links, result.import_paths) == ([root / "my wheels"], [root / "src"])


def test_uv_sources_are_not_replaced_by_packages_from_the_index(tmp_path: Path) -> None:
    text = """
        [project]
        name = "app"
        dependencies = ["lib", "tool", "torch"]
        [tool.uv.sources]
        lib = { path = "lib", editable = true }
        tool = { git = "https://example.com/tool", tag = "v1" }
        torch = [{ index = "cuda", marker = "sys_platform == 'linux'" }]
    """
    result = read(tmp_path, {"pyproject.toml": text, "lib/pyproject.toml": PROJECT})
    assert names(result) == ["base>=1", "tool @ git+https://example.com/tool@v1", "torch"]
    assert (result.import_paths, result.options) == ([tmp_path.resolve(), tmp_path.resolve() / "lib"], [])


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (
            "requirements.txt",
            "a\nnumpy=1.2",
            "requirements.txt, line 2: 'numpy=1.2' is not a valid requirement",
        ),
        ("requirements.txt", "pip install numpy", "not a valid requirement"),
        ("requirements.txt", "-r missing.txt", "missing.txt does not exist"),
        ("requirements.txt", "-r", "needs a value"),
        ("requirements.txt", "-r .", "Cannot read"),
        ("requirements.txt", "-e ../library", "workers do not have ../library"),
        ("requirements.txt", "a @ file:///build/a", "workers do not have"),
        ("requirements.txt", "-e .", "not an installable project"),
        ("requirements.txt", "--target x", "--target is not supported"),
        ("train.py", "# /// script\n# dependencies = []\nimport os\n", "train.py: there must be one block"),
        ("train.py", "# /// script\n# dependencies = [a]\n# ///\n", "Invalid inline metadata in train.py"),
        ("pyproject.toml", "[project]\ndependencies = 'a'", "dependencies must be a list"),
        ("pyproject.toml", "[project]\nrequires-python = '3.11'", "pyproject.toml: .*3.11"),
        ("pyproject.toml", "project = 1", "project must be a table"),
        ("pyproject.toml", "[project", "not a valid TOML"),
    ],
)
def test_mistakes_are_reported_with_their_place(tmp_path: Path, name: str, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, {name: text})
