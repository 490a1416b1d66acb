"""Uploads a copy of a Trainer's files to the Hub, so that other members can continue to save meanwhile."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from transformers import trainer as trainer_module

from frogzmq.base.logs import log_routine
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.transformers.output import OutputDirectory

logger = logging.getLogger(__name__)

MAX_PENDING_UPLOADS = 4  # each has its own copy of the files


def may_queue_upload(in_progress: Any) -> bool:
    """Return whether a checkpoint may be uploaded. With ``hub_always_push``, the Trainer has no limit."""
    if in_progress is None or sum(not job.done() for job in in_progress.jobs) < MAX_PENDING_UPLOADS:
        return True
    logger.warning("This checkpoint is not uploaded, because earlier ones still are. Raise save_steps.")
    return False


def uploading_copies(directory: OutputDirectory) -> AbstractContextManager[None]:
    """Replace the Trainer's ``upload_folder``, which older releases import as a function."""
    client: Any = trainer_module.hf_api() if hasattr(trainer_module, "hf_api") else trainer_module
    return replaced(client, upload_folder=partial(_upload_copy, client.upload_folder, directory))


def _upload_copy(
    upload: Callable[..., Any], directory: OutputDirectory, *, folder_path: str, **options: Any
) -> Any:
    with ExitStack() as cleanup:
        copy = cleanup.enter_context(directory.copy_of(Path(folder_path), options.get("ignore_patterns")))
        result = upload(folder_path=str(copy), **options)
        if isinstance(result, Future):
            result.add_done_callback(partial(_end_upload, cleanup.pop_all()))
        return result


def _end_upload(cleanup: ExitStack, upload: Future[Any]) -> None:
    cleanup.close()
    if not upload.cancelled() and (error := upload.exception()) is not None:
        warn_of_failed_upload(error)


def warn_of_failed_upload(error: BaseException) -> None:
    logger.warning(
        "An upload to the Hub has failed, but its files are still in output_dir. Any member can become the "
        "leader, so each needs a token with write access. Cause: %s",
        error,
    )


def log_skipped_upload(output_dir: str) -> None:
    log_routine(
        logger,
        "This member has not uploaded the model, because the leader does that. If the leader has failed, "
        "upload it from %s with `hf upload`.",
        output_dir,
    )
