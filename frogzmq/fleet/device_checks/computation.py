"""What ``probe`` runs on a device."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor

from frogzmq.fleet.device_checks.rank import CPU, TOLERANCE, Rank, compute_loss, make_data, make_model


def report(check: Callable[[torch.device], None], device: str) -> None:
    """Run a check, and print a list with its error, if any, in the form that ``ask_torch`` reads."""
    torch.set_num_threads(1)
    errors = []
    try:
        check(torch.device(device))
    except Exception as error:
        summary = str(error).strip().partition("\n")[0]  # CUDA appends advice on debugging
        errors.append(f"{type(error).__name__}: {summary.rstrip('.')}.")
    print(f"\naccelerators={json.dumps(errors)}", flush=True)


def train(device: torch.device) -> None:
    Rank(0, device, Path()).compare("The gradient", _gradient(device), _gradient(CPU), TOLERANCE)


def _gradient(device: torch.device) -> Tensor:
    model = make_model().to(device)
    gradients = torch.autograd.grad(compute_loss(model, make_data().to(device)), list(model.parameters()))
    return torch.cat([gradient.flatten() for gradient in gradients])


def run_kernel(device: torch.device) -> None:
    from frogzmq.fleet.device_checks.triton_kernel import increment

    torch.get_device_module(device).set_device(device)
    value = torch.ones(1, device=device)
    increment[(1,)](value)
    Rank(0, device, Path()).compare("The kernel's result", value, torch.full((1,), 2.0))
