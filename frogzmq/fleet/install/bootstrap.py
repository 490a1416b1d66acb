"""A bundle's program: chooses a Python environment, stages the build there, and starts the agent.

Over SSH, its argument is ``Options`` as JSON. Without one, the machine's owner has run the bundle by hand.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import os
import platform
import re
import shutil
import site
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path

from frogzmq.errors import ConfigError, FrogError
from frogzmq.fleet.install import login_shell
from frogzmq.fleet.install.bundle import WINDOWS_STEPS, Options, reply
from frogzmq.fleet.install.installation import Installation, describe, find_installed, locked, run

_MARKER = "created-by-frogzmq"  # in a new environment, once that is complete
_INTERPRETER = r"^(/.*?/python[\d.]*) "
_DAEMONS = (
    r".*frogzmq (worker|service run --worker)",
    r".*frogzmq((\.fabric)?\.daemon$| peer| service run)",  # 0.13.0 has no package `fabric`
)


def main() -> None:
    if len(sys.argv) > 1 and not sys.argv[1].startswith("{"):
        sys.exit("This file upgrades frogzmq on this machine once its jobs have ended. It takes no options.")
    options = Options(**json.loads(sys.argv[1])) if len(sys.argv) > 1 else Options(is_remote=False)
    try:
        sys.exit(_run(Path(sys.argv[0]).absolute(), options))
    except (FrogError, OSError) as error:
        if options.is_remote:
            reply(error=describe(error))
        sys.exit(f"frogzmq: {describe(error)}")
    except KeyboardInterrupt:
        sys.exit(130)


def _run(bundle: Path, options: Options) -> int:
    def notify(text: str) -> None:
        if options.is_remote:
            reply(progress=text)
        else:
            print(text, flush=True)

    if platform.system() == "Windows":
        raise ConfigError(WINDOWS_STEPS)
    installation = Installation(bundle, notify)
    if not options.is_final:
        if options.is_remote and not login_shell.apply_login():
            notify(login_shell.NOT_READ)
        python = _find_environment(installation, options) or _create_environment(installation, options)
        arguments = json.dumps(asdict(replace(options, is_final=True)))
        return subprocess.Popen([python, bundle, arguments]).wait()
    libraries = options.libraries
    with installation.exclusive():
        is_new = Path(sys.prefix, _MARKER).exists() and not installation.old_version
        if not is_new:  # its owner chooses the frameworks
            libraries = {name: libraries[name] for name in libraries.keys() & {"torch"}}
        installation.stage(libraries)
        sys.path[1:1] = installation.staged_sites
        from frogzmq.fleet.install.rollout import (
            continue_bundle,  # needs the dependencies that were just staged
        )

        return continue_bundle(installation, options, notify)


def _find_environment(installation: Installation, options: Options) -> str | None:
    """Return the interpreter of the existing environment in which frogzmq is or should be installed."""
    if not options.is_explicit and (running := _interpreter_of_daemons()):
        return running
    is_virtual = sys.prefix != sys.base_prefix or Path(sys.prefix, "conda-meta").is_dir()
    is_wanted = sys.executable == options.known_python or (options.is_explicit and is_virtual)
    if installation.is_writable and (installation.exists or is_wanted):
        return sys.executable
    command = shutil.which("frogzmq") or shutil.which("frogzmq", path=Path.home() / ".local" / "bin")
    if command and not options.is_explicit and not installation.exists:
        python = Path(command).resolve().with_name("python")
        with suppress(FrogError, OSError):  # in a shared home, it may be for another system
            run([python, "-c", "import zmq"], "")
            return os.fspath(python)
    return None


def _interpreter_of_daemons() -> str | None:
    with suppress(FrogError, OSError):
        commands = run(["ps", "-x", "-ww", "-o", "args="], "ps failed.")
        for pattern in _DAEMONS:
            for match in re.finditer(_INTERPRETER + pattern, commands, re.MULTILINE):
                if os.path.isfile(match[1]):
                    return match[1]
    return None


def _create_environment(installation: Installation, options: Options) -> str:
    """Create a virtual environment. If this interpreter has torch, the new one sees its packages."""
    if not options.is_remote:
        raise ConfigError("No installation was found. Activate frogzmq's environment, and try again.")
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    has_torch = find_installed("torch") is not None
    if not options.is_explicit and (problem := installation.torch_problem()):
        reply(progress=f"{problem} That torch is left as it is, and the worker gets its own.")
        has_torch = False
    identity = ascii([sys.prefix, version, platform.machine(), has_torch])
    suffix = hashlib.sha256(identity.encode()).hexdigest()[:4]
    data = Path(os.environ.get("XDG_DATA_HOME", ""))  # noqa: TID251  frogzmq.fabric.config needs dependencies
    root = (data if data.is_absolute() else Path.home() / ".local" / "share") / "frogzmq" / f"venv-{suffix}"
    with locked(root.parent / f".{root.name}.lock", lambda text: reply(progress=text)):
        if not (root / _MARKER).exists():
            command = [sys.executable, "-I", "-m", "venv", "--clear", os.fspath(root)]
            # Debian and Ubuntu have no ensurepip unless python3-venv is installed.
            if has_torch or importlib.util.find_spec("ensurepip") is None:
                command.append("--without-pip")
            run(command, f"Cannot create {root}. Check the free space there.")
            if has_torch:
                sites = [site.getusersitepackages(), *site.getsitepackages()]
                lines = [f"import site; site.addsitedir({path!a})\n" for path in sites if path in sys.path]
                (root / "lib" / version / "site-packages" / "frogzmq_base.pth").write_text("".join(lines))
            (root / _MARKER).touch()
    return os.fspath(root / "bin" / "python")
