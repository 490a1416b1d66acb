"""Counts the accelerators that this machine's torch can use.

A subprocess asks torch, so that the worker neither imports torch nor holds GPU memory.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Mapping

from frogzmq.errors import ConfigError

TIMEOUT_S = 120.0  # the first import of torch from a network file system is slow
# A torch.py in the working directory must not be imported. is_available() is false if the driver is too old.
_SCRIPT = """\
import sys
sys.path[:] = filter(None, sys.path)
try:
    import torch
except ModuleNotFoundError as error:
    if error.name != "torch":
        raise
    count = 0
else:
    count = torch.accelerator.device_count() if torch.accelerator.is_available() else 0
print(f"\\naccelerators={count}")
"""


def count(env: Mapping[str, str], *, timeout_s: float = TIMEOUT_S) -> int:
    """Return the number of accelerators for a process with the variables ``env``.

    Variables such as ``CUDA_VISIBLE_DEVICES`` apply. Returns 0 if there is no accelerator or no torch.

    Raises:
        ConfigError: If torch fails or hangs.
    """
    try:
        done = subprocess.run(
            [sys.executable, "-c", _SCRIPT],
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        problem = f"torch did not answer within {timeout_s:g} s"
    except OSError as error:
        problem = f"{sys.executable} did not start ({error.strerror})"
    else:
        if match := re.search(r"^accelerators=(\d+)$", done.stdout, re.MULTILINE):
            return int(match[1])
        problem = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
    raise ConfigError(f"Cannot count the accelerators: {problem.rstrip('.')}.")
