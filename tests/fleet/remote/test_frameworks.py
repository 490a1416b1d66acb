"""The frameworks that a worker installs by name."""

import pytest

from frogzmq.fleet.remote.dependencies.frameworks import framework_versions, with_frameworks
from frogzmq.fleet.remote.dependencies.installed import Installed
from frogzmq.fleet.remote.dependencies.requirements import Dependency, Requirements


def install(directory, names):
    for name in names:
        (directory / f"{name}-1.dist-info").mkdir()
        (directory / f"{name}-1.dist-info/METADATA").write_text("Version: 1+cpu\n")
    return Installed([directory])


def test_only_known_frameworks_from_an_index_are_named(tmp_path):
    laptop = install(tmp_path, ["trl", "peft", "private"])
    (tmp_path / "peft-1.dist-info/direct_url.json").write_text('{"url": "file:///fork"}')
    assert framework_versions(laptop) == {"trl": "==1"}


@pytest.mark.parametrize(
    ("present", "declared", "expected"),
    [
        (["torch"], [], {"trl<=3", "peft<=2"}),
        (["peft"], ["numpy"], {"numpy", "trl<=3"}),
        (["torch"], ["peft"], {"peft", "trl"}),
        (["trl"], [], set()),
    ],
)
def test_a_worker_adds_what_the_command_lacks(tmp_path, present, declared, expected):
    wanted = Requirements(dependencies=list(map(Dependency, declared)))
    frameworks = {"trl": "==3", "torch": "==1", "peft": "==2", "unknown": ""}
    result = with_frameworks(wanted, frameworks, install(tmp_path, present))
    assert set(map(str, result.dependencies)) == expected
