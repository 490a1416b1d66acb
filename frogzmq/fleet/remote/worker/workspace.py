"""The files of one job: its working directory, shared data, environment and output. These methods block."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

from frogzmq.base.files import describe_os_error, disk_of, expand_path
from frogzmq.base.platform import files
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.client import job_metrics
from frogzmq.fabric.client.project_files import mark_written
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.config import (
    GPU_INDICES_VARIABLE,
    HOMES_DIRECTORY,
    JOB_HOME_FILE,
    MEMORY_SHARE_VARIABLE,
    job_files_dir,
)
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import Device, JobSpec
from frogzmq.fleet.local.scripts import names_command
from frogzmq.fleet.remote import accelerators, environments, huggingface
from frogzmq.fleet.remote.accelerators import Inventory
from frogzmq.fleet.remote.worker import spare_space
from frogzmq.fleet.remote.worker.build import with_build
from frogzmq.fleet.remote.worker.checkouts import CheckoutCache
from frogzmq.fleet.remote.worker.devices import DeviceCache
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.homes import Homes, move_content
from frogzmq.fleet.remote.worker.outputs import Outputs
from frogzmq.fleet.remote.worker.processes import Installation
from frogzmq.fleet.remote.worker.records import JobRecord
from frogzmq.fleet.remote.worker.shipped import ShippedFiles
from frogzmq.fleet.remote.worker.synced import SyncedOutput
from frogzmq.fleet.remote.worker.validation import resolve_inside

T = TypeVar("T")

POLL_INTERVAL_S = 0.02


class Resources:
    """What the jobs of a worker share. ``directory`` is the worker's own, and ``env`` its environment.

    ``build`` is the directory with its copy of frogzmq, if it has one.
    """

    def __init__(
        self, directory: Path, runtime_dir: Path, env: Mapping[str, str], build: Path | None = None
    ) -> None:
        self.directory = directory
        self.runtime_dir = runtime_dir
        self.build = build
        self.env = with_build(env, build)
        if path := env.get("FROGZMQ_CONFIG"):  # jobs have another working directory
            self.env["FROGZMQ_CONFIG"] = os.fspath(expand_path(path, env).absolute())
        self.store = Store.of_peer(runtime_dir, env)
        self.checkouts = CheckoutCache(directory / "checkouts", self.store)
        self.homes = Homes(directory / HOMES_DIRECTORY, directory / "jobs", self.store)
        self.environments_dir = directory / "environments"
        self.accelerators = DeviceCache(self.env)

    def evict(self) -> bool:
        """Free space on the worker's disk by evicting what no job uses. Return False if nothing is left."""
        caches: list[Callable[[], bool]] = [
            self.checkouts.shrink,
            self.homes.shrink,
            partial(environments.shrink, self.environments_dir),
        ]
        if disk_of(self.store.directory).mount == disk_of(self.directory).mount:
            caches.append(self.store.shrink)
        for shrink in caches:
            with suppress(FrogError, OSError):
                if shrink():
                    return True
        return False

    def refresh_peer(self) -> None:
        """Have the peer serve new content at once. Otherwise it denies the first query for it."""
        if is_listening(self.runtime_dir):  # a StoreClient would start one
            with suppress(FrogError), StoreClient(self.runtime_dir, self.env, persistent=True) as client:
                client.refresh()

    def devices(self) -> list[Device] | None:
        """Return the worker's accelerators, or None until they are known. This never blocks."""
        return self.accelerators.devices()


class Workspace:
    """A job's directory. ``note`` adds a line to its log, and ``report`` sets its progress."""

    def __init__(
        self,
        directory: Path,
        spec: JobSpec,
        resources: Resources,
        note: Callable[[str], None],
        report: Callable[[str, int, int], None],
    ) -> None:
        self.cancel = threading.Event()
        self.has_files = False
        self._directory = directory
        self._spec = spec
        self._resources = resources
        self._note = note
        self._report = report
        self._inputs = ExitStack()  # holds them until the job has ended
        self._shipped = ShippedFiles(spec, resources.store)
        self.outputs = Outputs(directory, spec, resources.store)
        self.synced = SyncedOutput(directory, spec, resources.store)

    @property
    def _root(self) -> Path:
        return job_files_dir(self._directory)

    def prepare(self, record: JobRecord) -> Installation:
        """Fetch the files and install the dependencies. Once the job has run, its files stay as they are."""
        launcher, devices = peer_id_of(record.order.sender), record.devices
        spec = self._spec
        resources = self._resources
        env = {**resources.env, **spec.env, "FROGZMQ_RUNTIME_DIR": os.fspath(resources.runtime_dir)}
        env = with_build(env, resources.build)  # the job may set PYTHONPATH too
        count = None if spec.nproc or devices else resources.accelerators.count(env)
        inventory = resources.accelerators.inventory() if devices else None
        downloader = Downloader(
            resources.store,
            resources.runtime_dir,
            resources.env,
            [launcher, *spec.keepers],
            spec.workers,
            self.cancel,
            self._report,
            self._note,
        )
        if spec.output:
            spare_space.allocate(resources.directory)
        models = self._fetch_files(downloader, record)
        self.has_files = True
        env |= huggingface.prepare_cache(self._directory / "hf", models, env)
        is_command = not spec.module and names_command(self._root, spec.script)
        script = None if spec.module or is_command else self._root / spec.script
        if script is not None and not script.exists():
            raise ConfigError(f"The script {spec.script} is not among the files that were shipped.")
        self._report("Preparing the Python environment.", 0, 0)
        python = environments.prepare(
            self._root,
            script,
            resources.environments_dir,
            env,
            self._note,
            self.cancel,
            local=spec.local_environment,
            data=[name for name in (spec.output, *(share.name for share in spec.shares)) if name],
            holds=self._inputs,
        )
        if is_command:
            environments.require_command(spec.script, python, self._root, spec.local_environment)
        env |= environments.variables(python, self._root, env)
        env |= self.synced.prepare(env)
        self._report("Counting the accelerators.", 0, 0)
        nproc = (spec.nproc or len(devices)) if count is None else self._default_nproc(count, downloader)
        if inventory is not None:
            env = _limit_to_devices(env, self._wait_for(inventory, downloader), devices, nproc)
        return Installation(python, env, nproc)

    def _wait_for(self, future: Future[T], downloader: Downloader) -> T:
        while not future.done():
            self.cancel.wait(POLL_INTERVAL_S)
            downloader.check_canceled()
        return future.result()

    def _default_nproc(self, count: Future[int], downloader: Downloader) -> int:
        try:
            return max(self._wait_for(count, downloader), 1)
        except ConfigError as error:
            self._note(f"{error} Running one process. To run more, launch the job with --nproc-per-node.")
            return 1

    def _fetch_files(self, downloader: Downloader, record: JobRecord) -> dict[str, Path]:
        """Fill the working directory, and return the paths of the models by name."""
        spec, cache = self._spec, self._resources.checkouts
        self._inputs.enter_context(cache.reserve([model.digest for model in spec.models]))
        for digest in spec.digests:  # other workers fetch them from here
            self._inputs.enter_context(self._resources.store.hold(digest))
        if not record.starts:
            self._fill_home(downloader, record)
        if not self._root.is_dir():
            raise ConfigError("The job's working directory is not a directory.")
        return {model.name: cache.get(model.digest, model.name, downloader) for model in spec.models}

    def _fill_home(self, downloader: Downloader, record: JobRecord) -> None:
        spec, homes = self._spec, self._resources.homes
        homes.take(self._directory, peer_id_of(record.order.sender), spec)
        if record.follows:
            self._take_over_results(self._directory.with_name(record.follows))
        self._shipped.write(self._root, downloader, homes.make_space, self._note)
        for path in spec.written_files:
            mark_written(self._root / path)
        if record.resumes and spec.output:
            self._copy_output(self._directory.with_name(record.resumes))
        elif spec.attempt and spec.attempt.number > 1:
            self._note(f"Attempt {spec.attempt.number} starts from the shipped files on this machine.")

    def _take_over_results(self, earlier: Path) -> None:
        """Move an earlier job's fetched results here. A copy in the store lets users fetch them again."""
        record, store = JobRecord.load(earlier), self._resources.store
        source = Path(os.path.realpath(job_files_dir(earlier)), self._spec.output)
        if record and record.results and os.path.realpath(source) == os.fspath(source):
            with suppress(OSError, FrogError):  # they are written again
                store.own_chunks(record.results.content)
                move_content(store, source, self._root, self._spec.output)

    def _copy_output(self, earlier: Path) -> None:
        """Copy the output of the attempt in ``earlier``. Moving it would lose it if this one cannot start."""
        source = resolve_inside(job_files_dir(earlier), self._spec.output)
        if not source.exists():
            return
        self._note(f"{self._spec.output} has the files of the interrupted attempt, so the script can resume.")
        target = resolve_inside(self._root, self._spec.output)
        files.remove_tree(target)
        if source.is_dir():
            shutil.copytree(source, target, symlinks=True, copy_function=_copy_regular_file)
        else:
            _copy_regular_file(os.fspath(source), os.fspath(target))
        for pattern in (job_metrics.FILE_NAME, job_metrics.UNSAVED_FILE_NAME):
            for path in earlier.glob(pattern):
                shutil.copy2(path, self._directory)

    def explain_failure(self) -> None:
        """Log a possible cause of the script's failure that its user has not chosen: the offline mode."""
        env = {**self._resources.env, **self._spec.env}
        if self._spec.models and huggingface.OFFLINE_VARIABLE not in env:
            self._note(huggingface.OFFLINE_NOTICE)

    def collect(self, *, has_run: bool) -> tuple[str, int]:
        """Release the home and the inputs of a job that has ended. Return ``Outputs.summarize_others``."""
        with self._inputs:
            try:
                if has_run and self.outputs.has_results:
                    self.outputs.copy_linked_files(self._directory / "copies", self._note)
            except (ConfigError, OSError) as error:
                cause = f"{describe_os_error(error, self._root)}." if isinstance(error, OSError) else error
                self._note(
                    f"Warning: The results may be incomplete, because their links were not copied: {cause}"
                )
            if has_run and (self._directory / JOB_HOME_FILE).exists():
                self.outputs.leave_home(self._shipped)
            files.remove(self._directory / JOB_HOME_FILE)
            self._shipped.forget()
            if has_run and self._spec.output and not self.outputs.has_results:
                self._note(f"The job did not create its output directory, {self._spec.output}.")
            return self.outputs.summarize_others() if has_run and self._root.is_dir() else ("", 0)

    def trim(self, *, keeps_results: bool, keeps_other_files: bool) -> None:
        """Delete the directories in the job's directory, except what has not been fetched."""
        if not keeps_results:
            with suppress(OSError):  # so that a crash cannot leave a part of them to be fetched
                self.outputs.move_results_to(self._directory / "deleted")
        for path in list(self._directory.glob("*")):
            is_needed = path == self._root and (keeps_results or keeps_other_files)
            if (path.is_dir() or path.name == "deleted") and not is_needed:
                files.remove_tree(path)

    def delete_files(self) -> None:
        """Delete everything but the job's record."""
        self.synced.release()
        with suppress(OSError):  # so that a crash cannot leave a part of the results to be fetched
            files.replace(self._root, self._directory / "deleted")
        for path in list(self._directory.glob("*")):
            if path.suffix != ".json":
                files.remove_tree(path)


def _copy_regular_file(source: str, target: str) -> None:
    """Copy a file, unless it is a socket or a pipe that a killed process has left."""
    if os.path.isfile(source):
        shutil.copy2(source, target)


def _limit_to_devices(
    env: Mapping[str, str], inventory: Inventory, devices: Sequence[int], nproc: int
) -> dict[str, str]:
    """Return the environment of a job that gets ``devices``, and the same fraction of the cores and RAM."""
    mask = accelerators.mask(inventory, devices, env)
    mask[GPU_INDICES_VARIABLE] = ",".join(map(str, devices))
    threads = usable_cpu_count() * len(devices) // (len(inventory.devices) * nproc)
    share = f"{len(devices) / len(inventory.devices):.2%}"
    return {"OMP_NUM_THREADS": str(max(threads, 1)), MEMORY_SHARE_VARIABLE: share, **env, **mask}
