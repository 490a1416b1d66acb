"""A launch warns about additional package indexes that only this machine's settings name."""

import os
import sys
from pathlib import Path

import pytest
from support.workers.environments import write_files

from frogzmq.fleet.remote.dependencies import local_indexes, reader

URL = "https://me:secret@index.example/secret-token/simple"
PIP = f"[global]\nextra-index-url =\n    {URL}"
UV = f"[[index]]\nurl = '{URL}'"
TOOL_UV = f"[[tool.uv.index]]\nurl = '{URL}'"
REQUIREMENTS = "repo/project/requirements.txt"


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "prefix", "venv")
    monkeypatch.setattr(local_indexes, "SYSTEM_DIRECTORIES", ["etc"])

    def check(files, env, sent=None):
        write_files(tmp_path, {REQUIREMENTS: "inhouse"} | files)
        root, messages = tmp_path.resolve() / "repo/project", []
        env = {"HOME": os.fspath(tmp_path / "home"), "XDG_CONFIG_DIRS": "xdg"} | env
        local_indexes.report_local_indexes(root, reader.read(root, None), env, sent or {}, messages.append)
        return messages

    return check


@pytest.mark.parametrize(
    ("files", "env"),
    [
        ({}, {"PIP_EXTRA_INDEX_URL": URL}),
        ({}, {"UV_EXTRA_INDEX_URL": URL, "UV_INDEX": URL}),
        ({}, {"UV_INDEX": f"ours={URL}"}),
        ({"home/.config/pip/pip.conf": PIP}, {}),
        ({"home/.pip/pip.conf": f"[install]\nextra_index_url = {URL}"}, {}),
        ({"etc/pip.conf": PIP}, {}),
        ({"venv/pip.conf": PIP}, {}),
        ({"roaming/pip/pip.ini": PIP}, {"APPDATA": "roaming"}),
        ({"chosen": PIP}, {"PIP_CONFIG_FILE": "chosen"}),
        ({"chosen": UV}, {"UV_CONFIG_FILE": "chosen"}),
        ({"home/.config/uv/uv.toml": UV}, {}),
        ({"mine/uv/uv.toml": f"pip.extra-index-url = ['{URL}']"}, {"XDG_CONFIG_HOME": "mine"}),
        ({"uv.toml": UV, "repo/pyproject.toml": "[tool.ruff]"}, {}),
        ({"repo/pyproject.toml": TOOL_UV}, {}),
    ],
)
def test_an_additional_index_is_named_without_its_secrets(check, files, env):
    (message,) = check(files, env)
    assert f"{Path(next(iter(files or env)))} names a package index on index.example that" in message
    assert "add --extra-index-url to requirements.txt" in message
    assert "secret" not in message.partition(" names ")[2]


@pytest.mark.parametrize("url", ["https://secret/x@host/simple", "https://me:[secret@host", "/secret/simple"])
def test_an_unusual_url_is_not_shown(check, url):
    assert "secret" not in check({}, {"UV_INDEX": url})[0]


@pytest.mark.parametrize(
    ("files", "env"),
    [
        ({REQUIREMENTS: "# none"}, {"UV_INDEX": URL}),
        ({REQUIREMENTS: f"--extra-index-url {URL.replace('me:secret', '${LOGIN}')}/\na"}, {"UV_INDEX": URL}),
        ({"repo/project/pyproject.toml": TOOL_UV, "etc/pip.conf": PIP}, {}),
        ({"repo/project/uv.toml": "no-index = true", "repo/uv.toml": UV}, {}),
        ({"etc/pip.conf": PIP, "uv.toml": UV}, {"PIP_CONFIG_FILE": os.devnull, "UV_NO_CONFIG": "1"}),
        ({"etc/pip.conf": f"[global]\nindex-url = {URL}", "uv.toml": f"{UV}\ndefault = true"}, {}),
        ({"etc/pip.conf": URL, "uv.toml": URL, "etc/uv/uv.toml": "index = 1"}, {}),
    ],
)
def test_other_settings_get_no_warning(check, files, env):
    assert check(files, env) == []


def test_an_index_that_is_passed_to_the_job_gets_no_warning(check):
    assert check({"etc/pip.conf": PIP}, {}, {"PIP_EXTRA_INDEX_URL": URL}) == []
