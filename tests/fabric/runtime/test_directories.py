"""How the runtime and state directories are located, and that other users cannot access them."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from pathlib import Path

import pytest

from frogzmq.base.platform import PORTABLE
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import locate_runtime_dir, runtime_dir, state_dir, xdg_dir
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.runtime import directories


def test_runtime_dir_is_created_private(tmp_path: Path) -> None:
    old_umask = os.umask(0)
    try:
        created = runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path / "a" / "b")})
    finally:
        os.umask(old_umask)
    assert created == tmp_path / "a" / "b"
    assert stat.S_IMODE(created.stat().st_mode) == 0o700
    assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(created)}) == created


@pytest.mark.linux
def test_runtime_dir_lookup_order(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    env = {"HOME": str(tmp_path)}
    xdg = env | {"XDG_RUNTIME_DIR": str(tmp_path)}
    assert locate_runtime_dir(env)[0] == tmp_path / f"frogzmq-{os.getuid()}"
    assert locate_runtime_dir(env | {"XDG_RUNTIME_DIR": "/nowhere/at/all"}) == locate_runtime_dir(env)
    assert locate_runtime_dir(xdg)[0] == tmp_path / "frogzmq"
    assert locate_runtime_dir(xdg | {"FROGZMQ_RUNTIME_DIR": "/x/y"})[0] == Path("/x/y")
    assert locate_runtime_dir(xdg | {"FROGZMQ_RUNTIME_DIR": "/x/y"}, Path("/z"))[0] == Path("/z")
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("mode", [0o755, 0o750, 0o1777])
def test_directory_accessible_to_others_gets_a_private_subdirectory(tmp_path: Path, mode: int) -> None:
    env = {"FROGZMQ_RUNTIME_DIR": str(tmp_path)}
    tmp_path.chmod(mode)
    inner = runtime_dir(env)
    assert inner == tmp_path / directories.PRIVATE_SUBDIR == locate_runtime_dir(env)[0]
    assert stat.S_IMODE(inner.stat().st_mode) == 0o700
    assert stat.S_IMODE(tmp_path.stat().st_mode) == mode
    # The private subdirectory is also used if it is named directly, or if its parent becomes private later.
    assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(inner)}) == inner
    tmp_path.chmod(0o700)
    assert runtime_dir(env) == inner


def test_private_subdirectory_must_not_be_a_symlink_or_accessible_to_others(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "mine").mkdir(mode=0o700)
    (tmp_path / directories.PRIVATE_SUBDIR).symlink_to(tmp_path / "mine")
    with pytest.raises(ConfigError, match="is not a directory"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})
    (tmp_path / directories.PRIVATE_SUBDIR).unlink()
    (tmp_path / directories.PRIVATE_SUBDIR).mkdir()
    (tmp_path / directories.PRIVATE_SUBDIR).chmod(0o755)
    with pytest.raises(ConfigError, match="is accessible to other users .*run: chmod 700 .*/frogzmq-private"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


def test_keys_are_kept_if_the_directory_becomes_accessible_to_others(tmp_path: Path) -> None:
    load_or_create(tmp_path)
    tmp_path.chmod(0o755)
    env = {"FROGZMQ_RUNTIME_DIR": str(tmp_path), "HOME": str(tmp_path / "home")}
    assert state_dir(runtime_dir(env), env) == tmp_path


@pytest.mark.linux
def test_relative_paths_in_xdg_variables_are_ignored(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    env = {"HOME": str(tmp_path)}
    assert locate_runtime_dir(env | {"XDG_RUNTIME_DIR": "run"}) == locate_runtime_dir(env)
    runtime = locate_runtime_dir(env)[0]
    assert state_dir(runtime, env | {"XDG_STATE_HOME": "state"}) == state_dir(runtime, env)


@pytest.mark.linux
def test_missing_state_directory_is_created_so_the_identity_survives_a_reboot(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": "/nowhere", "XDG_STATE_HOME": str(tmp_path / "a" / "b")}
    runtime = runtime_dir(env)
    old_umask = os.umask(0)
    try:
        key_pair = load_or_create(state_dir(runtime, env))
    finally:
        os.umask(old_umask)
    assert state_dir(runtime, env).is_relative_to(tmp_path / "a" / "b" / "frogzmq")
    assert [stat.S_IMODE((tmp_path / path).stat().st_mode) for path in ("a", "a/b", "a/b/frogzmq")] == [
        0o700
    ] * 3
    shutil.rmtree(runtime)  # as a reboot does
    assert load_or_create(state_dir(runtime_dir(env), env)) == key_pair


@pytest.mark.integration
def test_inaccessible_xdg_directory_of_another_user_is_ignored(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}  # inherited from another user, as with `sudo -E`
    tmp_path.chmod(0)
    child = os.fork()
    if child == 0:
        result: object = "an error"
        try:
            if os.getuid() == 0:
                os.setuid(65534)
            result = xdg_dir("XDG_STATE_HOME", "", env)
        finally:
            os._exit(result is not None)
    assert os.waitpid(child, 0)[1] == 0
    tmp_path.chmod(0o700)


@pytest.mark.linux
def test_keys_left_in_the_runtime_directory_by_an_earlier_release_are_used(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": "/nowhere", "XDG_STATE_HOME": str(tmp_path / "state")}
    key_pair = load_or_create(runtime_dir(env))
    assert load_or_create(state_dir(runtime_dir(env), env)) == key_pair


def test_shared_directory_is_rejected_with_a_suggested_subdirectory(tmp_path: Path, monkeypatch) -> None:
    other_uid = tmp_path.stat().st_uid + 1
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "geteuid", lambda: other_uid)
    with pytest.raises(ConfigError, match=f"such as {tmp_path}/frogzmq-{other_uid}"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


def test_a_runtime_dir_of_another_user_is_refused(tmp_path: Path, monkeypatch) -> None:
    other_uid = tmp_path.stat().st_uid + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_uid)
    with pytest.raises(ConfigError, match="belongs to user"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


@pytest.mark.linux
def test_symlink_planted_in_the_temporary_directory_is_refused(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    target = tmp_path / "mine"
    target.mkdir(mode=0o700)
    (tmp_path / f"frogzmq-{os.getuid()}").symlink_to(target)
    with pytest.raises(ConfigError, match="is not a directory"):
        runtime_dir({"HOME": str(tmp_path)})


def test_file_at_the_directory_path_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(ConfigError, match="Cannot create the directory"):
            runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)})


@pytest.mark.skipif(PORTABLE, reason="only Unix sockets have this limit")
@pytest.mark.parametrize(("extra", "fits"), [(0, True), (1, False)])
def test_a_path_too_long_for_a_unix_socket_is_refused(tmp_path: Path, extra: int, fits: bool) -> None:
    name_length = directories.MAX_SOCKET_PATH - len(f"{tmp_path}//{directories.SOCKET_NAME}") + extra
    path = tmp_path / ("x" * name_length)
    if fits:
        assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)}) == path
        return
    with pytest.raises(ConfigError, match="108 bytes long, but Unix sockets allow only 107"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)})
    assert not path.exists()
