"""The folder of a machine's peer: where it is, and that nobody else gets in."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
from pathlib import Path

import pytest

from frogzmq.config import locate_runtime_dir, runtime_dir, state_dir, xdg_dir
from frogzmq.errors import ConfigError
from frogzmq.keys.keys import load_or_create
from frogzmq.runtime import directories


def test_the_runtime_dir_is_made_private(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        made = runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path / "a" / "b")})
    finally:
        os.umask(before)
    assert made == tmp_path / "a" / "b"
    assert stat.S_IMODE(made.stat().st_mode) == 0o700
    assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(made)}) == made


def test_the_runtime_dir_is_found_in_this_order(tmp_path: Path, monkeypatch) -> None:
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
def test_a_folder_of_ours_that_others_can_enter_gets_a_private_one_inside(tmp_path: Path, mode: int) -> None:
    env = {"FROGZMQ_RUNTIME_DIR": str(tmp_path)}
    tmp_path.chmod(mode)
    inner = runtime_dir(env)
    assert inner == tmp_path / directories.PRIVATE_SUBDIR == locate_runtime_dir(env)[0]
    assert stat.S_IMODE(inner.stat().st_mode) == 0o700
    assert stat.S_IMODE(tmp_path.stat().st_mode) == mode
    # Who is told of the inner one finds the same, and so does everybody after the outer one was closed.
    assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(inner)}) == inner
    tmp_path.chmod(0o700)
    assert runtime_dir(env) == inner


def test_the_private_folder_inside_is_never_somebody_elses(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    (tmp_path / "mine").mkdir(mode=0o700)
    (tmp_path / directories.PRIVATE_SUBDIR).symlink_to(tmp_path / "mine")
    with pytest.raises(ConfigError, match="is not a directory"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})
    (tmp_path / directories.PRIVATE_SUBDIR).unlink()
    (tmp_path / directories.PRIVATE_SUBDIR).mkdir()
    (tmp_path / directories.PRIVATE_SUBDIR).chmod(0o755)
    with pytest.raises(ConfigError, match="can be entered by others .*run: chmod 700 .*/frogzmq-private"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


def test_a_machine_keeps_its_keys_where_its_folder_was_opened_to_others(tmp_path: Path) -> None:
    load_or_create(tmp_path)
    tmp_path.chmod(0o755)
    env = {"FROGZMQ_RUNTIME_DIR": str(tmp_path), "HOME": str(tmp_path / "home")}
    assert state_dir(runtime_dir(env), env) == tmp_path


def test_relative_paths_in_xdg_variables_are_ignored(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run").mkdir()
    env = {"HOME": str(tmp_path)}
    assert locate_runtime_dir(env | {"XDG_RUNTIME_DIR": "run"}) == locate_runtime_dir(env)
    runtime = locate_runtime_dir(env)[0]
    assert state_dir(runtime, env | {"XDG_STATE_HOME": "state"}) == state_dir(runtime, env)


def test_a_missing_state_folder_is_made_so_that_the_machine_stays_who_it_is(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": "/nowhere", "XDG_STATE_HOME": str(tmp_path / "a" / "b")}
    runtime = runtime_dir(env)
    before = os.umask(0)
    try:
        own = load_or_create(state_dir(runtime, env))
    finally:
        os.umask(before)
    assert state_dir(runtime, env).is_relative_to(tmp_path / "a" / "b" / "frogzmq")
    assert [stat.S_IMODE((tmp_path / path).stat().st_mode) for path in ("a", "a/b", "a/b/frogzmq")] == [
        0o700
    ] * 3
    shutil.rmtree(runtime)  # as a restart of the machine does
    assert load_or_create(state_dir(runtime_dir(env), env)) == own


def test_somebody_elses_folder_is_no_place_though_it_cannot_even_be_looked_into(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}  # as `sudo -E` leaves it
    tmp_path.chmod(0)
    child = os.fork()
    if child == 0:
        found: object = "an error"
        try:
            if os.getuid() == 0:
                os.setuid(65534)
            found = xdg_dir("XDG_STATE_HOME", "", env)
        finally:
            os._exit(found is not None)
    assert os.waitpid(child, 0)[1] == 0
    tmp_path.chmod(0o700)


def test_keys_that_an_earlier_release_left_in_the_runtime_folder_count(tmp_path: Path) -> None:
    env = {"XDG_RUNTIME_DIR": str(tmp_path), "HOME": "/nowhere", "XDG_STATE_HOME": str(tmp_path / "state")}
    own = load_or_create(runtime_dir(env))
    assert load_or_create(state_dir(runtime_dir(env), env)) == own


def test_a_folder_of_everybodys_is_no_place_but_has_room_for_one(tmp_path: Path, monkeypatch) -> None:
    theirs = tmp_path.stat().st_uid + 1
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "getuid", lambda: theirs)
    with pytest.raises(ConfigError, match=f"such as {tmp_path}/frogzmq-{theirs}"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


def test_a_runtime_dir_of_another_user_is_refused(tmp_path: Path, monkeypatch) -> None:
    theirs = tmp_path.stat().st_uid + 1
    monkeypatch.setattr(os, "getuid", lambda: theirs)
    with pytest.raises(ConfigError, match="belongs to user"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(tmp_path)})


def test_a_planted_link_in_the_temporary_folder_is_refused(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "gettempdir", lambda: str(tmp_path))
    target = tmp_path / "mine"
    target.mkdir(mode=0o700)
    (tmp_path / f"frogzmq-{os.getuid()}").symlink_to(target)
    with pytest.raises(ConfigError, match="is not a directory"):
        runtime_dir({"HOME": str(tmp_path)})


def test_a_file_in_the_way_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(ConfigError, match="cannot create the directory"):
            runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)})


@pytest.mark.parametrize(("extra", "fits"), [(0, True), (1, False)])
def test_a_path_too_long_for_a_unix_socket_is_refused(tmp_path: Path, extra: int, fits: bool) -> None:
    room = directories.MAX_SOCKET_PATH - len(f"{tmp_path}//{directories.SOCKET_NAME}") + extra
    path = tmp_path / ("x" * room)
    if fits:
        assert runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)}) == path
        return
    with pytest.raises(ConfigError, match="108 bytes, a unix socket allows 107"):
        runtime_dir({"FROGZMQ_RUNTIME_DIR": str(path)})
    assert not path.exists()
