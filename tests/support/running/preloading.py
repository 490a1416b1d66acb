"""What each kind of fork server does once, so that its processes need not."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

import typer.main
import typer.testing
from support.running.forked import ROOT

_WITHOUT_TORCH = (
    "frogzmq.cli.main",
    "frogzmq.cli.jobs.*",
    "frogzmq.cli.worker",
    "frogzmq.fabric.*",
    "frogzmq.fleet.local.*",
    "frogzmq.fleet.remote.*",
)
_WITH_TORCH = (
    "torch",
    "torch._dynamo",
    "torch.distributed.run",
    "frogzmq.backend.create",
    "frogzmq.fabric.*",
    "frogzmq.team.team",
    "pytest",  # pooled ranks import test modules
)
_FRAMEWORKS = (
    "transformers.trainer",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
    "peft",
    "sklearn.datasets",
    "trl.trainer.sft_trainer",
    "lightning.pytorch",
    "torch.utils.tensorboard",
)
MODULES = {"peer": _WITHOUT_TORCH, "torch": _WITH_TORCH, "frameworks": (*_WITH_TORCH, *_FRAMEWORKS)}
"""``.*`` stands for all modules of a package."""


def _expand(name: str) -> Iterator[str]:
    if not name.endswith(".*"):
        yield name
        return
    for path in sorted(Path(ROOT, *name.split(".")[:-1]).rglob("[a-z]*.py")):
        if path.stem != "job_main":  # Python warns if it has already imported the module that -m names.
            yield ".".join(path.relative_to(ROOT).with_suffix("").parts)


def _build_validators(model: type) -> None:
    """Build the validators of frogzmq's pydantic models, which each process would build on first use."""
    for subclass in model.__subclasses__():
        if subclass.__module__.startswith("frogzmq."):
            subclass.model_rebuild(raise_errors=False)
        _build_validators(subclass)


def cache_commands() -> None:
    """Make Typer build the tree of commands once, and not for each command that runs."""
    typer.main.get_command = typer.testing._get_command = cache(typer.main.get_command)


def load(kind: str) -> None:
    """Import the modules of a kind of server, except those of packages that are not installed."""
    for pattern in MODULES[kind]:
        for name in _expand(pattern):
            with suppress(ModuleNotFoundError):
                importlib.import_module(name)
    _build_validators(importlib.import_module("pydantic").BaseModel)
    if kind == "peer":
        cache_commands()
        typer.main.get_command(importlib.import_module("frogzmq.cli.main").app)
    if kind == "frameworks":
        with suppress(ImportError):  # The first call compiles thousands of regular expressions.
            importlib.import_module("transformers.conversion_mapping").get_checkpoint_conversion_mapping("")
