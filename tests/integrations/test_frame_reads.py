"""Checks that other libraries still have the stack frames and local variables that frogzmq reads."""

from __future__ import annotations

import ast
import inspect
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from torch.distributed import distributed_c10d
from torch.utils.checkpoint import checkpoint

import frogzmq
from frogzmq.backend.errors import in_nested_backward
from frogzmq.backend.work import _is_reducer
from frogzmq.streaming.refusals import _REMEDIES
from frogzmq.team.batches import _LIGHTNING_MODULES

pytestmark = pytest.mark.torch
PACKAGE = Path(frogzmq.__file__).parent


@pytest.fixture(scope="module")
def sources() -> dict[str, str]:
    return {path.relative_to(PACKAGE).as_posix(): path.read_text("utf-8") for path in PACKAGE.rglob("*.py")}


def library_source(module: str) -> str:
    """Return a module's source without importing it, which would take seconds."""
    package, *parts = module.split(".")
    spec = find_spec(package)
    if spec is None:
        pytest.skip(f"{package} is not installed")
    return Path(spec.origin).parent.joinpath(*parts).with_suffix(".py").read_text("utf-8")


def test_every_read_of_a_frame_has_a_test_in_this_file(sources) -> None:
    pattern = re.compile(r"_getframe\(|currentframe\(|inspect\.stack\(|\.f_locals|\.tb_frame")
    reads = {path: len(found) for path, text in sources.items() if (found := pattern.findall(text))}
    assert reads == {
        "backend/__init__.py": 2,
        "backend/errors.py": 1,
        "backend/work.py": 1,
        "integrations/transformers/trainer.py": 1,
        "streaming/refusals.py": 1,
        "team/batches.py": 1,
        "team/launch/exits.py": 1,
        "team/launch/process.py": 1,  # reads only the user's own frames
    }


@pytest.mark.integration
@pytest.mark.cold_start
@pytest.mark.parametrize(("statement", "has_failed"), [("pass", False), ("raise SystemExit(3)", True)])
def test_only_the_interpreter_reads_an_exit_code_without_a_calling_frame(statement, has_failed) -> None:
    script = f"""
import atexit
from frogzmq.team.launch import exits
exits.watch_exit_code()
atexit.register(lambda: print(exits.has_failed()))
assert SystemExit(1).code == 1
{statement}
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert done.stdout.strip() == str(has_failed), done.stderr


def test_torch_has_the_local_variables_that_frogzmq_reads(sources) -> None:
    calls = [
        call for text in sources.values() for call in re.findall(r"(?<!def )caller_local(\([^)]*\))", text)
    ]
    assert calls
    for function, variable in map(ast.literal_eval, calls):
        code = inspect.unwrap(getattr(distributed_c10d, function)).__code__
        assert code.co_name == function
        assert variable in code.co_varnames + code.co_cellvars, function
    assert distributed_c10d.BackendConfig("cpu:gloo").device_backend_map == {"cpu": "gloo"}


def test_the_frames_of_outer_and_nested_backward_passes_are_recognized() -> None:
    seen = []

    def record(gradient: torch.Tensor) -> None:  # C++ calls this, as DDP's reducer calls get_future
        seen.append((_is_reducer(inspect.currentframe().f_back), in_nested_backward()))

    weight = torch.ones(1, requires_grad=True)
    weight.register_hook(record)
    inputs = torch.ones(1, requires_grad=True)
    weight.mul(inputs).backward()
    checkpoint(weight.mul, inputs, use_reentrant=True).backward()
    assert seen == [(True, False), (False, True)]


def test_the_trainers_own_module_evaluates_and_iterates() -> None:
    source = library_source("transformers.trainer")
    evaluate = source.partition("\n    def evaluate(")[2].partition("\n    def ")[0]
    assert "self.evaluation_loop" in evaluate
    assert re.search(r"iter\(\w+_dataloader\)", source)


@pytest.mark.parametrize("prefix", _LIGHTNING_MODULES)
def test_lightnings_own_package_iterates(prefix: str) -> None:
    assert "iter(iterable)" in library_source(f"{prefix}utilities.combined_loader")


CALLERS_WITH_REMEDIES = [
    "peft.tuners.lora.layer.pissa_init",
    "peft.tuners.lora.layer.merge",
    "safetensors.torch.save_file",
    "transformers.modeling_utils.save_pretrained",
    "liger_kernel.ops.rms_norm.forward",
    "trl.models.activation_offloading.__init__",
]


def test_every_remedy_for_a_streamed_weight_has_a_known_caller() -> None:
    for pattern in _REMEDIES:
        assert any(re.fullmatch(pattern, caller) for caller in CALLERS_WITH_REMEDIES), pattern


@pytest.mark.parametrize("caller", CALLERS_WITH_REMEDIES)
def test_the_callers_with_remedies_exist(caller: str) -> None:
    module, _, function = caller.rpartition(".")
    assert f"def {function}(" in library_source(module)
