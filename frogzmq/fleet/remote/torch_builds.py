"""Chooses a build of torch from PyTorch's index that suits an NVIDIA driver and its GPUs."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from typing import NamedTuple

from packaging.version import Version

from frogzmq.base.platform.gpus import Capability, GpuDriver
from frogzmq.base.platform.shell import shell_command


class Build(NamedTuple):
    """A CUDA variant of torch, the GPUs that it has kernels for, and the releases that exist in it."""

    name: str
    cuda_major: int  # a driver runs the builds for all minor versions of its CUDA
    oldest_gpu: Capability
    newest_gpu: Capability
    first_release: str
    last_release: str | None

    def closest_release(self, release: Version) -> Version:
        release = max(release, Version(self.first_release))
        return min(release, Version(self.last_release)) if self.last_release else release


# From the CUDA support matrix in PyTorch's RELEASE.md, for x86-64. The preferred build comes first.
BUILDS = (
    Build("cu130", 13, (7, 5), (12, 9), "2.9.0", None),
    Build("cu126", 12, (5, 0), (9, 0), "2.8.0", "2.14.1"),
    Build("cu128", 12, (7, 5), (12, 9), "2.8.0", "2.11.0"),
)


def installation_advice(driver: GpuDriver, gpus: Sequence[Capability], torch: str) -> str:
    """Return how to replace version ``torch`` with a build that can use all ``gpus``."""
    builds = [build for build in BUILDS if all(build.oldest_gpu <= gpu <= build.newest_gpu for gpu in gpus)]
    if not builds:
        return (
            "No build of torch that frogzmq knows supports all of this machine's GPUs. Hide the unsupported "
            "ones with CUDA_VISIBLE_DEVICES, or choose a build at pytorch.org."
        )
    builds = [build for build in builds if build.cuda_major <= driver.cuda_major]
    if not builds:
        return "No supported torch suits this driver. Have an administrator install version 525 or later."
    release = Version(Version(torch).base_version)
    build = next((build for build in builds if build.closest_release(release) == release), builds[0])
    command = [sys.executable, "-m", "pip", "install"]
    if PathFinder.find_spec("pip") is None:  # the import hook of setuptools would warn
        command.insert(2, "uv")
    command.append(f"torch=={build.closest_release(release)}+{build.name}")
    command += ["--index-url", f"https://download.pytorch.org/whl/{build.name}"]
    return f"To install a build that suits the driver and the GPUs, run `{shell_command(command)}`."
