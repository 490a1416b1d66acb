"""Runs the ``sitecustomize`` that this one hides when Python starts, and then installs frogzmq's hooks."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec


def _install_hooks() -> None:
    if find_spec("frogzmq") is None:  # the program may also start a tool that has another interpreter
        return
    from frogzmq.integrations.programs.hooks import HOOKS_VARIABLE, SYNC_OUTPUT_VARIABLE, Hooks
    from frogzmq.integrations.programs.imports import patch_after_import

    if job_dir := os.environ.get("FROGZMQ_WORKER_JOB"):  # importing its name from fabric.config is slow
        from frogzmq.integrations.programs import cooperation, job_paths

        cooperation.watch(job_dir)
        patch_after_import(job_paths.PATCHES)
    if text := os.environ.get(HOOKS_VARIABLE):
        from frogzmq.integrations.programs import backend, team
        from frogzmq.integrations.programs.refusals import refuse_torchrun

        hooks = Hooks.decode(text)
        patches = team.patches(hooks) if hooks.mode == "team" else backend.PATCHES
        patch_after_import({"torch.distributed.launcher.api": refuse_torchrun, **patches})
    if SYNC_OUTPUT_VARIABLE in os.environ:
        from frogzmq.integrations.programs.output_sync.patches import PATCHES

        patch_after_import(PATCHES)


def _run_hidden_module() -> None:
    others = [path for path in sys.path if path != os.path.dirname(__file__)]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    try:
        _run_hidden_module()
    finally:
        _install_hooks()
