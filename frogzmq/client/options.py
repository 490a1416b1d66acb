"""``frogzmq.Options``: the options of a process group.

This module does not import torch, so an ``Options`` object can be part of a training configuration.
Configurations get pickled into checkpoints, and pickles refer to this module by name, so it must not be
moved.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import group_options, suggestion
from frogzmq.fabric.wire.messages.groups import GroupOptions

OPTION_NAMES = ("mode", "order", "receipts", "verify")


@dataclass(init=False, slots=True, unsafe_hash=True)
class Options:
    """Options for one process group, passed as `pg_options` to `init_process_group` or `new_group`.

    All ranks of a group must use the same values. An option that is `None` takes its value from the
    environment when the group is created. `pg_options` also accepts a dict with the same keys.

    Args:
        mode: Which machines do the reduction. All modes give bitwise identical results. With `"shard"`, each
            machine reduces one range of the tensor and distributes the result, which sends the fewest bytes.
            With `"faithful"`, every machine receives all contributions and reduces them itself, which has the
            lowest latency. `"auto"` chooses for each operation, based on its size and the number of machines.
            Defaults to `FROGZMQ_MODE`, or `"auto"` if that is not set.
        order: The order in which contributions are reduced, which determines the floating-point result.
            `"machine"` first reduces the ranks of each machine and then reduces across machines. `"rank"`
            reduces in rank order, regardless of where the ranks run. `"gloo"` reproduces the results of
            PyTorch's Gloo backend. Defaults to `FROGZMQ_ORDER`, or `"machine"` if that is not set.
        receipts: Whether to record a receipt (digests of the inputs and the result) for every operation.
            Defaults to `FROGZMQ_RECEIPTS`, or `False` if that is not set.
        verify: Whether to compare the receipts of all machines before an operation completes. If they differ,
            every rank raises `IntegrityError`. Implies `receipts`. Defaults to `FROGZMQ_VERIFY`, or `False`
            if that is not set.

    Raises:
        ConfigError: An option is unknown or has an invalid value. The message lists what is allowed.

    Example:
        ```python
        import torch.distributed as dist

        import frogzmq

        dist.init_process_group("frogzmq", pg_options=frogzmq.Options(mode="shard", order="rank"))
        verified = dist.new_group(pg_options=frogzmq.Options(verify=True))
        ```
    """

    mode: str | None
    order: str | None
    receipts: bool | None
    verify: bool | None

    def __init__(
        self,
        mode: str | None = None,
        order: str | None = None,
        receipts: bool | None = None,
        verify: bool | None = None,
        **unknown: object,
    ) -> None:
        for name in unknown:
            raise ConfigError(
                f"frogzmq.Options has no option {name!r}{suggestion(name, OPTION_NAMES)}. Valid options are: "
                f"{', '.join(OPTION_NAMES)}."
            )
        self.mode = mode
        self.order = order
        self.receipts = receipts
        self.verify = verify
        # Validate the arguments now, so that an error points at the caller's line. Values from the
        # environment are validated when the group is created.
        self.resolve({})

    def resolve(self, env: Mapping[str, str] | None = None) -> GroupOptions:
        """Return the effective options, with unset ones filled in from the environment and the defaults.

        Args:
            env: Environment variables to use instead of `os.environ`.

        Returns:
            An object with the same four attributes, none of which is `None`.

        Raises:
            ConfigError: An option or an environment variable has an invalid value.
        """
        return group_options(env, self.mode, self.order, self.receipts, self.verify)

    def __repr__(self) -> str:
        return f"frogzmq.Options({', '.join(f'{name}={getattr(self, name)!r}' for name in OPTION_NAMES)})"


def options_from(pg_options: object) -> Options:
    """Convert a ``pg_options`` argument, which may be ``Options``, a mapping or None, to ``Options``."""
    if pg_options is None:
        return Options()
    if isinstance(pg_options, Options):
        return pg_options
    if isinstance(pg_options, Mapping):
        return Options(**{str(name): value for name, value in pg_options.items()})
    raise ConfigError(
        f"pg_options must be a frogzmq.Options or a dict with keys from {', '.join(OPTION_NAMES)}, "
        f"but got {type(pg_options).__name__}."
    )
