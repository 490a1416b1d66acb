"""Divides a worker among its jobs. Workers and launchers apply the same rule. There is no I/O here."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from frogzmq.base.text import format_bytes, plural
from frogzmq.fabric.wire.launch import Device

MIN_FREE_FRACTION = 0.5  # of a GPU's memory, for a job without --gpu-memory


class Obstacle(NamedTuple):
    """Why a worker cannot run a job even when it is free."""

    clause: str  #: It follows the worker's name.
    remedy: str = ""


def allocate(
    gpus: int, total: int, held: Collection[Sequence[int]], excluded: Collection[int] = ()
) -> list[int] | None:
    """Return the devices for a job that asks for ``gpus`` of the ``total``, or None if it has to wait.

    ``held`` has the devices of each active job. A job without devices has the whole machine.
    """
    if not gpus:
        return None if held or excluded else []
    free = sorted(set(range(total)).difference(excluded, *held))
    return free[:gpus] if all(held) and len(free) >= gpus else None


def lacks_memory(device: Device, min_bytes: int | None) -> bool:
    """Return whether a device is too small for a job, or is filled by other programs."""
    if device.memory_bytes is None:
        return False
    needed = MIN_FREE_FRACTION * device.memory_bytes if min_bytes is None else min_bytes
    return _free_bytes(device) < needed


def _free_bytes(device: Device) -> int:
    if device.free_bytes is None:
        return device.memory_bytes or 0
    return device.free_bytes


def unusable_devices(devices: Sequence[Device], min_bytes: int | None) -> set[int]:
    """Return the positions of the devices that lack memory or are set aside."""
    return {index for index, gpu in enumerate(devices) if gpu.is_set_aside or lacks_memory(gpu, min_bytes)}


def device_obstacle(devices: Sequence[Device], gpus: int, min_bytes: int | None) -> Obstacle | None:
    """Return why a worker's devices do not suit a job with these values of --gpus and --gpu-memory."""
    if len(devices) < gpus or (min_bytes and not devices):
        return Obstacle(f"has {count_gpus(len(devices))}", "To use it, ask for fewer GPUs.")
    unusable = unusable_devices(devices, min_bytes)
    usable_count = len(devices) - len(unusable)
    if usable_count >= (gpus or len(devices)):
        return None
    others = f" With --gpus {usable_count}, the job would not need that GPU." if usable_count else ""
    index = min(unusable)
    if devices[index].is_set_aside:
        return Obstacle(f"has set GPU {index} aside", f"It is tried again later.{others}")
    return Obstacle(
        f"has only {format_bytes(_free_bytes(devices[index]))} free on GPU {index}",
        f"End the programs that use it, or pass a --gpu-memory that fits.{others}",
    )


def count_gpus(count: int) -> str:
    return plural(count, "GPU") if count else "no GPUs"
