"""Ends a program that would not train as its user has asked."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

from frogzmq.base.platform.shell import shell_command
from frogzmq.errors import ConfigError, Mismatch

EXIT_REFUSED = 2


def refuse(text: str) -> NoReturn:
    """Print the reason and exit. ``SystemExit`` also gets past a program that catches ``Exception``."""
    print(f"frogzmq: error: {text}", file=sys.stderr, flush=True)
    raise SystemExit(EXIT_REFUSED)


@contextmanager
def refusing_unsupported() -> Iterator[None]:
    """Report a refusal without the traceback, which shows only code that the user has not written."""
    try:
        yield
    except (ConfigError, Mismatch) as error:
        refuse(str(error))


def refuse_torchrun(module: Any) -> None:
    """Patch ``torch.distributed.launcher.api``, which ``accelerate launch`` also uses for several GPUs."""

    def launch_agent(config: Any, entrypoint: Any, args: Sequence[Any], *_: Any, **__: Any) -> NoReturn:
        words = [str(word) for word in args if word != "-u"]
        inner = "a script that calls the launched function" if callable(entrypoint) else shell_command(words)
        refuse(
            "The program starts torchrun, whose ranks would be a separate job. If it does so because it sees "
            "several GPUs, add --nproc-per-node N to `frogzmq run --team`, which shows each process one GPU. "
            "To keep a configuration of Accelerate, use `frogzmq run --as-backend accelerate launch`. "
            f"Otherwise, let `frogzmq run` start what torchrun would: {inner}"
        )

    module.launch_agent = launch_agent
