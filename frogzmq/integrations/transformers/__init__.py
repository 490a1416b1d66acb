"""Runs a Hugging Face `Trainer`, or a subclass such as TRL's `SFTTrainer`, as a member of a `Team`.

Import this module before you create the `TrainingArguments`. The import removes a launcher's rank variables,
such as `RANK` and `WORLD_SIZE`, from the environment, so that Transformers creates no process group. It
also makes the `TrainingArguments` use one GPU, so that the Trainer does not use `DataParallel`.
"""

from __future__ import annotations

from typing import Any, TypeVar, cast

from frogzmq.integrations.launchers import hide_launcher
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.transformers.devices import limit_arguments_to_one_gpu
from frogzmq.integrations.versions import require_version

__all__ = ["prepare_trainer"]

require_version("transformers", (5, 10), "transformers")
hide_launcher()
limit_arguments_to_one_gpu()

TrainerType = TypeVar("TrainerType")


def prepare_trainer(trainer: TrainerType, **options: Any) -> TrainerType:
    """Make `trainer.train()` elastic and fault-tolerant, without changing what it computes.

    Every process that runs the script, on this machine or a paired one, becomes a member of one `Team`. The
    global batch is `per_device_train_batch_size` times `gradient_accumulation_steps` on any number of
    members. Faster members get a larger part of it. From the start of training, `trainer.team` is the `Team`.

    Args:
        trainer: A `transformers.Trainer`, or an instance of a subclass. It is changed in place.
        **options: The keyword options of `Team`, such as `nnodes` or `exchange`. Two defaults differ:
            `frozen` is `"verify"`, and the checkpoint is kept in `output_dir` and resumed only by
            `train(resume_from_checkpoint=True)`. In addition, `whole_batches` says whether members get only
            whole per-device batches. By default they do, unless the loss is known to be a plain mean.

    Returns:
        The same trainer.

    Raises:
        ConfigError: If an option is unknown, if the process is already part of a process group, or if the
            trainer uses a feature that a team does not support, such as FSDP or DeepSpeed.

    Example:
        ```python
        import frogzmq.integrations.transformers

        trainer = SFTTrainer(model, SFTConfig("out"), train_dataset=dataset, peft_config=LoraConfig())
        trainer = frogzmq.integrations.transformers.prepare_trainer(trainer)
        trainer.train()
        ```
    """
    from frogzmq.integrations.transformers.checks import CALLER, check_trainer
    from frogzmq.integrations.transformers.trainer import convert

    team_options = TeamOptions(CALLER, options)
    check_trainer(trainer)
    return cast(TrainerType, convert(trainer, team_options))
