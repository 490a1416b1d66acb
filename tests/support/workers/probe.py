"""Lets a training script report what it imports and reads. Each project of ``projects`` has a copy of it.

It uses only the standard library. No report contains an absolute path or time, because those may differ.
"""

import atexit
import glob
import importlib
import importlib.metadata
import json
import os
import shutil
import subprocess
import time
from pathlib import Path

ROOT = Path.cwd()
_last_time_ns = 0

# A worker on the same machine must not find anything in the launcher's directory.
if _hidden := os.environ.pop("PROBE_HIDES", ""):
    os.rename(_hidden, f"{_hidden}.hidden")
    atexit.register(os.rename, f"{_hidden}.hidden", _hidden)


def report(*values):
    print("FACT", json.dumps(values, default=str), flush=True)


def place(path):
    """Return a path relative to the project, or else only its name."""
    path = Path(os.path.abspath(path))
    return path.relative_to(ROOT).as_posix() if path.is_relative_to(ROOT) else f"elsewhere: {path.name}"


def imports(*names):
    for name in names:
        module = importlib.import_module(name)
        origins = [module.__file__] if module.__file__ else sorted(set(module.__path__))
        report("import", name, [place(each) for each in origins], getattr(module, "VALUE", None))


def lacks(name):
    try:
        importlib.import_module(name)
    except ModuleNotFoundError:
        return report("lacks", name)
    return report("has", name)


def metadata(name):
    found = importlib.metadata.distribution(name)
    points = sorted((each.group, each.name, each.value) for each in found.entry_points)
    report("metadata", name, found.version, points, importlib.metadata.requires(name))


def command(name, *arguments):
    report("command", name, subprocess.check_output([shutil.which(name), *arguments], text=True))


def reads(top):
    """Report a file or directory in the ways in which data loaders look at it."""
    paths = sorted(Path(top).rglob("*")) if os.path.isdir(top) else [Path(top)]
    report("resolve", place(Path(top).resolve()), os.path.islink(top))
    report("glob", sorted(map(place, glob.glob(f"{top}/**", recursive=True))))
    report("walk", sorted((place(at), sorted(below), sorted(names)) for at, below, names in os.walk(top)))
    for path in paths:
        target = os.readlink(path) if path.is_symlink() else None
        content = (path.stat().st_size, path.read_text()) if path.is_file() else None
        mode = oct(path.stat().st_mode) if path.exists() else None
        report("read", place(path), target, place(path.resolve()), mode, content)
    report("by time", [place(path) for path in by_time(path for path in paths if path.is_file())])


def by_time(paths):
    return sorted(sorted(paths), key=lambda path: os.stat(path).st_mtime_ns)


def newest(pattern):
    found = by_time(glob.glob(pattern))[-1:]
    report("newest", pattern, found)
    return Path(found[0]) if found else None


def touch(path):
    """Make ``path`` the newest. The file system's own clock is too coarse to order consecutive writes."""
    global _last_time_ns
    _last_time_ns = max(time.time_ns(), _last_time_ns + 1000)
    os.utime(path, ns=(_last_time_ns, _last_time_ns))


def write(path, text="", mode=None):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(str(text))
    if mode is not None:
        os.chmod(path, mode)
    touch(path)


def link(path, target):
    Path(path).unlink(missing_ok=True)
    os.symlink(target, path)


def resume(path):
    """Return the number of the next step, given the checkpoint of the last one."""
    step = int(Path(path).read_text()) + 1 if path and os.path.exists(path) else 1
    report("step", step)
    return step
