"""What a worker knows about its accelerators. Asking torch is slow, so that happens in the background."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from frogzmq.base.platform.gpus import GpuReader
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import Device
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.accelerators import Inventory, Kind
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.unused_gpus import explain_unused_gpus

RETRY_INTERVAL_S = 300.0
READING_INTERVAL_S = 1.0
MAX_READING_AGE_S = 2.5  # an older reading of free GPU memory counts as unknown
FIRST_READING_TIMEOUT_S = 10.0


class FreeMemory:
    """Follows the free memory of NVIDIA GPUs in one thread, which is all that a hanging driver blocks."""

    def __init__(self) -> None:
        self._latest: tuple[float, dict[str, int]] = (0.0, {})  # with the time at which it expires
        self._has_answered = threading.Event()

    def start(self) -> None:
        """Start reading, and wait for the first answer."""
        threading.Thread(target=self._run, name="frogzmq-gpus", daemon=True).start()
        self._has_answered.wait(FIRST_READING_TIMEOUT_S)

    def by_uuid(self) -> dict[str, int]:
        """Return the free bytes of the GPUs for which the driver has answered recently."""
        expires_at, free = self._latest
        return free if time.monotonic() < expires_at else {}

    def _run(self) -> None:
        reader = GpuReader()
        try:
            while (gpus := reader.read()) is not None:
                free = {gpu.uuid: gpu.free_bytes for gpu in gpus if gpu.uuid}
                self._latest = (time.monotonic() + MAX_READING_AGE_S, free)
                self._has_answered.set()
                time.sleep(READING_INTERVAL_S)
        finally:
            self._has_answered.set()


class DeviceCache:
    """Caches torch's answers for a worker with the variables ``env``. Any thread may call the methods."""

    def __init__(self, env: Mapping[str, str]) -> None:
        self.problem = ""  # why jobs cannot use the machine's GPUs
        self._env = env
        self._lock = threading.RLock()
        self._counts: dict[frozenset[tuple[str, str]], Future[int]] = {}
        self._inventory: Future[Inventory] | None = None
        self._retry_at: float | None = None  # set by a failure
        self._free_memory = FreeMemory()

    def count(self, env: Mapping[str, str]) -> Future[int]:
        """Count the accelerators that the variables in ``env`` select. A failed count is repeated."""
        selection = frozenset(item for item in env.items() if accelerators.selects_devices(item[0]))
        with self._lock:
            if selection not in self._counts or _has_failed(self._counts[selection]):
                job_env = {**self._env, **dict(selection)}
                self._counts[selection] = in_background(lambda: accelerators.count(job_env))
            return self._counts[selection]

    def inventory(self) -> Future[Inventory]:
        """Count and describe the worker's accelerators. A failed count is repeated."""
        with self._lock:
            if self._inventory is None or _has_failed(self._inventory):
                self._inventory = in_background(self._take_inventory)
            return self._inventory

    def devices(self) -> list[Device] | None:
        """Return the accelerators: None until the first count has ended, and none until one has succeeded."""
        with self._lock:
            future = self._inventory
            if future is None or (self._retry_at is not None and time.monotonic() >= self._retry_at):
                future = self.inventory()
            if future.done() and not future.exception():
                return self._with_free_memory(future.result())
            return None if self._retry_at is None else []

    def _with_free_memory(self, inventory: Inventory) -> list[Device]:
        free = self._free_memory.by_uuid()
        devices = list(inventory.devices)
        for index, uuid in enumerate(inventory.uuids):
            devices[index] = devices[index].model_copy(update={"free_bytes": free.get(uuid)})
        return devices

    def _explain(self, count: int, failure: Exception | None = None) -> str:
        """Return why jobs cannot use the GPUs. ``failure`` is the error that counting them has raised."""
        try:
            finding = explain_unused_gpus(self._env)
        except Exception as error:
            finding, failure = None, failure or error
        if finding is not None and (finding.state == "bad" or not count):  # its GPUs may not be NVIDIA's
            problem = finding.text
        elif isinstance(failure, ConfigError):
            problem = str(failure)
        elif failure is not None:
            problem = f"Examining the GPUs raised {failure!r}. Run `frogzmq doctor --device` there."
        else:
            return ""
        return limits.clip(f"{problem} After a repair, repeat `frogzmq add`, or restart the worker.")

    def _take_inventory(self) -> Inventory:
        try:
            inventory = self._ask_torch()
        except Exception as error:
            self.problem = self._explain(0, error)
            self._retry_at = time.monotonic() + RETRY_INTERVAL_S
            raise
        self.problem = self._explain(len(inventory.devices))
        return inventory

    def _ask_torch(self) -> Inventory:
        count = self.count(self._env).result()
        inventory = Inventory(Kind.CUDA, [Device(name=f"GPU {index}") for index in range(count)])
        with suppress(ConfigError):
            if count and len((described := accelerators.describe(self._env)).devices) == count:
                inventory = described
        if inventory.kind is Kind.CUDA and any(inventory.uuids):
            self._free_memory.start()
        return Inventory(
            inventory.kind, inventory.devices[: limits.DEVICES], inventory.uuids[: limits.DEVICES]
        )


def _has_failed(future: Future[Any]) -> bool:
    return future.done() and future.exception() is not None
