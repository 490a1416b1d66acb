"""One rank of torch's ``DistributedTest``. It runs the requested tests one after another.

It reads one test name per line and replies with a line of JSON, ``{"test", "outcome", "text"}``. The outcome
is ``pass``, ``skip`` or ``fail``. Each test gets a new process group, as in torch's runner. The process is
reused, because importing torch takes longer than most tests.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
import unittest
from datetime import timedelta
from pathlib import Path
from typing import Any


def main() -> int:
    """Run tests until stdin is closed."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Keep the tests' output out of the replies.
    rank = int(sys.argv[1])
    directory = Path(sys.argv[2])
    use_frogzmq = bool(sys.argv[3])
    backend = os.environ["BACKEND"]
    common, suite, case = load(backend, use_frogzmq)
    names = sorted(name for name in dir(case) if name.startswith("test_"))
    print(json.dumps({"tests": names}), file=replies)
    for number, line in enumerate(sys.stdin, 1):
        name = line.strip()
        suite.Barrier.barrier_id = 1000 * number  # Resynchronize, in case the previous test failed midway.
        outcome, text = attempt(
            lambda name=name: run(suite, case(name), name, rank, directory, backend), common
        )
        try:
            if suite.dist.is_initialized():
                suite.dist.destroy_process_group()
        except Exception:
            outcome = "fail"
            text = text + traceback.format_exc()
        print(json.dumps({"test": name, "outcome": outcome, "text": text}), file=replies)
    return 0


def load(backend: str, use_frogzmq: bool) -> tuple[Any, Any, type]:
    """Return torch's test helpers, its suite module and the test class, with ``backend`` enabled."""
    import torch

    torch.set_num_threads(1)
    if use_frogzmq:
        import frogzmq

        frogzmq.install(as_gloo=backend == "gloo")
    from torch.testing._internal import common_distributed as common

    for feature in ("ddp", "subgroup", "plugin"):
        common.DistTestCases.backend_feature[feature].add(backend)
    if int(os.environ["WORLD_SIZE"]) > 2:
        common.skip_if_small_worldsize = lambda function: function  # It would skip tests below 8 ranks.
    from torch.testing._internal.distributed import distributed_test as suite

    if use_frogzmq and backend == "gloo":
        # Disable the checks for Gloo's profiler events, because frogzmq's events have different names.
        for events in (suite.PROFILING_SUPPORTED_BACKENDS, suite.SEND_RECV_PROFILING_SUPPORTED_BACKENDS):
            events.remove("gloo")

    class Case(suite.TestDistBackend, suite.DistributedTest._DistTestBase):  # type: ignore[misc, name-defined]
        def _barrier(self, *args: object, **kwargs: object) -> None:
            suite.Barrier.sync(*args, **kwargs)

    return common, suite, Case


def attempt(task: Any, common: Any) -> tuple[str, str]:
    """Run a test and return its outcome and text. torch's suite skips tests by calling ``sys.exit``."""
    try:
        task()
    except unittest.SkipTest as error:
        return "skip", str(error)
    except SystemExit as error:
        skips = {skip.exit_code: skip.message for skip in common.TEST_SKIPS.values()}
        if error.code in skips:
            return "skip", skips[error.code]
        return ("fail", f"exit {error.code}") if error.code else ("pass", "")
    except BaseException:
        return "fail", traceback.format_exc()
    return "pass", ""


def run(suite: Any, case: Any, name: str, rank: int, directory: Path, backend: str) -> None:
    """Run one test like ``TestDistBackend._run``, but in this process."""
    from torch.testing._internal.common_utils import set_rng_seed

    if getattr(getattr(type(case), name), "__unittest_skip__", False):
        raise unittest.SkipTest(getattr(type(case), name).__unittest_skip_why__)
    # If the rank is set, the test method runs in this process instead of spawning new ones.
    case.rank = rank
    case.file_name = os.fspath(directory / name)
    seconds = suite.CUSTOM_PG_TIMEOUT.get(name, suite.default_pg_timeout)
    suite.dist.init_process_group(
        init_method=f"file://{case.file_name}",
        backend=backend,
        world_size=int(os.environ["WORLD_SIZE"]),
        rank=rank,
        timeout=timedelta(seconds=seconds),
    )
    case._barrier()
    set_rng_seed()
    getattr(case, name)()
    case._barrier()


if __name__ == "__main__":
    sys.exit(main())
