"""Communication hooks for `DistributedDataParallel` that trade exact gradients for less waiting or traffic.

- `quantized` sends gradients as 8-bit or 4-bit numbers. Use it on slow links.
- `every_k` accumulates gradients locally and exchanges them once every k steps. Use it on slow links.
- `fresh_only` averages the gradients that have arrived and does not wait for stragglers. Use it if a machine
  computes slowly.

Each hook computes something different from plain DDP, so no backend option enables one: register it
explicitly. If a hook can leave out contributions, its `Report` says how many. DiLoCo is in `frogzmq.diloco`.
"""

import sys

# Pickles of earlier releases refer to the helper classes by this module's name.
from frogzmq.algorithms.hooks import (  # noqa: F401
    EveryKState,
    FreshState,
    Passes,
    QuantizedState,
    _Exchange,
    _Kept,
    _SentBucket,
    every_k,
    fresh_only,
    quantized,
)
from frogzmq.algorithms.report import Report, StepReport

__all__ = [
    "EveryKState",
    "FreshState",
    "QuantizedState",
    "Report",
    "StepReport",
    "every_k",
    "fresh_only",
    "quantized",
]

for _old in ("every", "fresh", "passes", "quantized", "report"):  # module names in pickles of release 0.1.0
    sys.modules[f"{__name__}.{_old}"] = sys.modules[__name__]
