"""Communication hooks for `DistributedDataParallel` that trade exact gradients for less waiting or traffic.

- `quantized` sends gradients as 8-bit or 4-bit numbers. Use it on slow links.
- `every_k` accumulates gradients locally and exchanges them once every k steps. Use it on slow links.
- `fresh_only` averages the gradients that have arrived and does not wait for stragglers. Use it if a machine
  computes slowly.

Each hook computes something different from plain DDP, so no backend option enables one: register it
explicitly. If a hook can leave out contributions, its `Report` says how many. DiLoCo is in `frogzmq.diloco`.
"""

from frogzmq import pickles
from frogzmq.algorithms.hooks import EveryKState, FreshState, QuantizedState, every_k, fresh_only, quantized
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

__getattr__ = pickles.find_hook_helper
