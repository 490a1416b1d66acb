"""The training loader and the scheduler that ``TeamAccelerator.prepare`` returns."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from accelerate.scheduler import AcceleratedScheduler

from frogzmq.errors import ConfigError
from frogzmq.integrations.accelerate.run import Run


class TeamLoader:
    """Stands in for Accelerate's loader ``prepared``, and has its length and attributes."""

    def __init__(self, prepared: Any, iterate: Callable[[], Iterator[Any] | None]) -> None:
        self._prepared = prepared
        self._iterate = iterate

    def __iter__(self) -> Iterator[Any]:
        return self._iterate() or iter(self._prepared)

    def __len__(self) -> int:
        return len(self._prepared)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._prepared, name)


class TeamScheduler(AcceleratedScheduler):
    """Stays put in skipped epochs. With DiLoCo, a per-step schedule follows the team's step instead."""

    def __init__(self, prepared: Any, get_run: Callable[[], Run | None]) -> None:
        super().__init__(
            prepared.scheduler, prepared.optimizers, prepared.step_with_optimizer, prepared.split_batches
        )
        self._get_run = get_run

    def step(self, *args: Any, **kwargs: Any) -> None:
        run = self._get_run()
        if run is None:
            super().step(*args, **kwargs)
        elif (batch := run.steps.batch) is None:
            if run.steps.uses_diloco or not run.is_outdated:
                super().step(*args, **kwargs)
        elif run.steps.uses_diloco and not (args or kwargs):
            run.steps.synced_schedulers.add(self.scheduler)
            if batch.ends_step:
                run.steps.advance_schedulers()
        elif batch.ends_step:
            super().step(*args, **kwargs)
        elif not (self.step_with_optimizer or batch.is_placeholder):
            raise ConfigError(
                "TeamAccelerator: With step_scheduler_with_optimizer=False, the scheduler was stepped after "
                "each batch, but members get different numbers of batches. Step it under "
                "`if accelerator.sync_gradients:`."
            )
