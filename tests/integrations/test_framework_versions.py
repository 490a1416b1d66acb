"""The integrations notice a framework release that they were not tested with."""

from __future__ import annotations

import re

import pytest
from support.peers.processes import ROOT

from frogzmq import ConfigError
from frogzmq.integrations import versions


@pytest.fixture
def install(monkeypatch):
    monkeypatch.setattr(versions, "_warned", set())
    return lambda release: monkeypatch.setattr(versions, "version", lambda package: release)


@pytest.mark.parametrize("package", versions.TESTED_VERSIONS)
def test_the_tested_release_is_the_pinned_one(package):
    pin = re.search(rf"^{package}==(\d+)\.(\d+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert versions.TESTED_VERSIONS[package] == (int(pin[1]), int(pin[2]))


@pytest.mark.parametrize(("release", "warnings"), [("5.6.0", 0), ("5.27.9", 0), ("5.999.0.dev0", 1)])
def test_only_a_newer_release_gets_a_warning_and_only_one(install, monkeypatch, release, warnings):
    logged = []
    monkeypatch.setattr(versions.logger, "warning", lambda text, *args: logged.append(text % args))
    install(release)
    for _ in range(2):
        versions.require_version("transformers", (5, 6), "transformers")
    assert [each.startswith(f"transformers {release} is newer") for each in logged] == [True] * warnings


def test_a_missing_attribute_is_refused_with_the_release_to_install(install):
    install("5.999.0")
    versions.require_attributes("prepare_trainer()", "transformers", [], ["append"])
    with pytest.raises(
        ConfigError, match=r"5.999.0, because its list has no _run.*'transformers==5\.\d+\.\*'"
    ):
        versions.require_attributes("prepare_trainer()", "transformers", [], ["append", "_run"])
