import pytest
from support.installation.ssh_lab import SshLab, ssh_lab_unavailable_reason
from support.installation.wheelhouse import build_wheel, pack_installed


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    if reason := ssh_lab_unavailable_reason():
        pytest.skip(reason)
    return build_wheel(tmp_path_factory.mktemp("build"))


@pytest.fixture(scope="session")
def wheels(tmp_path_factory, wheel):
    directory = tmp_path_factory.mktemp("index") / "wheels"
    pack_installed(directory, ["blake3", "psutil"])
    return directory


@pytest.fixture
def lab(wheels):
    with SshLab(wheels=wheels) as lab:
        yield lab
        assert not any(lab[name].sudo_calls.exists() for name in lab.names)
