"""What frogzmq replaces in torch, and when. docs/reference/patches.md lists the replacements."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cold_start]

AUTOLOAD = """
import json, os, signal, sys, types, torch

def members(value):
    if issubclass(type(value), type) and value.__module__.startswith("torch"):
        return vars(value)
    if issubclass(type(value), dict):
        return value
    if type(value) is list:
        return dict(enumerate(value))
    return {"__code__": value.__code__} if type(value) is types.FunctionType else {}

def snapshot():
    found = {}
    seen = {id(sys.modules), id(sys.path_importer_cache)}

    def visit(path, value):
        found[path] = value
        if id(value) not in seen:
            seen.add(id(value))
            for key, member in list(members(value).items()):
                visit(f"{path}.{key}", member)

    for name, module in sorted(sys.modules.items()):
        if name.split(".")[0] in ("torch", "sys"):
            visit(name, vars(module))
    found |= {f"${name}": sys.intern(text) for name, text in os.environ.items()}
    return found | {f"signal {number}": signal.getsignal(number) for number in signal.valid_signals()}

def autoload():
    before = snapshot()
    torch._import_device_backends()  # the last step of `import torch`
    after = snapshot()
    print(json.dumps([path for path in before | after if before.get(path, ...) is not after.get(path, ...)]))

autoload()
os.environ["FROGZMQ_NNODES"] = "2"
autoload()
autoload()
"""

EARLY_IMPORTS = """
import inspect, pytest, torch, torch.distributed as dist
from datetime import timedelta
from torch.distributed.distributed_c10d import _set_pg_timeout, monitored_barrier
from frogzmq.backend import lone_ranks

lone_ranks.hide_variables(["RANK"])
with pytest.raises(Exception, match="has hidden the launcher's ranks"):
    dist.init_process_group("gloo")

signature = inspect.signature(monitored_barrier)
dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1)
monitored_barrier(timeout=60.0)
_set_pg_timeout(timedelta(seconds=77))
assert dist.group.WORLD._group.timeout_s == 77
assert inspect.signature(monitored_barrier) == signature

import torch.distributed.nn.functional as functional
assert functional.all_reduce.__defaults__[-1] is None, "torch would never free the default group"
dist.destroy_process_group()
"""

LATE_REGISTRATION = """
import pytest, torch.distributed as dist, frogzmq
from frogzmq.backend import lone_ranks

lone_ranks.hide_variables(["RANK"])
frogzmq.register()
with pytest.raises(Exception, match="has hidden the launcher's ranks"):
    dist.init_process_group("frogzmq")
"""

LATE_VARIABLES = """
import os
store = os.environ.pop("FROGZMQ_STORE")
os.environ.pop("FROGZMQ_NNODES", None)
import torch.distributed as dist

os.environ["FROGZMQ_STORE"] = store
print(type(next(dist.rendezvous("env://"))[0]))
"""


def run_python(code: str, **variables: str) -> str:
    command = [sys.executable, "-c", code]
    return subprocess.check_output(command, env=os.environ | variables, text=True, timeout=100)


def test_importing_torch_changes_only_what_is_documented() -> None:
    output = run_python(AUTOLOAD, TORCH_DEVICE_BACKEND_AUTOLOAD="0")
    installed, launched, repeated = map(json.loads, output.splitlines())
    registration = re.compile(r"\.(frogzmq|FROGZMQ|backend_list)\b")
    assert sorted(path for path in installed if not registration.search(path)) == [
        *(["sys.exit", "sys.exit.__code__"] if sys.version_info < (3, 12) else []),
        "torch.distributed.rendezvous._create_c10d_store",
        "torch.distributed.rendezvous._create_c10d_store.__code__",
        "torch.distributed.rendezvous._env_rendezvous_handler.__code__",
        "torch.distributed.rendezvous._rendezvous_handlers.env",
        "torch.distributed.rendezvous._rendezvous_handlers.env.__code__",
        "torch.set_num_threads",
        "torch.set_num_threads.__code__",
    ]
    assert "torch.distributed.nn" in launched
    assert repeated == []


def test_deferred_patches_reach_a_script_that_never_calls_register(machines) -> None:
    run_python(EARLY_IMPORTS, RANK="0", FROGZMQ_RUNTIME_DIR=str(machines(1)[0]))


def test_hidden_rank_is_explained_if_the_backend_is_registered_later() -> None:
    run_python(LATE_REGISTRATION, RANK="0", FROGZMQ_NNODES="2", FROGZMQ_AUTOLOAD="0")


def test_launchers_store_is_used_if_its_variable_is_set_after_importing_torch(machines, tmp_path) -> None:
    script = tmp_path / "train.py"
    script.write_text(LATE_VARIABLES)
    command = [sys.executable, "-m", "frogzmq", "run", script]
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(machines(1)[0])}
    assert "FrogStore" in subprocess.check_output(command, env=env, text=True, timeout=100)
