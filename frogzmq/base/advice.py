"""Names a team's options in advice: as a script passes them, or as the flags of ``frogzmq run --team``."""

from __future__ import annotations

_FLAGS = {
    "prepare_trainer()": "frogzmq run --team",
    "TeamStrategy": "frogzmq run --team",
    "exchange=": "--exchange",
    'exchange="bf16"': "--exchange bf16",
    "exchange=QuantizedState(bits=8)": "--exchange int8",
    "exchange=QuantizedState(bits=4)": "--exchange fp4",
    "whole_batches=True": "--whole-batches",
    "whole_batches=False": "--split-batches",
    "follow=False": "--no-follow",
    "broadcast_buffers=True": "--broadcast-buffers",
}
_uses_flags = False


def use_flags() -> None:
    """Name the flags from now on, because this process's user cannot edit the program."""
    global _uses_flags
    _uses_flags = True


def option(in_script: str, as_flag: str = "") -> str:
    """Return how this process's user sets an option. ``as_flag`` is needed for text that is not listed."""
    if _uses_flags:
        return as_flag or _FLAGS[in_script]
    return in_script
