"""Where this machine's peer keeps its socket (the runtime directory) and its key (the state directory).

A peer's *identity* is its key. A user has one *default identity* per machine, whose key is in
``$XDG_STATE_HOME/frogzmq``. If the peer with that identity is running, its directory is the default runtime
directory. A new peer uses ``$XDG_RUNTIME_DIR/frogzmq``, or a directory under the system's temporary directory
if that variable is not set (cron, ``su``, system units). Any other runtime directory has its own identity,
whose key is stored in that directory. On macOS and Windows, the system's own per-user directories replace
the defaults of both XDG variables. Under a scheduler, ranks may use a ``scoped_directory`` instead.

Relative paths in XDG variables are ignored, as the specification requires. ``frogzmq.fabric.config`` calls
these functions with the process's environment.
"""

from __future__ import annotations

import hashlib
import os
import platform
import stat
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import expand_path, explain_os_errors, read_json, write_atomic
from frogzmq.base.platform import files, local_socket
from frogzmq.base.platform.directories import machine_id, native_runtime_dir, native_state_dir
from frogzmq.errors import ConfigError
from frogzmq.fabric.runtime import beacon, schedulers

SOCKET_NAME = "peer.sock"
LOCK_NAME = "peer.lock"  # holds the pid of the running peer
LOG_NAME = "peer.log"
STATE_LINK = "state"  # in a runtime directory of the default identity: a link to the state directory in use
STATE_FILE = "state.path"  # replaces the link if links cannot be created, as on Windows
MACHINE_FILE = "machine"  # in a state directory: the result of `lasting_machine_name`
PRIVATE_SUBDIR = "frogzmq-private"  # used inside a runtime directory that other users can enter
MAX_SOCKET_PATH = local_socket.MAX_PATH_BYTES
LOGIN_RUNTIME_ROOT = Path("/run/user")  # systemd-logind sets XDG_RUNTIME_DIR to a subdirectory of this
SCOPED_RETENTION_S = 7 * 86400.0  # of an unused ``scoped_directory``, with its log

_TEMPORARY = "temporary directory"


# ------------------------------------------------------------------------------ runtime directory
def locate(env: Mapping[str, str], explicit: Path | None = None) -> tuple[Path, str]:
    """Return the runtime directory to use, and the name of the setting that selects it. Creates nothing.

    Under a scheduler, this prefers the running peer of this process's scope. If no other peer is running, a
    command in a Slurm job also finds the peer of another step.
    """
    scoped = scoped_directory(env, explicit)
    if scoped is not None and is_listening(scoped):
        return scoped, _TEMPORARY
    path, source = locate_identity(env, explicit)
    if scoped is not None and not is_listening(path):
        for other_step in sorted(scoped.parent.glob(f"{scoped.stem}.*")):
            if is_listening(other_step):
                return other_step, _TEMPORARY
    return path, source


def scoped_directory(env: Mapping[str, str], explicit: Path | None = None) -> Path | None:
    """Return the directory for the peer of a ``schedulers.peer_scope``, unless the user has chosen another.

    It has its own identity. Its name includes the host, because ``TMPDIR`` may be on a shared file system.
    """
    scope = schedulers.peer_scope(env)
    if not scope or not is_default(_configured(env, explicit)[0], env):
        return None
    return _temporary_default() / f"{_host_tag()}-{scope}"


def create_scoped(path: Path) -> Path:
    """Create a ``scoped_directory``, and delete those of this node's earlier jobs."""
    create(path.parent, _TEMPORARY)
    if not path.is_dir():
        for old in path.parent.glob(f"{_host_tag()}-slurm-*"):
            with suppress(OSError):
                if old.stat().st_mtime < time.time() - SCOPED_RETENTION_S and not is_listening(old):
                    files.remove_tree(old)
    return create(path, _TEMPORARY)


def running_scoped_peers() -> list[Path]:
    """Return the ``scoped_directory`` of each peer that is running on this node."""
    return sorted(filter(is_listening, _temporary_default().glob(f"{_host_tag()}-*")))


def _host_tag() -> str:
    return _short_digest(platform.node())[:6]


def locate_identity(env: Mapping[str, str], explicit: Path | None = None) -> tuple[Path, str]:
    """Return the runtime directory and its setting as ``locate`` does, but without regard to schedulers.

    If the peer of the selected identity is running in another directory, that directory is returned. The
    peer's beacon reports it (see ``beacon``).
    """
    path, source = _configured(env, explicit)
    is_in_use = is_listening(path) if is_default(path, env) else os.path.exists(path / SOCKET_NAME)
    if is_in_use:
        return path, source
    answer = beacon.ask_until_settled(beacon_address(path, env))
    if answer is not None and answer.directory is not None and is_listening(answer.directory):
        return answer.directory, source
    return path, source


def create(path: Path, source: str) -> Path:
    """Create a runtime directory if it is missing, private to this user, and return it.

    ``source`` names the setting that selected the directory, for error messages.

    Raises:
        ConfigError: Other users could access it, or its path is too long for a Unix socket.
    """
    path_bytes = len(os.fsencode(path / SOCKET_NAME))
    if path_bytes > MAX_SOCKET_PATH:
        raise ConfigError(
            f"{source}: The socket path {path / SOCKET_NAME} is {path_bytes} bytes long, but Unix sockets "
            f"allow only {MAX_SOCKET_PATH}. Set FROGZMQ_RUNTIME_DIR to a shorter path."
        )
    remedy = "Set FROGZMQ_RUNTIME_DIR to a writable directory."
    with explain_os_errors(f"{source}: Cannot create the directory {path}", path, remedy):
        if not path.is_dir():
            path.parent.mkdir(parents=True, exist_ok=True)
            files.make_private_dir(path)
        # In a world-writable parent, another user could have planted a symbolic link.
        may_be_link = path != _temporary_default() and path.name != PRIVATE_SUBDIR
        access = files.access_of(path, follow_symlinks=may_be_link)
    _check_private(path, access, source)
    return path


def recreate(path: Path, *, movable: bool) -> Path:
    """Create a running peer's deleted runtime directory again, and return the directory to use from now on.

    If the parent is gone too and ``movable`` is set, the peer moves to the temporary directory. This happens
    when systemd-logind removes ``$XDG_RUNTIME_DIR`` at the last logout, because only logind may create it.
    """
    outer = _outer(path)
    if movable and not (outer.parent.is_dir() and os.access(outer.parent, os.W_OK)):
        return create(_temporary_default(), _TEMPORARY)
    if path == _temporary_default():
        return create(path, _TEMPORARY)
    return create(_private_dir(path) if path == outer else path, "runtime dir")


def is_listening(directory: Path) -> bool:
    """Whether a peer accepts connections in ``directory``."""
    return local_socket.listener_pid(directory / SOCKET_NAME) is not None


def locking_pid(directory: Path) -> int | None:
    """Return the pid in the lock file, or None. A peer erases its pid when it exits, unless it is killed."""
    try:
        return int((directory / LOCK_NAME).read_bytes())
    except (OSError, ValueError):
        return None


def _configured(env: Mapping[str, str], explicit: Path | None) -> tuple[Path, str]:
    if explicit is not None:
        path = expand_path(explicit, env, "runtime dir").absolute()
        source = "runtime dir"
    elif env.get("FROGZMQ_RUNTIME_DIR"):
        source = "FROGZMQ_RUNTIME_DIR"
        path = expand_path(env[source], env, source).absolute()
    else:
        return _session_default(env)
    return _private_dir(path), source


def _session_default(env: Mapping[str, str]) -> tuple[Path, str]:
    base = env.get("XDG_RUNTIME_DIR", "")
    if os.path.isabs(base) and os.path.isdir(base) and os.access(base, os.W_OK):
        return _private_dir(Path(base) / "frogzmq"), "XDG_RUNTIME_DIR"
    return _temporary_default(), _TEMPORARY


def _temporary_default() -> Path:
    return native_runtime_dir() or Path(tempfile.gettempdir()).absolute() / f"frogzmq-{files.current_user()}"


def _outer(path: Path) -> Path:
    """Return the directory that was configured: the parent if ``path`` is the private subdirectory."""
    return path.parent if path.name == PRIVATE_SUBDIR else path


def _private_dir(path: Path) -> Path:
    """Return ``path``, or its ``PRIVATE_SUBDIR`` if other users can enter ``path``.

    Once the subdirectory exists, it stays in use even if ``path`` is made private later.
    """
    try:
        access = files.access_of(path)
    except OSError:
        return path
    owned = access.is_directory and access.is_own
    if owned and (not access.is_private or (path / PRIVATE_SUBDIR).is_dir()):
        return path / PRIVATE_SUBDIR
    return path


def _check_private(path: Path, access: files.Access, source: str) -> None:
    if not access.is_directory:
        raise ConfigError(f"{source}: {path} is not a directory. Set FROGZMQ_RUNTIME_DIR to a directory.")
    if not access.is_own:
        user = files.current_user()
        shared = path.stat().st_mode & stat.S_ISVTX  # like /tmp
        example = f", such as {path}/frogzmq-{user}" if shared else ""
        raise ConfigError(
            f"{source}: {path} belongs to user {access.owner}, but you are user {user}. "
            f"Set FROGZMQ_RUNTIME_DIR to a directory that you own{example}."
        )
    if not access.is_private:
        raise ConfigError(
            f"{source}: {path} is accessible to other users ({access.permissions}). "
            f"To fix this, run: {files.make_private_command(path)}"
        )


# --------------------------------------------------------------------------------------- identity
def is_default(runtime: Path, env: Mapping[str, str]) -> bool:
    """Whether a runtime directory belongs to the default identity.

    This depends on the directory, not on how it was selected: FROGZMQ_RUNTIME_DIR may name the default one.
    """
    runtime = runtime.absolute()
    if runtime == _session_default(env)[0] or _recorded_state_dir(runtime) is not None:
        return True
    # Where a login shell and a cron job of this user usually have their runtime directories.
    usual = [_private_dir(LOGIN_RUNTIME_ROOT / files.current_user() / "frogzmq"), _temporary_default()]
    return runtime in usual and not _has_keys(_own_state(runtime))


def beacon_address(runtime: Path, env: Mapping[str, str]) -> Path:
    """Return the address of the beacon of the identity that ``runtime`` belongs to.

    The default identity's beacon is next to its key if possible, so that it does not depend on ``TMPDIR``.
    """
    if not is_default(runtime, env):
        return _temporary_default().parent / beacon.name_for(os.path.realpath(_outer(runtime)))
    root = _state_root(env)
    return (root or _temporary_default().parent) / beacon.name_for(f"default {root} {machine_name()}")


def record_state_dir(runtime: Path, state: Path) -> None:
    """Mark a runtime directory as the default identity's, and record the state directory that is in use."""
    link = runtime / STATE_LINK
    link.unlink(missing_ok=True)
    with suppress(OSError):
        link.symlink_to(state)
    if not os.path.islink(link):
        write_atomic(runtime / STATE_FILE, os.fspath(state), "path of the state directory", private=True)


def _recorded_state_dir(runtime: Path) -> Path | None:
    with suppress(OSError, ValueError):
        return (runtime / STATE_LINK).readlink()
    with suppress(OSError, ValueError):
        return Path((runtime / STATE_FILE).read_text("utf-8"))
    return None


def state_dir(runtime: Path, env: Mapping[str, str]) -> Path:
    """Return the directory with the key and known hosts of the peer in ``runtime``. Creates nothing."""
    own = _own_state(runtime)
    if not is_default(runtime, env):
        return own
    in_use = _recorded_state_dir(runtime)
    if in_use is not None and is_listening(runtime):  # commands must edit the files that the peer reads
        return in_use
    candidates = default_state_dirs(env)
    with_keys = [path for path in candidates if _has_keys(path)]
    if with_keys:
        return next((path for path in with_keys if is_paired(path)), with_keys[0])
    # Without a writable home, the key is created in the runtime directory. A key that is already there stays
    # in use.
    return own if _has_keys(own) or not candidates else candidates[0]


def default_state_dirs(env: Mapping[str, str]) -> list[Path]:
    """Where the default identity's key can be, in order of preference.

    Each machine has its own directory, because several machines may share a home directory. Releases before
    0.3.0 created a second key in the ``-tmp`` directory when ``XDG_RUNTIME_DIR`` was not set.
    """
    root = _state_root(env)
    return [] if root is None else [root / machine_name(), root / f"{machine_name()}-tmp"]


def other_state_dirs(state: Path) -> list[Path]:
    """Return the default state directories of the other machines that share this home directory."""
    own = machine_name()
    if not state.name.startswith(own):
        return []
    return [path for path in state.parent.glob("[0-9a-f]" * len(own) + "*") if not path.name.startswith(own)]


def lasting_machine_name(state: Path) -> str:
    """Return a name for this machine's files in a directory that other machines may mount too.

    This is ``machine_name`` if the system has a machine ID. Otherwise it is derived from the host name, and
    kept in the state directory, so that it stays the same if the machine is renamed.
    """
    if machine_id() not in ("local", platform.node()):
        return machine_name()
    with suppress(OSError, ValueError):
        if (recorded := (state / MACHINE_FILE).read_text("ascii")).isalnum():
            return recorded
    name = _short_digest(platform.node())
    with suppress(OSError, ConfigError):
        files.make_private_dir(state)
        write_atomic(state / MACHINE_FILE, name, "name of this machine", private=True)
    return name


def is_paired(state: Path) -> bool:
    """Whether the known hosts in a state directory list any machine."""
    path = state / "keys" / "known.json"
    try:
        return bool(read_json(path, "list of known machines")["machines"])
    except ConfigError:
        return os.path.exists(path)  # a damaged list must be reported, not cause a change of identity
    except (KeyError, TypeError):
        return False


def xdg_dir(variable: str, fallback: str, env: Mapping[str, str]) -> Path | None:
    """Return an XDG base directory: the value of ``variable``, else ``fallback`` in the home directory.

    The directory may not exist yet. Returns None if this user cannot write there.
    """
    configured = env.get(variable, "")
    home = files.home_dir(env)
    if os.path.isabs(configured):
        existing = Path(configured)
        while not os.path.exists(existing):  # also False inside a directory that this user may not enter
            existing = existing.parent
        return Path(configured) if existing.is_dir() and os.access(existing, os.W_OK) else None
    return Path(home) / fallback if os.path.isabs(home) and os.access(home, os.W_OK) else None


def _state_root(env: Mapping[str, str]) -> Path | None:
    native = native_state_dir()
    if native is not None and not os.path.isabs(env.get("XDG_STATE_HOME", "")):
        return native
    base = xdg_dir("XDG_STATE_HOME", ".local/state", env)
    return None if base is None else base / "frogzmq"


def _own_state(runtime: Path) -> Path:
    """Return the state directory of a runtime directory that has its own identity."""
    return runtime.parent if runtime.name == PRIVATE_SUBDIR and _has_keys(runtime.parent) else runtime


def _has_keys(state: Path) -> bool:
    return os.path.isdir(state / "keys")


def machine_name() -> str:
    """Return a short, stable identifier of this machine, which is the name of its default state directory."""
    return _short_digest(machine_id())


def _short_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
