"""Checks what a team does to its gradients on the device, at a size at which copies run beside kernels."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from frogzmq.devices.packing import MAX_PACKED_BYTES, are_finite
from frogzmq.devices.streams import QueuedWork, current_streams
from frogzmq.fleet.device_checks.rank import Rank, WrongResult
from frogzmq.team.gradients.buckets import BucketedGradients, BucketMemory, ExactBucket
from frogzmq.team.gradients.sending import fill

FACTOR = 0.75  # its products with the test's values are exact in float32
SMALL_SIZES = (1, 3, 4099)
LARGE_SIZE = MAX_PACKED_BYTES // 4 + 5  # it takes more than one copy


def _with_gradients(values: list[Tensor], device: torch.device) -> list[nn.Parameter]:
    parameters = [nn.Parameter(part.to(device)) for part in values]
    for parameter in parameters:  # these kernels may still be queued when the copies begin
        parameter.grad = torch.zeros_like(parameter).add_(parameter.detach())
    return parameters


def _download(parameters: list[nn.Parameter], dtype: torch.dtype) -> tuple[ExactBucket, bool]:
    """Return the gradients' bucket, and whether they count as finite."""
    bucket = ExactBucket(parameters, dtype, BucketMemory(), 0)
    with QueuedWork(current_streams([bucket.device])).followed(to_host=True):
        values, is_finite = fill(bucket, [parameter.grad for parameter in parameters], FACTOR)
    bucket.flat.copy_(values)
    return bucket, is_finite


def _check_round_trip(rank: Rank, dtype: torch.dtype) -> None:
    sizes = [*SMALL_SIZES, LARGE_SIZE]
    values = torch.empty(sum(sizes)).random_(4096)
    parameters = _with_gradients(list(values.split_with_sizes(sizes)), rank.device)
    expected = (values * FACTOR).to(dtype)
    bucket, is_finite = _download(parameters, dtype)
    if not (is_finite and torch.equal(bucket.flat, expected)):
        raise WrongResult(f"A gradient that the device sends in {dtype} differs from the CPU's.")
    targets = {str(index): parameter.detach() for index, parameter in enumerate(parameters)}
    bucket.upload.prepare()
    BucketedGradients({bucket: list(targets)}, targets).copy_to(targets, FACTOR)
    if not torch.equal(torch.cat(list(targets.values())).cpu(), expected.float() * FACTOR):
        raise WrongResult(f"A gradient that the device receives in {dtype} differs from the CPU's.")


def check_gradients(rank: Rank) -> str:
    if rank.number:
        return ""
    for dtype in (torch.float32, torch.bfloat16):
        _check_round_trip(rank, dtype)
    for value in (math.nan, math.inf):
        values = [torch.ones(size) for size in SMALL_SIZES]
        values[-1][-1] = value
        parameters = _with_gradients(values, rank.device)
        if _download(parameters, torch.float32)[1] or are_finite(parameters):
            raise WrongResult(f"The device does not find {value} in a gradient.")
    return (
        "Scaling, rounding to bfloat16 and copies in both directions match the CPU exactly. NaN and infinity "
        "are found."
    )
