"""Reads the variables of the user's interactive login, which an SSH command does not get."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

STARTUP_TIMEOUT_S = 30
# The settings of the owner's shell that select the worker's GPUs, caches and package indexes.
WORKER_VARIABLE = re.compile(
    r"PATH|\w+_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|CUDA_HOME|ZE_AFFINITY_MASK|ONEAPI_DEVICE_SELECTOR"
    r"|HSA_OVERRIDE_GFX_VERSION"
    r"|XDG_CACHE_HOME|HF_(HOME|HUB_CACHE|ENDPOINT)|(UV|PIP)_(?!\w*(TOKEN|PASSWORD))\w+"
    r"|SSL_CERT_(FILE|DIR)|SSL_CLIENT_CERT|(REQUESTS|CURL)_CA_BUNDLE|(?i:(https?|all|no)_proxy)"
)
FOLLOWED = "FROGZMQ_LOGIN_VARIABLES"  # lists the variables that a worker has got from the login
NOT_READ = (
    f"warning: Its shell's startup files, such as ~/.bashrc, did not finish within {STARTUP_TIMEOUT_S} s, "
    "or started another shell or tmux. So its login's Python and variables, such as CUDA_VISIBLE_DEVICES and "
    "HF_HOME, were not read, and a new worker may use all GPUs. Put the lines that are responsible "
    "inside `if [ -t 0 ]; then ... fi`, and repeat this command."
)
# Writes the variables to the file $frogzmq_login. This is for sh, because only the login may find a Python.
SCRIPT = f"""\
frogzmq_login=$(mktemp) || exit
export frogzmq_login
trap 'rm -f "$frogzmq_login"' EXIT
case $SHELL in *csh) flags=-i;; *) flags="-l -i";; esac
"$SHELL" $flags -c '/usr/bin/env -0 >> "$frogzmq_login"' </dev/null >/dev/null 2>&1 & shell=$!
ticks={10 * STARTUP_TIMEOUT_S}
while kill -0 $shell 2>/dev/null && [ $((ticks -= 1)) != 0 ]; do sleep 0.1; done
if [ $ticks = 0 ]; then kill -STOP $shell; pkill -KILL -P $shell; kill -KILL $shell; fi
login_value() {{ tr '\\n\\0' ' \\n' < "$frogzmq_login" | sed -n "s/^$1=//p"; }}
libraries=$(login_value LD_LIBRARY_PATH)
if [ -n "$libraries" ]; then export LD_LIBRARY_PATH="$libraries"; fi
found=$(PATH=$(login_value PATH); command -v "$python")
if "$found" -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null; then python=$found; fi
"""


def apply_login() -> bool:
    """Give this process the variables that ``SCRIPT`` has found, and return whether there are any."""
    env = os.environ  # noqa: TID251  frogzmq.fabric.config needs dependencies
    path = Path(env.pop("frogzmq_login"))
    login = dict(re.findall(r"([^=\0]+)=([^\0]*)", os.fsdecode(path.read_bytes())))
    path.unlink()
    if not login:
        return False
    env.update(worker_variables(login))
    env[FOLLOWED] = ",".join(sorted(worker_variables(login).keys() - {"PATH"}))
    if "XDG_DATA_HOME" in login:
        env["XDG_DATA_HOME"] = login["XDG_DATA_HOME"]
    return True


def worker_variables(env: Mapping[str, str]) -> dict[str, str]:
    return {name: env[name] for name in sorted(env) if WORKER_VARIABLE.fullmatch(name) or name == FOLLOWED}


def followed_names(env: Mapping[str, str]) -> set[str]:
    return set(env.get(FOLLOWED, "").split(",")) & env.keys()


def follow_login(worker: Mapping[str, str], login: Mapping[str, str]) -> dict[str, str]:
    """Return a worker's variables with the login's current values. Those that its owner has chosen stay."""
    if FOLLOWED not in login:
        return dict(worker)
    own = {name: worker[name] for name in worker.keys() - followed_names(worker)}
    added = {name: login[name] for name in followed_names(login) - own.keys()}
    if not added and not followed_names(worker):
        return own
    return own | added | {FOLLOWED: ",".join(sorted(added))}
