"""The errors for what a streamed weight cannot do.

Many features write to a weight or take its address, and each has another remedy. The call stack shows which
one it was.
"""

from __future__ import annotations

import re
import sys
import traceback

from frogzmq.errors import ConfigError

MERGE_ADVICE = "To merge an adapter into a full model, save the adapter and run `frogzmq model merge`."
SAVE_ADVICE = (
    "Save only the adapter, with the PEFT model's save_pretrained() or peft.get_peft_model_state_dict(). "
    f"{MERGE_ADVICE}"
)
_MORE_MEMORY = "raise max_memory until the model fits"
# By a pattern for the full name of a calling function.
_REMEDIES = {
    r"peft\..*_init": "This initialization changes the base model, so use the default init_lora_weights.",
    r"peft\..*\.merge": MERGE_ADVICE,
    r"safetensors\..*|.*\.save_pretrained": SAVE_ADVICE,
    r"liger_kernel\..*": f"Turn off Liger's kernels (use_liger_kernel=False), or {_MORE_MEMORY}.",
    r"trl\..*activation_offloading\..*": f"Set TRL's activation_offloading=False, or {_MORE_MEMORY}.",
}
_INTERMEDIARIES = ("frogzmq.streaming.", "torch.", "triton.")


def _refusal(problem: str, general_remedy: str) -> ConfigError:
    callers = [
        f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        for frame, _ in traceback.walk_stack(sys._getframe())
    ]
    for caller in callers:
        for pattern, remedy in _REMEDIES.items():
            if re.fullmatch(pattern, caller):
                return ConfigError(f"{problem} {remedy}")
    if caller := next((name for name in callers if not name.startswith(_INTERMEDIARIES)), ""):
        problem += f" The call came from {caller}."
    return ConfigError(f"{problem} {general_remedy}, or {_MORE_MEMORY}.")


def write_error(name: str) -> ConfigError:
    return _refusal(
        f"Cannot modify {name}, because it is streamed and therefore read-only.",
        "Load a checkpoint that already has the change",
    )


def address_error(name: str) -> ConfigError:
    return _refusal(
        f"Cannot access the memory of {name}, because it is streamed and therefore has no address.",
        "Turn off the feature that makes this call",
    )
