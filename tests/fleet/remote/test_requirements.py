"""Reading a project's dependencies."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.workers.environments import write_files

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import LocalEnvironment
from frogzmq.fleet.remote.dependencies import reader, syntax
from frogzmq.fleet.remote.dependencies.requirements import Requirements

INLINE = '# /// script\n# requires-python = ">=3.9"\n#\n# dependencies = [\n#   "inline",\n# ]\n# ///\n'
PROJECT = """
[project]
name = "My_Project"
dependencies = ["base>=1"]
[project.optional-dependencies]
train = ["trainer", "my-project[all]"]
all = ["my-project[train]", "plots"]
"""


def read(root: Path, files: dict[str, str], script: str = "train.py") -> Requirements:
    write_files(root, files)
    return reader.read(root, Path(script))


def names(result: Requirements) -> list[str]:
    return [str(item) for item in result.dependencies if item.applies()]


def import_paths(result: Requirements) -> list[str]:
    return [path for project in result.editables for path in project.paths]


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
    assert reader.read(tmp_path, None).source == "requirements.txt"


def test_a_script_in_a_linked_directory_keeps_its_metadata(tmp_path: Path) -> None:
    read(tmp_path, {"checkout/train.py": INLINE, "real/requirements.txt": "outer"})
    (tmp_path / "real/shared").symlink_to(tmp_path / "checkout")
    (tmp_path / "job").symlink_to(tmp_path / "real")
    assert names(reader.read(tmp_path / "job", tmp_path / "job/shared/train.py")) == ["inline"]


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
    links = f"--find-links={(root / 'my wheels').as_uri()}"
    assert result.options == ["--no-index", links, "--extra-index-url=https://example.com/simple"]
    assert (result.local_indexes, import_paths(result)) == ([root / "my wheels"], ["src"])


@pytest.mark.parametrize(
    "line",
    [
        "--no-index --find-links wheels",
        "--no-index\t-fwheels   --pre",
        "-i https://a.org/simple --extra-index-url https://b.org/simple --extra-index-url=https://c.org/a--b",
        "--pre --no-binary x --only-binary=y --prefer-binary",
        "--trusted-host a.org -i https://a.org --require-hashes",
        "-f 'my --pre wheels' --no-index",
        '--no-index --find-links="my -f wheels"',
        "--no-index \\\n  -f wheels  # --pre",
        "--pre -r a.txt -c b.txt",
        "-c b.txt --no-index",
        "-r a.txt -r b.txt",
        "--pre -e ./lib -r a.txt",
        "torch==2.1 --index-url https://a.org/simple",
        "lib==1 ; os_name != 'a b' --hash=sha256:aa --pre --hash=sha256:bb",
    ],
)
def test_the_options_on_a_line_are_those_that_pip_finds(line: str) -> None:
    req_file = pytest.importorskip("pip._internal.req.req_file")
    [(_, joined)] = req_file.preprocess(line)
    requirement, pip = req_file.get_line_parser(None)(joined)
    hashes = "".join(f" --hash=sha256:{digest}" for digest in (pip.hashes or {}).get("sha256", []))
    exclusive = [("", requirement + hashes)] if requirement else []
    for name in ("editable", "requirement", "constraint"):
        exclusive += [(f"--{name}", value) for value in getattr(pip, f"{name}s")]
    values = {
        "--index-url": [pip.index_url] if pip.index_url else [],
        "--extra-index-url": pip.extra_index_urls,
        "--find-links": pip.find_links,
        "--trusted-host": pip.trusted_hosts,
        "--no-binary": pip.format_control.no_binary,
        "--only-binary": pip.format_control.only_binary,
    }
    options = [(name, value) for name in values for value in values[name]]
    flags = ("no-index", "pre", "prefer-binary", "require-hashes")
    options += [(f"--{flag}", "") for flag in flags if getattr(pip, flag.replace("-", "_"))]
    [(_, joined)] = syntax.logical_lines(line)
    assert sorted(syntax.parse_line(joined)) == sorted(exclusive[:1] or options)


def test_every_option_on_a_line_is_read(tmp_path: Path) -> None:
    result = read(
        tmp_path, {"requirements.txt": "--no-index -f Bob's - wheels --pre", "Bob's - wheels/a": ""}
    )
    links = (tmp_path.resolve() / "Bob's - wheels").as_uri()
    assert result.options == ["--no-index", f"--find-links={links}", "--pre"]
    with pytest.raises(ConfigError, match="line 1: The option --user is not supported"):
        read(tmp_path, {"requirements.txt": "--pre --user"})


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
    assert (names(result), import_paths(result)) == (["base>=1", "tool", "torch"], [".", "lib"])
    assert result.dependencies[1].source == {"git": "https://example.com/tool", "tag": "v1"}


@pytest.mark.parametrize(
    "line",
    [
        "-e git+https://example.com/lab.git@0123abc#egg=My_Project",
        "-e git+ssh://git@example.com/all.git@0123abc#egg=my_project&subdirectory=lab",
        "-e git+git@example.com:lab.git@0123abc#egg=my_project",
        "# Editable install with no version control (My_Project==1.0)\n-e /home/other/lab",
        "# Editable Git install with no remote (my-project==1.0)\r\n-e c:\\users\\other\\lab",
        "-e /home/me/my lab",
        "-e file:///home/me/my%20lab",
        "my-project==0.9",
        "my-project @ file:///home/other/lab",
        "my-project @ git+https://example.com/lab.git@0123abc",
    ],
)
def test_a_line_that_names_the_project_means_the_shipped_files(tmp_path: Path, line: str) -> None:
    write_files(tmp_path, {"requirements.txt": line, "pyproject.toml": PROJECT})
    result = reader.read(tmp_path, None, LocalEnvironment(root="file:///home/me/my%20lab"))
    assert (names(result), import_paths(result)) == (["base>=1"], ["."])


@pytest.mark.parametrize(
    "files",
    [
        {"setup.py": "Extension(name='ext')\nsetup(\n  packages=find(skip=('a',)),\n  name='lab')"},
        {"setup.py": "setup()", "setup.cfg": "[metadata]\nversion = 1\nname = lab"},
        {"pyproject.toml": "[tool.poetry]\nname = 'Lab'"},
    ],
)
def test_the_project_is_recognized_without_a_project_table(tmp_path: Path, files: dict[str, str]) -> None:
    result = read(tmp_path, files | {"requirements.txt": "lab==1.0\next"})
    assert [item.location for item in result.dependencies] == [tmp_path.resolve(), ""]


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ("[tool.setuptools]\npackage-dir = { '' = 'lib' }", "lib"),
        ("[tool.setuptools]\npackages = ['src']", "."),
        ("[tool.hatch.build.targets.wheel]\npackages = ['lib/lab']", "lib"),
        ("[tool.poetry]\npackages = [{ include = 'lab', from = 'lib' }]", "lib"),
        ("[tool.pdm.build]\npackage-dir = 'lib'", "lib"),
        ("[tool.uv.build-backend]\nmodule-root = ''", "."),
    ],
)
def test_the_backends_settings_locate_the_package(tmp_path: Path, settings: str, path: str) -> None:
    assert import_paths(read(tmp_path, {"pyproject.toml": PROJECT + settings, "src/x.py": ""})) == [path]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("frogzmq[torch] @ file:///home/me/frogzmq", ["frogzmq[torch]"]),
        ("-e git+https://example.com/frogzmq@0123abc#egg=frogzmq", ["frogzmq"]),
        ("# Editable install with no version control (frogzmq==0.1)\n-e /home/me/clone", ["frogzmq"]),
        ("torch @ file:///home/me/torch-2.9.0-cp311-cp311-linux_x86_64.whl#sha256=00", ["torch"]),
        ("numpy @ file:///croot/numpy_and_numpy_base_1708638617955/work/dist/numpy-1.26.4-a.whl", ["numpy"]),
        ("idna @ file:///home/conda/feedstock_root/build_artifacts/idna_1726459485162/work", ["idna"]),
        ("PyYAML @ file:///C:/b/abs_782o3mbw7z/croot/pyyaml_1698096085010/work", ["pyyaml"]),
        ("pkg_resources==0.0.0", []),
    ],
)
def test_frozen_origins_are_not_paths_to_ship(tmp_path: Path, line: str, expected: list[str]) -> None:
    assert names(read(tmp_path, {"requirements.txt": line})) == expected


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (
            "requirements.txt",
            "a\nnumpy=1.2",
            "requirements.txt, line 2: 'numpy=1.2' is not a valid requirement",
        ),
        ("requirements.txt", "pip install numpy", "not a valid requirement"),
        ("requirements.txt", "# platform: linux-64\nnumpy=1.26.4=py311h08b1b3b_0", "conda list --export"),
        ("requirements.txt", "@EXPLICIT\nhttps://example.com/a.conda", "conda list --export"),
        ("pyproject.toml", "[project]\n[[tool.uv.index]]\nname = 'a'", "pyproject.toml: .* has no url"),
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
