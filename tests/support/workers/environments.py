"""A worker's environment with a fake torch, and wheels and indexes that need no network."""

from __future__ import annotations

import os
import subprocess
import threading
import zipfile
from importlib import metadata as installed_metadata
from pathlib import Path
from typing import Any

from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.dependencies.installed import Installed

# A build backend that needs no download. It returns the wheel that lies in its directory.
BACKEND = """
import glob, os, shutil, time
def build_wheel(directory, config_settings=None, metadata_directory=None):
    if "HANG" in os.environ:
        with open(os.environ["HANG"], "w") as file:
            print(os.getpid(), file=file)
        time.sleep(100)
    open("litter.txt", "w").close()
    return os.path.basename(shutil.copy(glob.glob("*.whl")[0], directory))
"""


def build_wheel(
    directory: Path, name: str, version: str, *requires: str, value: str = "", main: str = ""
) -> Path:
    """Write a wheel with one module. ``main`` is a line of code that its command ``NAME-cli`` runs."""
    info = f"{name}-{version}.dist-info"
    metadata = [f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\nProvides-Extra: more"]
    content = {
        f"{name}.py": f"VALUE = {value or version!r}",
        f"{info}/METADATA": "\n".join([*metadata, *(f"Requires-Dist: {line}" for line in requires)]) + "\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    if main:
        content[f"{name}.py"] += f"\ndef main():\n    {main}\n"
        content[f"{info}/entry_points.txt"] = f"[console_scripts]\n{name}-cli = {name}:main\n"
    content[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in (*content, f"{info}/RECORD"))
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for member, text in content.items():
            wheel.writestr(member, text)
    return path


class Worker:
    """A worker whose own environment has a fake torch, and the working directory of its job."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.site = directory, directory / "site-packages"
        self.root, self.cache = directory / "my job", directory / "the cache"
        self.wheels = self.root / "wheels"
        self.wheels.mkdir(parents=True)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("UV_", "PIP_"))}
        self.env |= {"UV_CACHE_DIR": os.fspath(directory / "uv"), "UV_OFFLINE": "1", "UV_NO_CONFIG": "1"}
        self.env["PIP_CONFIG_FILE"] = os.devnull
        self.messages: list[str] = []
        self.cancel = threading.Event()
        self.has("torch", "2.9.0+cu128", "cudalib==12.8", "symbols>=1")
        self.has("cudalib", "12.8")
        self.has("symbols", "1.5")

    def has(self, name: str, version: str, *requires: str, main: str = "") -> None:
        path = build_wheel(self.directory / "base", name, version, *requires, main=main)
        with zipfile.ZipFile(path) as wheel:
            wheel.extractall(self.site)

    def require(self, *lines: str) -> None:
        (self.root / "requirements.txt").write_text("\n".join(["--no-index", "-f wheels", *lines]))

    def prepare(self, *lines: str, script: Path | None = None, **options: Any) -> Path:
        if lines:
            self.require(*lines)
        options.setdefault("base", Installed([self.site]))
        log = self.messages.append
        return environments.prepare(self.root, script, self.cache, self.env, log, self.cancel, **options)

    def run(self, python: Path, *arguments: str) -> str:
        env = self.env | environments.variables(python, self.root, self.env)
        return subprocess.check_output([python, *arguments], cwd=self.directory, env=env, text=True).strip()

    def values(self, python: Path, modules: str) -> str:
        return self.run(python, "-c", f"print(*(__import__(name).VALUE for name in {modules.split()}))")

    def entries(self) -> list[Path]:
        return [path for path in self.cache.iterdir() if path.is_dir()]

    def add_source_package(self) -> None:
        build_wheel(self.root / "ext", "ext", "1.0", "torch==1.0", "symbols")
        (self.root / "ext/backend.py").write_text(BACKEND)
        build_system = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]'
        (self.root / "ext/pyproject.toml").write_text(build_system)
        self.require("-e ./ext")


def added(python: Path) -> list[str]:
    return sorted(path.stem for path in next(python.parent.parent.rglob("site-packages")).glob("*.dist-info"))


def write_files(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(text.encode())


def publish(index: Path, name: str, version: str, *requires: str) -> None:
    """Add a package to an index in a directory. Its ``VALUE`` is the directory's name and the version."""
    build_wheel(index / name, name, version, *requires, value=f"{index.name}-{version}")
    links = (f'<a href="{wheel.name}">{wheel.name}</a>' for wheel in (index / name).glob("*.whl"))
    (index / name / "index.html").write_text("<!DOCTYPE html>" + "".join(links))


def repack(name: str, directory: Path) -> None:
    """Write a wheel of a pure Python package that is installed here, such as a build backend."""
    package = installed_metadata.distribution(name)
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{name.replace('-', '_')}-{package.version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for file in package.files or []:
            if file.suffix != ".pyc" and ".." not in file.parts and os.path.exists(file.locate()):
                wheel.write(file.locate(), str(file))
