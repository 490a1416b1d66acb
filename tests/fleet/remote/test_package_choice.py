"""A job gets the packages that pip or uv chooses from the same files. The indexes are directories."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from support.workers.environments import Worker, added, publish, write_files
from uv import find_uv_bin

from frogzmq.errors import ConfigError

pytestmark = pytest.mark.integration

PROJECT = '[project]\nname = "lab"\nversion = "1"\ndependencies = ["tools", "shared"]\n'
INDEX = '[[tool.uv.index]]\nname = "private"\nurl = "PRIVATE"\n'
EXPLICIT = INDEX + "explicit = true\n[tool.uv.sources]\ntools = { index = 'private' }\n"
LIMITS = "[tool.uv]\nconstraint-dependencies = ['tools<9']\noverride-dependencies = ['leaf>=2']\n"
MEMBER = '[project]\nname = "member"\nversion = "1"\ndependencies = ["tools"]\n'


def script(settings: str) -> dict[str, str]:
    lines = ["/// script", 'dependencies = ["tools", "shared"]', *settings.splitlines(), "///"]
    return {"train.py": "".join(f"# {line}\n" for line in lines)}


UV_PROJECTS = {
    "index": {"pyproject.toml": PROJECT + INDEX},
    "default index": {"pyproject.toml": PROJECT + INDEX + "default = true"},
    "relative index": {"pyproject.toml": PROJECT + INDEX.replace("PRIVATE", "./private")},
    "explicit index": {"pyproject.toml": PROJECT + EXPLICIT},
    "source for another platform": {
        "pyproject.toml": PROJECT + EXPLICIT.replace(" }", ", marker = \"sys_platform == 'aix'\" }")
    },
    "overridden source": {
        "pyproject.toml": PROJECT + "[tool.uv]\noverride-dependencies = ['tools>0']\n" + EXPLICIT
    },
    "strategy": {"pyproject.toml": PROJECT + "[tool.uv]\nindex-strategy = 'unsafe-best-match'\n" + INDEX},
    "constraints and overrides": {"pyproject.toml": PROJECT + LIMITS},
    "exclusion": {"pyproject.toml": PROJECT + "[tool.uv]\nexclude-dependencies = ['leaf']"},
    "uv.toml": {"pyproject.toml": PROJECT, "uv.toml": INDEX.replace("tool.uv.", "")},
    "workspace": {
        "pyproject.toml": PROJECT.replace("tools", "member")
        + EXPLICIT
        + "member = { workspace = true }\n[tool.uv.workspace]\nmembers = ['libs/*']",
        "libs/one/pyproject.toml": MEMBER,
    },
    "script with an index": script(INDEX),
    "script with a source": script(EXPLICIT),
    "script with limits": script(LIMITS),
}
PIP_PROJECTS = {
    "extra index": ("--extra-index-url PRIVATE\ntools\nshared", {}),
    "index": ("-i PRIVATE\ntools\nshared", {}),
    "links": ("-f private/tools\n-f private/shared\ntools\nshared", {}),
    "version in one index": ("--extra-index-url PRIVATE\ntools==8\nshared<2", {}),
    "the worker's extra index": ("tools\nshared", {"PIP_EXTRA_INDEX_URL": "PRIVATE"}),
    "two extra indexes": ("--extra-index-url MAIN\ntools\nshared", {"PIP_EXTRA_INDEX_URL": "PRIVATE"}),
}


@pytest.fixture
def worker(tmp_path: Path) -> Worker:
    worker = Worker(tmp_path)
    main, private = tmp_path / "main", worker.root / "private"
    for index, name, version in (
        *((main, "tools", "8"), (main, "tools", "9"), (private, "tools", "1")),
        *((main, "leaf", "1"), (main, "leaf", "2"), (private, "shared", "3")),
    ):
        publish(index, name, version)
    publish(main, "shared", "1", "leaf<2")
    worker.env["PIP_INDEX_URL"] = main.as_uri()
    return worker


def with_urls(worker: Worker, texts: dict[str, str]) -> dict[str, str]:
    private, main = (worker.root / "private").as_uri(), (worker.directory / "main").as_uri()
    return {key: text.replace("PRIVATE", private).replace("MAIN", main) for key, text in texts.items()}


def allow_user_settings(worker: Worker, text: str) -> dict[str, str]:
    write_files(worker.directory, {"config/uv/uv.toml": text})
    env = {name: value for name, value in worker.env.items() if name != "UV_NO_CONFIG"}
    return env | dict.fromkeys(
        ("XDG_CONFIG_HOME", "XDG_CONFIG_DIRS", "APPDATA"), str(worker.directory / "config")
    )


@pytest.mark.table("projects", in_ci=["index", "workspace"])
@pytest.mark.parametrize("name", UV_PROJECTS)
def test_the_job_gets_what_uv_chooses(worker: Worker, name: str) -> None:
    files = with_urls(worker, UV_PROJECTS[name])
    write_files(worker.root, files)
    script_path = Path("train.py") if "train.py" in files else None
    with_variables = added(worker.prepare(script=script_path))
    mirror = worker.env.pop("PIP_INDEX_URL")
    worker.env = allow_user_settings(worker, f"[[index]]\nurl = '{mirror}'\ndefault = true")
    worker.cache = worker.directory / "second cache"
    with_settings = added(worker.prepare(script=script_path))
    command = [
        find_uv_bin(),
        "export",
        "--python",
        sys.executable,
        *["--script=train.py"] * bool(script_path),
    ]
    exported = subprocess.check_output(command, cwd=worker.root, env=worker.env, text=True)
    expected = sorted(map("-".join, re.findall(r"(?m)^(\w+)==(\w+)\b(?! ; sys_platform == 'aix')", exported)))
    assert with_settings == with_variables
    assert [each for each in with_settings if each not in ("lab-1", "member-1")] == expected


@pytest.mark.table("projects", in_ci=["extra index"])
@pytest.mark.parametrize("name", PIP_PROJECTS)
def test_the_job_gets_what_pip_chooses(worker: Worker, name: str) -> None:
    text, variables = PIP_PROJECTS[name]
    write_files(worker.root, with_urls(worker, {"requirements.txt": text}))
    worker.env |= with_urls(worker, variables) | {"PIP_CONFIG_FILE": os.devnull}
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-cache-dir"]
    command += ["--quiet", "--dry-run", "--ignore-installed", "--report=-", "--requirement=requirements.txt"]
    report = json.loads(subprocess.check_output(command, cwd=worker.root, env=worker.env))
    assert added(worker.prepare()) == sorted(
        "{name}-{version}".format(**each["metadata"]) for each in report["install"]
    )


def test_exported_requirements_keep_the_projects_index(worker: Worker) -> None:
    write_files(worker.root, with_urls(worker, {"pyproject.toml": PROJECT + EXPLICIT}))
    env = allow_user_settings(worker, f"[[index]]\nurl = '{worker.env['PIP_INDEX_URL']}'\ndefault = true")
    command = [find_uv_bin(), "export", "-q", "--python", sys.executable, "-o", "requirements.txt"]
    subprocess.run(command, cwd=worker.root, env=env, check=True)
    assert worker.values(worker.prepare(), "tools shared") == "private-1 main-1"


def test_a_private_name_is_not_looked_up_in_the_default_index(worker: Worker) -> None:
    write_files(
        worker.root, with_urls(worker, {"pyproject.toml": PROJECT.replace("tools", "tools>1") + INDEX})
    )
    with pytest.raises(ConfigError, match="No solution"):
        worker.prepare()


def test_settings_cannot_replace_the_workers_torch(worker: Worker) -> None:
    publish(worker.root / "private", "torch", "99")
    publish(worker.root / "private", "tools", "2", "torch")
    settings = "[tool.uv]\nreinstall = true\noverride-dependencies = ['torch==99']\n"
    text = PROJECT.replace("shared", "torch") + settings + EXPLICIT + "torch = { index = 'private' }"
    write_files(worker.root, with_urls(worker, {"pyproject.toml": text}))
    assert worker.values(worker.prepare(), "tools torch") == "private-2 2.9.0+cu128"


def test_a_worker_that_has_everything_needs_no_index(worker: Worker) -> None:
    worker.has("tools", "8")
    worker.has("shared", "1", "leaf<2")
    worker.has("leaf", "2")
    missing = (worker.directory / "missing").as_uri()
    worker.env["PIP_INDEX_URL"] = missing
    write_files(worker.root, {"pyproject.toml": PROJECT + LIMITS + EXPLICIT.replace("PRIVATE", missing)})
    assert added(worker.prepare()) == ["lab-1"]


@pytest.mark.parametrize("settings", ["", "[tool.uv]\noverride-dependencies = ['tools']\n"])
def test_a_source_with_a_url_replaces_the_workers_package(worker: Worker, settings: str) -> None:
    worker.has("tools", "8")
    del worker.env["UV_OFFLINE"]
    worker.env["NO_PROXY"] = "127.0.0.1"
    handler = partial(SimpleHTTPRequestHandler, directory=worker.root / "private")
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        url = f"http://127.0.0.1:{server.server_port}/tools/tools-1-py3-none-any.whl"
        write_files(
            worker.root, {"pyproject.toml": PROJECT + f"{settings}[tool.uv.sources]\ntools.url = '{url}'"}
        )
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            assert worker.values(worker.prepare(), "tools") == "private-1"
        finally:
            server.shutdown()
            thread.join()
