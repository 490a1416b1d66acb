"""``--team``: seeds the global generators before a program can use them, so that all members set up alike.

A program may train in a child process, so its children get the seed too. But the processes of a pool must not
all draw the same numbers, so each further start of the same script, and each fork, gets a derived seed.
"""

from __future__ import annotations

import os
import random
import re
import sys
import zlib
from functools import wraps
from typing import Any

from frogzmq.base.platform import forks
from frogzmq.integrations.programs.hooks import STARTS_VARIABLE


def _derive(*parts: object) -> int:
    return random.Random(ascii(parts)).getrandbits(32)


def _count_earlier_starts(program: str) -> int:
    """Record that this member has started ``program``, and return how often it has done that before."""
    line = b"%08x\n" % zlib.crc32(os.fsencode(program))
    try:
        with open(os.environ[STARTS_VARIABLE], "a+b", buffering=0) as file:
            file.write(line)
            own_offset = file.tell() - len(line)
            file.seek(0)
            return file.read(own_offset).count(line)
    except (KeyError, OSError):  # the disk is full, or the launcher has exited
        return 0


def _seed_of_process(seed: int) -> int:
    program = os.path.basename(sys.orig_argv[-len(sys.argv)])  # the script, the module, or the code of -c
    if sys.argv[0] == "-c" or "loky" in program:  # how multiprocessing and joblib start their workers
        without_descriptors = re.sub(r"\d+", "", program)
        return _derive(seed, "pool", _count_earlier_starts(without_descriptors))
    earlier_starts = _count_earlier_starts(program)
    return _derive(seed, program, earlier_starts) if earlier_starts else seed


class ProcessSeed:
    """Seeds ``random`` at once, and has a patch for each of the other libraries."""

    def __init__(self, seed: int) -> None:
        self._seed = _seed_of_process(seed)
        self._forks = 0
        random.seed(self._seed)
        forks.before_fork(self._count_fork)
        forks.in_child(self._reseed_in_child)

    def _count_fork(self) -> None:
        self._forks += 1

    def _reseed_in_child(self) -> None:
        """Replace the entropy that Python gives ``random``. NumPy and torch keep their states, as usual."""
        self._seed = _derive(self._seed, "fork", self._forks)
        random.seed(self._seed)

    def patch_numpy(self, numpy_random: Any) -> None:
        numpy_random.seed(self._seed)

    def patch_torch(self, torch: Any) -> None:
        torch.manual_seed(self._seed)

    def patch_lightning(self, module: Any) -> None:
        """Change the default of ``seed_everything``, which ``LightningCLI`` calls without a seed.

        Setting ``PL_GLOBAL_SEED`` would make the Trainer override the program's own ``torch.manual_seed``.
        """
        stock = module.seed_everything

        @wraps(stock)
        def seed_everything(seed: int | None = None, *args: Any, **kwargs: Any) -> Any:
            if seed is None and "PL_GLOBAL_SEED" not in os.environ:
                seed = self._seed
            return stock(seed, *args, **kwargs)

        module.seed_everything = seed_everything
