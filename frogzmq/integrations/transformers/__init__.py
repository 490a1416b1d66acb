"""Runs a Hugging Face `Trainer`, or a subclass such as TRL's `SFTTrainer`, as a member of a `Team`.

Import this module before you create the `TrainingArguments`. The import removes a launcher's rank variables,
such as `RANK` and `WORLD_SIZE`, from the environment, so that Transformers creates no process group. It
also makes the `TrainingArguments` use one GPU, so that the Trainer does not use `DataParallel`.

A DDP script that needs only `load_model` or `merge_adapter` imports them after its process group exists.
"""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar, cast

from frogzmq.integrations.launchers import hide_launcher
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.transformers.devices import limit_arguments_to_one_gpu
from frogzmq.integrations.turns import patch_main_process_first
from frogzmq.integrations.versions import require_version

__all__ = ["load_model", "merge_adapter", "prepare_trainer"]

require_version("transformers", (5, 6), "transformers")
hide_launcher()
limit_arguments_to_one_gpu()
patch_main_process_first(import_module("transformers.training_args").TrainingArguments)
if find_spec("accelerate") is not None:
    patch_main_process_first(import_module("accelerate.state").PartialState)

TrainerType = TypeVar("TrainerType")


def load_model(model_class: Any, pretrained_model_name_or_path: Any, *args: Any, **kwargs: Any) -> Any:
    """Load a model like `from_pretrained`, even if it does not fit in memory, to train an adapter on it.

    The model is loaded onto this process's GPU, or onto the CPU if there is none. If it fits, it has ordinary
    tensors. Otherwise some of its blocks stay in RAM or on disk, and are read while the previous block
    computes. The results are the same, but those weights are read-only. No team is needed.

    Args:
        model_class: A class with `from_pretrained`, such as `AutoModelForCausalLM`.
        pretrained_model_name_or_path: A name on the Hugging Face Hub, or a directory.
        *args: The positional arguments of `from_pretrained`.
        **kwargs: The keyword arguments of `from_pretrained`. Three have a narrower meaning. `max_memory`,
            such as `{0: "8GiB", "cpu": "24GiB"}` or one size for the training device, replaces the budgets
            that follow from the free memory. `device_map` must name a single device. `offload_folder` is the
            directory for converted weights that stay on disk, and defaults to `HF_HOME`.

    Returns:
        What `from_pretrained` returns.

    Raises:
        ConfigError: If an argument is invalid, if not even the embeddings and two blocks fit, or if the
            model does not fit and has a quantization other than bitsandbytes' 4 bits.
        StoreFull: If the disk has too little space for the converted weights.

    Example:
        ```python
        from frogzmq.integrations.transformers import load_model, prepare_trainer

        four_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        model = load_model(AutoModelForCausalLM, name, quantization_config=four_bits)
        trainer = prepare_trainer(SFTTrainer(model, config, train_dataset=dataset, peft_config=LoraConfig()))
        ```
    """
    from frogzmq.integrations.transformers import loading

    return loading.load_model(model_class, pretrained_model_name_or_path, *args, **kwargs)


def merge_adapter(
    adapter: str | os.PathLike[str],
    output: str | os.PathLike[str],
    *,
    base: str | os.PathLike[str] | None = None,
    model_class: Any = None,
    **from_pretrained_kwargs: Any,
) -> Path:
    """Merge a saved PEFT adapter into its base model, even if that does not fit in memory.

    The result computes what the trained model did, and loads without PEFT. It has the adapter's tokenizer
    and the base's other files. It is computed on the CPU, which holds only the embeddings, the head, the
    adapter and a few blocks at a time. `frogzmq model merge` does the same.

    Args:
        adapter: The adapter's directory, or its name on the Hugging Face Hub.
        output: A new or empty directory. It gets its files only when all of them are complete.
        base: The base model's name or directory. The default is the one that the adapter names. If it is
            quantized, the result is not.
        model_class: A class with `from_pretrained`. The default is the class that was trained.
        **from_pretrained_kwargs: The options for loading the base, such as `dtype`. `offload_folder` is as
            in `load_model`, and `device_map` and `max_memory` are ignored. A 4-bit `quantization_config`
            quantizes the result. If the adapter was not trained with a frogzmq integration, repeat any
            changes to the config, such as `id2label`.

    Returns:
        The directory `output`.

    Raises:
        ConfigError: If `output` is not empty, if the adapter or the base cannot be read, if they do not
            match, or if this kind of adapter or quantization cannot be merged block by block.
        StoreFull: If the disk has too little space for the result.

    Example:
        ```python
        from frogzmq.integrations.transformers import merge_adapter

        trainer.save_model("adapter")
        merge_adapter("adapter", "merged")
        model = AutoModelForCausalLM.from_pretrained("merged")
        ```
    """
    from frogzmq.integrations.transformers import merging

    base_name = None if base is None else os.fspath(base)
    merging.merge_adapter(os.fspath(adapter), Path(output), base_name, model_class, **from_pretrained_kwargs)
    return Path(output)


def prepare_trainer(trainer: TrainerType, **options: Any) -> TrainerType:
    """Make `trainer.train()` elastic and fault-tolerant, without changing what it computes.

    Every process that runs the script, on this machine or a paired one, becomes a member of one `Team`. The
    global batch is `per_device_train_batch_size` times `gradient_accumulation_steps` on any number of
    members. Faster members get a larger part of it. From the start of training, `trainer.team` is the `Team`.

    Args:
        trainer: A `transformers.Trainer`, or an instance of a subclass. It is changed in place.
        **options: The keyword options of `Team`, such as `nnodes` or `exchange`. Two defaults differ:
            `frozen` is `"verify"`, and the checkpoint is kept in `output_dir`, unless `save_strategy` is
            `"no"`. In addition, `whole_batches` says whether members get only whole per-device batches. By
            default they do, unless the loss is known to be a plain mean over the global batch.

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
    from frogzmq.integrations.transformers.checks import CALLER, check_trainer, divides_prompts
    from frogzmq.integrations.transformers.online.trainer import OnlineTeamTrainer
    from frogzmq.integrations.transformers.trainer import TeamTrainer, convert

    team_options = TeamOptions(CALLER, options)
    check_trainer(trainer, team_options.uses_diloco)
    team_class = OnlineTeamTrainer if divides_prompts(trainer, team_options.uses_diloco) else TeamTrainer
    return cast(TrainerType, convert(trainer, team_options, team_class))
