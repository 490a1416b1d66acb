"""Staging, applying and undoing a small stand-in build with real pip, before any dependency exists."""

import os
import subprocess
import sys
import venv
import zipfile

import pytest
from support.installation.upgrades import contents
from support.installation.wheelhouse import ROOT

from frogzmq.fleet.install import bootstrap, bundle

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

WHEEL = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
PROGRAM = """
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[1])
sys.modules["tomllib"] = None  # Python 3.10 needs a dependency for it
from frogzmq.fleet.install import bootstrap, installation
installation._IMPORT_CHECK = "pass"
new = installation.Installation(Path("bundle.pyz").absolute(), print)
with new.exclusive():
    exec(sys.argv[2])
"""


def write_wheel(directory, name, version, requirement="pip"):
    path, info = directory / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nRequires-Dist: {requirement}\n"
    files = {f"{name}/v{version[0]}/__init__.py": "", f"{info}/METADATA": metadata, f"{info}/WHEEL": WHEEL}
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(path, "w") as archive:
        for file, text in files.items():
            archive.writestr(file, text)
    return path


@pytest.fixture
def run(tmp_path):
    """Install an old frogzmq with dep 1. Return a function that runs code for a build that needs dep 2."""
    venv.create(tmp_path / "env", symlinks=True)
    python, nothing = tmp_path / "env/bin/python", "none; os_name == 'none'"
    env = {
        "PATH": os.defpath,
        "PIP_CONFIG_FILE": os.devnull,
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(tmp_path),
    }
    write_wheel(tmp_path, "dep", "2", nothing)
    (tmp_path / "real.pyz").write_bytes(bundle.pack())
    with (
        zipfile.ZipFile(tmp_path / "real.pyz") as real,
        zipfile.ZipFile(tmp_path / "bundle.pyz", "w") as small,
    ):
        for name in real.namelist():
            if name == "metadata/METADATA":
                header = "\n".join(real.read(name).decode().splitlines()[:3])
                small.writestr(
                    name, f"{header}\nRequires-Dist: dep>=2\nRequires-Dist: torch>=2.8; extra == 'torch'\n"
                )
            elif name == "frogzmq/__init__.py" or not name.startswith("frogzmq/"):
                small.writestr(name, real.read(name))

    def install(*packages):
        wheels = [write_wheel(tmp_path, *package) for package in packages]
        pip = [sys.executable, "-m", "pip", "--python", python, "install", "--no-deps"]
        subprocess.run([*pip, *wheels], env=env, check=True)

    def run(code, *packages):
        if packages:
            install(*packages)
        command = [python, "-c", PROGRAM, ROOT, code]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    install(("frogzmq", "0.1", "dep"), ("dep", "1", nothing))
    return run


def test_a_dependency_is_upgraded_and_restored(run, tmp_path):
    (site,) = tmp_path.glob("env/lib/*/site-packages")
    before = contents(site), sorted(site.rglob("*"))

    assert run("new.stage({}); new.apply()").endswith("This also upgrades dep.\n")
    assert sorted(path.name for path in [*site.glob("dep-*"), *site.glob("dep/*")]) == [
        "dep-2.dist-info",
        "v2",
    ]
    assert run("print(new.is_current()); new.undo(); new.undo()") == "True\n"

    assert (contents(site), sorted(site.rglob("*"))) == before


def test_a_library_that_this_python_lacks_is_replaced_and_the_others_keep_their_versions(run, tmp_path):
    for name, version in [("torch", "2.7"), ("torch", "2.16"), ("trl", "1"), ("trl", "2"), ("peft", "1")]:
        write_wheel(tmp_path, name, version, "dep")

    libraries = {"torch": "torch==2.13", "trl": "trl==1", "peft": "peft==2"}
    output = run(f"installation._IMPORT_CHECK = '#'; new.stage({libraries}); new.apply()")

    assert "lacks some of those versions, so it gets peft==1, torch==2.16, trl==1." in output
    installed = {path.stem for path in tmp_path.glob("env/lib/*/site-packages/*.dist-info")}
    assert installed >= {"peft-1", "torch-2.16", "trl-1"}
    assert "No matching distribution found for other" in run("new.stage({'other': 'other==1'})")


@pytest.mark.table("ssh")
def test_a_crash_after_the_old_metadata_was_moved_is_repaired(run):
    crash = "import os; new.stage({}); os.link = lambda *_: os._exit(1); new.apply(); print('survived')"
    assert "survived" not in run(crash)
    assert run("new.stage({}); new.apply(); print(new.old_version, new.is_current())").endswith("0.1 True\n")


SECOND_MACHINE = """
new.stage({})
installation.platform.node = lambda: "second"
second = installation.Installation(new._bundle, print)
with second.exclusive():
    second.stage({})
    new.apply()
    second.apply()
    second.undo()
    print(new.is_current())
    new.undo()
    print(second.is_current())
"""


@pytest.mark.table("ssh")
def test_machines_that_share_an_environment_install_once(run):
    assert run(SECOND_MACHINE).endswith("True\nFalse\n")


@pytest.mark.table("ssh")
@pytest.mark.parametrize(
    ("package", "message"),
    [
        (("mine", "1", "dep<2"), "mine 1 has requirement dep<2, but you have dep 2"),
        (("torch", "2.1"), "It has torch 2.1, but frogzmq needs 2.8 or later"),
        (("frogzmq", "99"), "It has frogzmq 99"),
    ],
)
def test_what_would_break_is_refused(run, tmp_path, package, message):
    assert message in run("new.stage({}); new.apply()", package)
    assert [path.name for path in tmp_path.glob("env/lib/*/site-packages/dep-*")] == ["dep-1.dist-info"]


@pytest.mark.parametrize("program", ["frogzmq.fabric.daemon", "frogzmq.daemon", "frogzmq peer"])
def test_the_interpreter_of_a_running_peer_is_found(tmp_path, monkeypatch, program):
    python = tmp_path / "python3"
    python.touch()
    monkeypatch.setattr(bootstrap, "run", lambda *_: f"-bash\n{python} -P -m {program}\n")
    assert bootstrap._interpreter_of_daemons() == str(python)
