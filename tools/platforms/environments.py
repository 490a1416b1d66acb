"""Sets up the Python installations that ``make platforms`` tests.

Each one has a directory in the cache, and is set up again when its recipe changes. Nothing is installed on
the system. Packages come from PyPI, conda-forge and Debian, through pip, micromamba and apt.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import sysconfig
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

import requirements
from processes import Word, isolated, run

SETUP_TIMEOUT_S = 1800.0  # for each command
CROSS_PYTHON = "3.11"  # for arm64 and Windows; the version that constraints.txt is made for
PROGRAM_PYTHON = "3.12"  # the oldest that axolotl supports
ARM64_TORCH = "torch==2.9.1"  # later wheels for arm64 need CUDA's libraries
# pip evaluates markers for the host, so it would add CUDA's libraries if it resolved these itself.
TORCH_DEPENDENCIES = ("filelock", "typing-extensions", "sympy", "networkx", "jinja2", "fsspec")
TEST_TOOLS = ("pytest", "pytest-timeout", "hypothesis", "playwright", "pyte", "safetensors", "scikit-learn")
Recipe = list[list[Word]]


class Environment:
    """A Python installation with torch and frogzmq's dependencies."""

    name: str
    programs: tuple[str, ...] = ()
    """The programs that it needs on the PATH."""
    expected: ClassVar[dict[str, str]]
    """What its processes must report about themselves. Each value is a prefix."""
    tests_remote_launch = False
    """Whether the scenario also uses it as a worker and as a launcher."""

    def __init__(self, cache: Path) -> None:
        self.directory = cache / self.name

    def recipe(self) -> Recipe:
        """Return the commands that set it up. They run in its empty directory."""
        raise NotImplementedError

    def site_packages(self) -> Path:
        raise NotImplementedError

    def python(self) -> list[Word]:
        """Return the command that starts the interpreter."""
        return [self.directory / "python/bin/python"]

    def variables(self) -> dict[str, str]:
        """Return the environment variables that the interpreter needs."""
        return {}

    def services(self) -> Recipe:
        """Return the commands to run in a sandbox before the first interpreter."""
        return []

    def path(self, path: Path) -> str:
        """Return the name under which the interpreter can open a file."""
        return os.fspath(path)

    def set_up(self) -> None:
        """Follow the recipe, unless that has been done already."""
        recipe = self.recipe()
        stamp = self.directory / "recipe.json"
        # Checkouts can share a cache, so it does not matter which of them has set it up.
        text = json.dumps(recipe, default=os.fspath, indent=1).replace(sys.executable, "python")
        if stamp.exists() and stamp.read_text() == text:
            return
        print(f"Setting up {self.directory}. This takes a few minutes.", flush=True)
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        for command in recipe:
            run(command, SETUP_TIMEOUT_S, cwd=self.directory, variables=self.variables())
        stamp.write_text(text)

    def install(self, wheel: Path) -> None:
        """Replace the installed frogzmq."""
        for old in self.site_packages().glob("frogzmq*"):
            shutil.rmtree(old)
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(self.site_packages())


class Host(Environment):
    """The Python that runs this program. It needs no setup, and imports frogzmq from the checkout."""

    name = "host"
    expected: ClassVar = {"system": "Linux", "architecture": os.uname().machine}

    def python(self) -> list[Word]:
        return [sys.executable]


def _conda(*arguments: str) -> list[Word]:
    channel = ["--override-channels", "--channel", "conda-forge"]
    return ["micromamba", "create", "--quiet", "--yes", "--prefix", "./python", *channel, *arguments]


class Oldest(Environment):
    """The lowest versions of Python, torch and all dependencies that ``pyproject.toml`` allows."""

    name = "oldest"
    programs = ("micromamba",)
    expected: ClassVar = {
        "python": f"{requirements.OLDEST_PYTHON}.",
        "torch": f"{requirements.OLDEST_TORCH}.",
    }

    def recipe(self) -> Recipe:
        python = requirements.OLDEST_PYTHON
        lowest = requirements.lowest([*requirements.runtime(python), *requirements.BUILD])
        return [
            _conda(f"python={python}", f"pytorch-cpu={requirements.OLDEST_TORCH}.0", "pip"),
            [*self.python(), "-m", "pip", "install", "--only-binary=:all:", *lowest, *TEST_TOOLS],
        ]

    def site_packages(self) -> Path:
        return self.directory / f"python/lib/python{requirements.OLDEST_PYTHON}/site-packages"


class Newest(Environment):
    """The newest supported Python, with the newest torch that conda-forge has for it."""

    name = "newest"
    programs = ("micromamba",)
    expected: ClassVar = {"python": f"{requirements.NEWEST_PYTHON}."}

    def recipe(self) -> Recipe:
        python = requirements.NEWEST_PYTHON
        return [
            _conda(f"python={python}", "pytorch-cpu", "pip"),
            [*self.python(), "-m", "pip", "install", *map(str, requirements.runtime(python))],
        ]

    def site_packages(self) -> Path:
        return self.directory / f"python/lib/python{requirements.NEWEST_PYTHON}/site-packages"


class Slurm(Host):
    """The host's Python, with the system's Slurm."""

    programs = ("slurmctld", "slurmd", "sbatch", "munged", "nsenter")


class _Overlay(Environment):
    """A virtual environment that puts ``packages`` in front of the host's."""

    packages: tuple[str, ...]

    def recipe(self) -> Recipe:
        link = [sysconfig.get_path("purelib"), self.site_packages() / "host.pth"]
        return [
            [sys.executable, "-m", "venv", "--without-pip", "python"],
            ["sh", "-ec", 'echo "$1" > "$2"', "sh", *link],
            [*self.python(), "-m", "pip", "install", "--only-binary=:all:", *self.packages],
        ]

    def site_packages(self) -> Path:
        return self.directory / f"python/lib/python{sysconfig.get_python_version()}/site-packages"


class OldestTransformers(_Overlay):
    """The lowest Transformers and Accelerate that ``pyproject.toml`` allows for the Trainer."""

    name = "transformers"
    # Transformers would import the host's newer `kernels`. The other dependencies must also suit TRL.
    packages = (f"transformers[kernels]=={requirements.OLDEST_TRANSFORMERS}", "trl", "peft")

    def recipe(self) -> Recipe:
        # TRL declares a newer Accelerate, so resolving both together would replace the tested TRL.
        accelerate = f"accelerate=={requirements.OLDEST_ACCELERATE}"
        return [*super().recipe(), [*self.python(), "-m", "pip", "install", "--no-deps", accelerate]]


class Ray(_Overlay):
    """The release of Ray whose contacts with other hosts ``on_ray`` knows how to turn off."""

    name = "ray"
    programs = ("nsenter",)
    packages = ("ray==2.61.0",)


class _Program(Environment):
    """A fine-tuning program with all its requirements. Torch comes from conda-forge, without CUDA."""

    programs = ("micromamba",)
    requirement: str
    torch = "2.13.0"
    torch_libraries: tuple[str, ...] = ("torchvision",)

    def recipe(self) -> Recipe:
        # pip would take much longer to resolve these requirements.
        uv: list[Word] = [sys.executable, "-m", "uv", "pip", "install", "--python", *self.python()]
        return [
            _conda(f"python={PROGRAM_PYTHON}", f"pytorch-cpu={self.torch}", *self.torch_libraries, "pip"),
            [*uv, self.requirement, f"torch=={self.torch}"],
            ["sh", "-ec", '"$1" -m pip list --format=freeze > versions.txt', "sh", *self.python()],
        ]

    def site_packages(self) -> Path:
        return self.directory / f"python/lib/python{PROGRAM_PYTHON}/site-packages"

    def install(self, wheel: Path) -> None:
        """Install frogzmq and its dependencies. This fails if one of the program's packages must change."""
        for old in self.site_packages().glob("frogzmq*"):
            shutil.rmtree(old)
        pip = [*self.python(), "-m", "pip", "install", "--constraint", self.directory / "versions.txt"]
        run([*pip, wheel], SETUP_TIMEOUT_S)


class LlamaFactory(_Program):
    """LLaMA-Factory, with the newest torch for which conda-forge has torchaudio."""

    name = "llamafactory"
    requirement = "llamafactory==0.9.5"
    torch = "2.10.0"
    torch_libraries = ("torchvision", "torchaudio")


class Swift(_Program):
    name = "swift"
    requirement = "ms-swift==4.6.0"


class Axolotl(_Program):
    name = "axolotl"
    requirement = "axolotl==0.21.0"


def _cross_install(target: Path, platforms: Sequence[str], torch: str, pins: Sequence[str]) -> Recipe:
    """Return the commands with which the host's pip installs wheels for another platform."""
    pip: list[Word] = [sys.executable, "-m", "pip", "install", "--only-binary=:all:", "--no-compile"]
    pip += ["--target", target, "--python-version", CROSS_PYTHON]
    pip += [f"--platform={platform}" for platform in platforms]
    # Only the first command installs programs, and a worker needs uv.
    return [[*pip, *sorted({*pins, *requirements.pinned(TORCH_DEPENDENCIES)})], [*pip, "--no-deps", torch]]


# With -0, this script is also `sys.executable`, so the peers and ranks that it starts are emulated too.
_QEMU_PYTHON = f"""#!/bin/sh
here=$(dirname "$0")
PYTHONHOME=$here/root/usr exec "$here/qemu/usr/bin/qemu-aarch64-static" -L "$here/root" -0 "$0" \\
  "$here/root/usr/bin/python{CROSS_PYTHON}" "$@"
"""


class Arm64(Environment):
    """Debian 12's Python for arm64, under qemu's user-mode emulation."""

    name = "arm64"
    programs = ("apt-get", "dpkg")
    expected: ClassVar = {"system": "Linux", "architecture": "aarch64"}

    def recipe(self) -> Recipe:
        # apt gets a separate state. The packages are unpacked, so qemu does not register with binfmt.
        state = self.directory / "apt"
        options = ["APT::Architecture=arm64", "APT::Architectures=arm64", f"Dir::Cache={state}/cache"]
        options += [f"Dir::State::Lists={state}/lists", f"Dir::State::status={state}/status"]
        apt = ["apt-get", *(f"--option={option}" for option in options)]
        host_apt = [word.replace("=arm64", "=amd64") for word in apt]
        packages = [f"python{CROSS_PYTHON}", "libstdc++6", "libgomp1"]
        names = [package.name for package in requirements.runtime(CROSS_PYTHON)]
        platforms = ["manylinux_2_28_aarch64", "manylinux_2_26_aarch64", "manylinux2014_aarch64"]
        return [
            ["mkdir", "-p", "apt/lists/partial", "apt/cache/archives/partial"],
            ["touch", "apt/status"],
            [*apt, "update"],
            [*apt, "install", "--yes", "--download-only", "--no-install-recommends", *packages],
            ["sh", "-ec", 'for package in apt/cache/archives/*.deb; do dpkg -x "$package" root; done'],
            [*host_apt, "update"],
            [*host_apt, "download", "qemu-user-static"],
            ["sh", "-ec", "dpkg -x qemu-user-static_*.deb qemu; rm -r apt qemu-user-static_*.deb"],
            ["sh", "-ec", 'printf %s "$1" > python; chmod +x python', "sh", _QEMU_PYTHON],
            *_cross_install(self.site_packages(), platforms, ARM64_TORCH, requirements.pinned(names)),
            # Compiling under qemu would take minutes. The host's bytecode works if its version is equal.
            ["sh", "-c", '"$0" -m compileall -qq root/usr; true', sys.executable],
        ]

    def site_packages(self) -> Path:
        return self.directory / f"root/usr/local/lib/python{CROSS_PYTHON}/dist-packages"

    def python(self) -> list[Word]:
        return [self.directory / "python"]


# blake3, cryptography and pydantic need ProcessPrng, which Wine 8 lacks. This library forwards the call.
_PRNG_LIBRARY = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
# With Wine's own versions of these libraries, NumPy aborts.
_MICROSOFT_LIBRARIES = (
    "ucrtbase,msvcp140,msvcp140_1,msvcp140_2,msvcp140_atomic_wait,vcruntime140,vcruntime140_1"
)


class Windows(Environment):
    """CPython for Windows, with the Windows wheels of torch and all dependencies, under Wine."""

    name = "windows"
    programs = ("micromamba", "wine", "wineserver", "ld")
    expected: ClassVar = {"system": "Windows", "architecture": "AMD64"}
    tests_remote_launch = True

    def recipe(self) -> Recipe:
        on_linux = requirements.runtime(CROSS_PYTHON)
        needed = requirements.runtime(CROSS_PYTHON, "Windows")
        pins = requirements.pinned([*(package.name for package in needed if package in on_linux), "colorama"])
        # No other job can test the lower bounds of these.
        pins += requirements.lowest(package for package in needed if package not in on_linux)
        [torch] = requirements.pinned(["torch"])
        return [
            _conda("--platform", "win-64", f"python={CROSS_PYTHON}"),
            ["rm", "-rf", "python/lib"],  # Wine would confuse it with python/Lib
            *_cross_install(self.site_packages(), ["win_amd64"], torch, pins),
            ["sh", "-ec", 'printf %s "$1" > prng.def', "sh", _PRNG_LIBRARY],
            ["ld", "-m", "i386pep", "--shared", "-e", "0", "prng.def", "-o", "python/bcryptprimitives.dll"],
            ["mkdir", "prefix"],
            [*isolated(["sh", "-ec", "wine wineboot; wine winecfg -v win10; wineserver --wait"])],
        ]

    def site_packages(self) -> Path:
        return self.directory / "python/Lib/site-packages"

    def python(self) -> list[Word]:
        return ["wine", self.directory / "python/python.exe"]

    def variables(self) -> dict[str, str]:
        python = self.directory / "python"
        return {
            "WINEPREFIX": os.fspath(self.directory / "prefix"),
            "WINEDEBUG": "-all",
            "WINEPATH": f"{self.path(python)};{self.path(python / 'Library/bin')}",
            "WINEDLLOVERRIDES": f"mscoree,mshtml,winemenubuilder.exe=;{_MICROSOFT_LIBRARIES}=n,b",
            "KMP_AFFINITY": "disabled",  # otherwise `import torch` crashes in OpenMP
            "USE_LIBUV": "0",  # torch for Windows is built without libuv
        }

    def services(self) -> Recipe:
        # If a machine's first process started these, they would be killed with that machine.
        return [["wineserver", "--persistent"], ["wine", "wineboot"]]

    def path(self, path: Path) -> str:
        return "Z:" + os.fspath(path).replace("/", "\\")
