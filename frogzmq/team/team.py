"""``frogzmq.Team``, the public interface for elastic, fault-tolerant training."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Literal, Protocol, runtime_checkable
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.backend import lone_ranks
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import derive_job_name, qualify_job_name
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.script_metrics import named_values
from frogzmq.fabric.config import as_range, environment
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.wire.messages.heartbeats import StopRequest
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position
from frogzmq.hooks import QuantizedState, Report
from frogzmq.streaming.collector import is_streamable
from frogzmq.team.batches import Batches
from frogzmq.team.context import current_context
from frogzmq.team.data.batching import Batcher
from frogzmq.team.data.sources import make_source
from frogzmq.team.diloco.loop import DiLoCoLoop
from frogzmq.team.division import BatchSizes, Division, as_division, check_integer
from frogzmq.team.evaluation import UNNAMED, Evaluation, UndividedEvaluation, modules_of
from frogzmq.team.gradients.loop import GradientLoop
from frogzmq.team.launch.machines import Launch
from frogzmq.team.launch.names import team_name
from frogzmq.team.loop import NOT_JOINED, LoopPlan, TrainingLoop
from frogzmq.team.member import MemberOptions
from frogzmq.team.metrics import as_weight
from frogzmq.team.predictions import Prediction
from frogzmq.team.protocol.encodings import BFLOAT16_BITS
from frogzmq.team.protocol.requirements import MachineRange
from frogzmq.team.setup.fields import config_settings, portable_settings
from frogzmq.team.state.best import BestWeights
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.decision import Resume
from frogzmq.team.state.shared import SharedState

# The (thread, job) of every iterator that is still referenced. A notebook can keep an abandoned one alive.
_iterators: WeakKeyDictionary[Batches, tuple[int, str]] = WeakKeyDictionary()


@runtime_checkable
class OuterExchange(Protocol):
    """The interface of ``frogzmq.diloco.DiLoCo``. Importing that class here would be circular."""

    report: Report

    def for_team(self, model: nn.Module) -> OuterSettings: ...


def _check_choice(name: str, value: object, *choices: object) -> None:
    if value not in choices:
        allowed = f"{', '.join(map(repr, choices[:-1]))} or {choices[-1]!r}"
        raise ConfigError(f"Team: {name}={value!r} is not allowed. It must be {allowed}.")


def _check_options(
    alone: object, timeout: object, checkpoint: object, exchange: object, config: object
) -> None:
    _check_choice("alone", alone, "continue", "wait")
    if not (isinstance(timeout, int | float) and 0 < timeout <= 1e9):
        raise ConfigError(
            f"Team: timeout={timeout!r} is not allowed. It must be a number of seconds, greater than 0 "
            "and at most 1e9."
        )
    if not isinstance(checkpoint, Checkpoint | str | os.PathLike | None):
        raise ConfigError(
            f"Team: checkpoint={checkpoint!r} is not allowed. Pass a directory or a frogzmq.Checkpoint."
        )
    if exchange != "bf16" and not isinstance(exchange, QuantizedState | OuterExchange | None):
        raise ConfigError(
            f"Team: exchange={exchange!r} is not allowed. Pass 'bf16', or an instance of QuantizedState or "
            "DiLoCo."
        )
    if hasattr(type(config), "load_state_dict"):
        raise ConfigError(
            "Team: config= is for fixed settings, so this object's state would be neither shared nor saved. "
            "Pass it under another keyword, or pass its state_dict() as config."
        )


class Team:
    """Elastic, fault-tolerant data-parallel training on machines of different speeds.

    A `Team` replaces `init_process_group`, `DistributedDataParallel` and the `DataLoader`. Every process that
    runs the same job, on this machine, a paired one or another node of its launch, is a *member*, and
    members can join, leave or fail at any time. A joining member fetches the training state from the others.
    If a member fails, the survivors finish the step and its samples are rescheduled. Faster members get a
    larger part of each batch.

    The process joins the team when it starts iterating over `batches`. Every member holds the whole model and
    needs the whole dataset. Sparse gradients and FSDP are not supported.

    Args:
        model: The model, not wrapped in `DistributedDataParallel`.
        optimizer: The model's optimizer.
        *more: Other objects that have `state_dict` and `load_state_dict` and change during training, such as
            a scheduler, a `GradScaler` or `BestWeights`. Their checkpoint keys are `part3`, `part4` and so
            on. They are not allowed with DiLoCo.
        job: The name by which members find each other. Defaults to the launcher's `--job` or `--rdzv-id`, and
            otherwise to the script's file name and a digest of its arguments. Under torchrun, Slurm and Ray,
            the default also identifies the launch. With a name, members may differ in arguments and code.
        nnodes: The number of machines, or a range such as `"2:8"`. With fewer, the team waits. Machines
            beyond the maximum wait on standby. Defaults to the launcher's `--nnodes`, then to that of the
            other members, and otherwise to any number.
        checkpoint: A directory on this machine, or a `Checkpoint` to choose the interval. A directory is
            written every 60 seconds, or less often if the state is large.
        resume: Overrides the default, which is to continue the unfinished run that has this command and these
            settings, to refuse if only its code or data have changed, and otherwise to begin a new run.
            `"always"` continues this command's unfinished run, or else the latest run, with the script's
            settings. `"never"` starts over. `"unfinished"` is like the default, but also continues where the
            code cannot be compared, as in a notebook. `frogzmq run --new` and `--resume` take precedence.
        alone: What to do after losing half of the members or more, as in a network partition. With
            `"continue"`, each side keeps training, and the side with fewer steps rolls back when they
            reconnect. With `"wait"`, such a side waits. Members that left their loop do not count as lost.
        timeout: The number of seconds without a completed step after which `DeadlineExceeded` is raised. A
            member that keeps the others waiting for this long is dropped until it recovers.
        exchange: How to reduce traffic on slow links: `"bf16"` to send float32 gradients as bfloat16, a
            `QuantizedState` to quantize them, or a `DiLoCo` to synchronize only occasionally. All three
            change the result. By default, exact gradients are averaged in every step.
        config: Settings that identify the experiment, such as a dict, a dataclass or an `argparse.Namespace`.
            A member with a different `config` is refused. Leave out values that depend on the machine.
        frozen: How to treat the parameters that are frozen now, such as the base model of a LoRA adapter.
            With `"share"`, they are saved in checkpoints, and a joining member's are replaced by the team's.
            With `"verify"`, they are only compared by digest, and a member or checkpoint with different
            ones is refused. Adapters, newly initialized layers of a Transformers model, and parameters that
            are frozen, unfrozen or modified later are always shared. The default is `"verify"` for a model
            from `load_model`, and `"share"` for any other.
        follow: Whether this member may become a *follower* if its link or its slowness costs the team more
            time than its work saves. No step waits for a follower. It replays the results, and works again
            when the team needs it. This does not change the global batches, and does not apply to DiLoCo.
        broadcast_buffers: Whether the forward pass may change buffers from a member's own samples, as a
            codebook or a queue does. As in DDP, all members then adopt one member's buffers in every step,
            so the result differs from a single process's. By default, such a loop is refused, except for
            normalization statistics and non-persistent buffers.
        **named: Like `more`, with the keyword as the checkpoint key.

    Attributes:
        model (nn.Module): The model that was passed in.

    Raises:
        ConfigError: If an argument is invalid, if a state dict holds a value that cannot be sent to another
            machine, or if `frozen` is `"verify"` and an object cannot load its own state dict.

    Example:
        ```python
        team = frogzmq.Team(model, optimizer, scheduler, checkpoint="out/checkpoint")
        for x, y in team.batches(dataset, global_batch_size=256, epochs=10):
            team.backward(loss_fn(model(x), y))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        ```
    """

    def __init__(  # noqa: PLR0913  the options are independent keywords
        self,
        model: nn.Module,
        optimizer: Any,
        *more: Any,
        job: str | None = None,
        nnodes: int | str | None = None,
        checkpoint: Checkpoint | str | os.PathLike[str] | None = None,
        resume: Literal["always", "never", "unfinished"] | None = None,
        alone: Literal["continue", "wait"] = "continue",
        timeout: float = 1800.0,
        exchange: Literal["bf16"] | QuantizedState | OuterExchange | None = None,
        config: Any = None,
        frozen: Literal["share", "verify"] | None = None,
        follow: bool = True,
        broadcast_buffers: bool = False,
        **named: Any,
    ) -> None:
        _check_options(alone, timeout, checkpoint, exchange, config)
        if frozen is None:
            frozen = "verify" if isinstance(model, nn.Module) and is_streamable(model) else "share"
        _check_choice("resume", resume, "always", "never", "unfinished", None)
        _check_choice("frozen", frozen, "share", "verify")
        _check_choice("follow", follow, True, False)
        _check_choice("broadcast_buffers", broadcast_buffers, True, False)
        if isinstance(exchange, OuterExchange) and (more or named):
            raise ConfigError(
                "Team: With DiLoCo, each member steps at its own pace, so schedulers and other state cannot "
                "be shared, including BestWeights. Pass only the model and the optimizer, and set the "
                "learning rate from team.step."
            )
        self._exchange = exchange
        self._broadcast_buffers = broadcast_buffers
        self.model = model
        others = {"optimizer": optimizer} | {f"part{index}": part for index, part in enumerate(more, 3)}
        self._state = SharedState(model, others | named, verify_frozen=frozen == "verify")
        machine_range = None
        if nnodes is not None:
            machine_range = as_range(str(nnodes), "Team: nnodes")
        elif machines := environment().get("FROGZMQ_NNODES"):
            machine_range = as_range(machines, "FROGZMQ_NNODES")
        name = team_name(job)
        lone_ranks.on_team_created()
        self._options = MemberOptions(
            job=derive_job_name("team", qualify_job_name(name.text)),
            timeout_s=float(timeout),
            requirement=MachineRange(majority=alone == "wait"),
            machines=machine_range,
            checkpoint=Checkpoint(checkpoint) if isinstance(checkpoint, str | os.PathLike) else checkpoint,
            launch=Launch(name, float(timeout)),
            may_follow=follow,
            resume=Resume(resume),
        )
        if self._options.checkpoint is not None:
            CheckpointFiles(self._options.checkpoint.folder).claim()
        self._settings = config_settings(config) | self._state.settings
        if machine_range is not None:
            self._settings["nnodes"] = "{}:{}".format(*machine_range)
        self._loop: TrainingLoop | None = None
        self._skipped = (0, 0, 0)  # the arguments of ``_skip_to``
        self._evaluated_step: int | None = None  # of the latest call of ``evaluate``
        self._attach_best_weights()

    def _attach_best_weights(self) -> None:
        for part in self._state.parts.values():
            if isinstance(part, BestWeights):
                part._attach(self, self._state.parts)

    def batches(
        self,
        dataset: Any,
        global_batch_size: int | None = None,
        epochs: int | None = None,
        *,
        steps: int | None = None,
        shuffle: bool = True,
        seed: int | None = None,
        micro_batch_size: int | None = None,
        whole_batches: bool | Division = False,
        accumulation_steps: int | None = None,
        **loader: Any,
    ) -> Batches:
        """Join the team and iterate over this member's part of each batch.

        Call this once, for all epochs. Iteration starts at the team's current step and stops after `epochs`
        or `steps`, whichever comes first, or after one epoch if neither is given. All members then leave the
        loop with identical state.

        For each batch, call `team.backward(loss)` or `loss.backward()` once on the mean loss, and
        `zero_grad()` once. When the backward pass returns, the gradients are the mean over all members'
        samples. Change the training state only after that, and in the same way on all members. To skip a
        batch, use `continue` before the backward pass.

        The global random number generators of torch, NumPy and `random` are reseeded in every step: for each
        member separately before the backward pass, and, except with DiLoCo, equally on all members after it.

        If the loop was interrupted, for example in a notebook, calling this again continues it.

        A local batch can have any size up to `global_batch_size`. A member that is catching up, or has no
        samples in a small step, gets a placeholder batch, usually of one or two samples, that does not count.

        A batch is split only if the team knows how its loss recombines. Otherwise, batches stay whole, and a
        step that was split is undone and repeated. BatchNorm sees only a share unless batches are whole.

        Args:
            dataset: A map-style dataset or an `IterableDataset`, identical on all members. Every member reads
                all of an iterable dataset and keeps its part, so it must yield the same order everywhere.
                DiLoCo needs a map-style dataset.
            global_batch_size: The number of samples per step across all members. It is required unless there
                is a `batch_sampler`. With DiLoCo, each member takes its own steps on batches of this size.
            epochs: The number of epochs to train for.
            steps: The total number of steps after which to stop. With DiLoCo, this counts the batches of all
                members.
            shuffle: Whether to reshuffle a map-style dataset in every epoch. An iterable dataset must shuffle
                itself. Its `set_epoch` method is called if it has one.
            seed: The seed of the sample order. By default, it is the run's seed, from which the seeds of the
                steps also derive: `torch.initial_seed()` of the member that began the run.
            micro_batch_size: The most samples that this member computes at once. It can differ between
                members. Each item is then an iterable of micro-batches, whose gradients are accumulated.
            whole_batches: Whether to give members only whole micro-batches, which have the same samples as in
                a single process, and the same random seed on any member. `micro_batch_size` must then be
                equal on all members, and divide `global_batch_size`. A slow member may get no micro-batch
                in a step. Iterate over such a step as usual, and run the optimizer after it.
            accumulation_steps: With a `batch_sampler`, the number of its batches in each step. Defaults to 1.
            **loader: Options for the `DataLoader`, such as `num_workers`. A `sampler` replaces `shuffle`,
                and draws its order from `seed`. So does a `batch_sampler`, which needs `whole_batches=True`
                and defines the micro-batches. The team does the batching, so `batch_size`, `drop_last` and
                `in_order` are not allowed. An iterable dataset supports only `collate_fn`.

        Returns:
            An iterator over this member's batches. Its `len()` is the number of steps in the whole run.
            Each failure can add a step. A `tqdm` bar directly around it counts only the steps that are left.

        Raises:
            ConfigError: If an argument is invalid or the loop has already finished. Also raised in the loop
                if the script does something for which a team would differ from a single process.
            Mismatch: In the loop, if this member's model, frozen base, optimizer, dataset, `config` or
                arguments differ from the team's, or if its checkpoint is from another run.
            RankLost: In the loop, if the team finished while this member was stalled or unreachable.
            DeadlineExceeded: In the loop, if no step completes within the team's `timeout`.
            IntegrityError: In the loop, if all local checkpoints are damaged and no other member has the
                state, or if this member's gradients keep being NaN where those of the others are finite.

        Example:
            ```python
            for step in team.batches(dataset, global_batch_size=1024, epochs=10, micro_batch_size=64):
                for x, y in step:
                    team.backward(loss_fn(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
                if team.is_epoch_end and team.is_leader:
                    print(f"Finished epoch {team.epoch} with a loss of {team.epoch_loss:.4f}.")
            ```
        """
        has_batch_sampler = loader.get("batch_sampler") is not None
        has_micro_batches = has_batch_sampler or micro_batch_size is not None
        division = as_division(whole_batches, has_micro_batches)
        sizes = BatchSizes(global_batch_size, micro_batch_size, accumulation_steps)
        sizes.check(division, has_batch_sampler)
        check_integer("seed", 0 if seed is None else seed, 0)
        for name, limit in (("epochs", epochs), ("steps", steps)):
            check_integer(name, 1 if limit is None else limit, 1)
        if self._loop is not None and self._loop.is_finished:
            raise ConfigError(
                "batches() can be called only once, because a joining member must be able to start in any "
                "epoch. Pass epochs=N, and put end-of-epoch work under `if team.is_epoch_end:` in the loop. "
                "To train again, create a new Team."
            )
        batcher = Batcher.create(
            make_source(dataset, seed or 0, shuffle, loader), sizes, division, self.model
        )
        owner = threading.get_ident(), self._options.job
        self.leave()
        for abandoned in [other for other, other_owner in list(_iterators.items()) if other_owner == owner]:
            abandoned.close()
        whole = f"True, with {batcher.micro_batch_size} samples per micro-batch"
        arguments = {
            "dataset": batcher.source.description,
            "global_batch_size": batcher.batch_size,
            "whole_batches": whole if division.whole else "False",
            "epochs": epochs,
            "steps": steps,
        }
        step, epoch, micro_batches = self._skipped
        pool = [(batcher.start_of(epoch, micro_batches), UNBOUNDED_END)]
        plan = LoopPlan(
            state=self._state,
            batcher=batcher,
            division=division,
            has_micro_batches=has_micro_batches,
            epochs=epochs or steps or 1,
            steps=steps,
            settings={name: str(value) for name, value in arguments.items()}
            | self._exchange_settings()
            | self._settings
            | self._state.base.start(),  # not earlier, because a script may load weights until now
            has_own_seed=seed is not None,
            broadcast_buffers=self._broadcast_buffers,
            options=self._options,
            context=current_context(),
            initial=Position(step=step, epoch=epoch, pool=pool),
            interrupted=self._loop.resumable_position() if self._loop else None,
        )
        self._loop = self._create_loop(plan)
        iterator = self._loop.iterator()
        _iterators[iterator] = owner
        return iterator

    def _set_caller(self, caller: str) -> None:
        """Make advice about options name ``caller``, the integration to which the script passes them."""
        self._state.base.caller = caller

    def _add_settings(self, values: Mapping[str, Any]) -> None:
        """Let a framework's options identify the run, like the team's own settings."""
        self._options = replace(self._options, settings=portable_settings(values))

    def _request_resume(self) -> None:
        """Continue the latest run with its own learning rate, as a framework's request to resume does."""
        if self._options.resume is not Resume.ALWAYS:
            self._options = replace(self._options, resume=Resume.FRAMEWORK)

    def _skip_to(self, step: int, epoch: int, micro_batches: int) -> None:
        """Start after ``step`` steps and ``micro_batches`` of ``epoch``, where a framework has resumed."""
        self._skipped = step, epoch, micro_batches

    def _exchange_settings(self) -> dict[str, str]:
        exchange = self._exchange
        if isinstance(exchange, OuterExchange):
            return {"exchange": "DiLoCo"} | exchange.for_team(self.model).describe()
        if isinstance(exchange, QuantizedState):
            return {"exchange": f"QuantizedState(bits={exchange.bits})"}
        return {"exchange": str(exchange)}

    def _create_loop(self, plan: LoopPlan) -> TrainingLoop:
        exchange = self._exchange
        if isinstance(exchange, OuterExchange):
            return DiLoCoLoop(plan, exchange.for_team(self.model), exchange.report, self._loop)
        choice = (LaunchInfo.inherited() or LaunchInfo()).choice
        use_script_settings = choice is RunChoice.RESUME or self._options.resume is Resume.ALWAYS
        if isinstance(exchange, QuantizedState):
            return GradientLoop(plan, exchange.bits, use_script_settings)
        return GradientLoop(plan, BFLOAT16_BITS if exchange else None, use_script_settings)

    def backward(self, loss: Tensor, weight: float | Tensor | None = None) -> None:
        """Run the backward pass, and average the gradients and the loss over the team.

        Unlike `loss.backward()`, this sets `team.loss`, and it accepts a weight. If the team has a
        `GradScaler`, the loss is scaled, unless you have already done so.

        A gradient that contains NaN or infinity is left out of the step, and another member tries its
        samples. With a `GradScaler`, all members skip the step and lower the scale instead.

        Args:
            loss: The mean loss of this member's batch or micro-batch.
            weight: The number of terms that `loss` is the mean of, such as the tokens that are not padding.
                Without it, batches stay whole unless the team knows the loss. Pass it on all members or on
                none.

        Raises:
            ConfigError: If an argument is invalid, or if the current step has already had its backward pass.

        Example:
            ```python
            for batch in team.batches(dataset, global_batch_size=64, collate_fn=collator):
                loss = model(**batch).loss
                team.backward(loss, weight=(batch["labels"][:, 1:] != -100).sum())
                optimizer.step()
                optimizer.zero_grad()
            ```
        """
        expected = "team.backward(): The loss must be a tensor with one element"
        if not isinstance(loss, Tensor):
            raise ConfigError(f"{expected}, but is a {type(loss).__name__}.")
        if loss.numel() != 1:
            raise ConfigError(f"{expected}, but has the shape {list(loss.shape)}.")
        self._running.backward(loss, None if weight is None else as_weight(weight, "team.backward(): weight"))

    def log(self, values: Mapping[str, float | Tensor] | None = None, /, **metrics: float | Tensor) -> None:
        """Average metrics over the members, and show them in `frogzmq peek`, `/metrics` and `stats()`.

        Each member's value is weighted by its number of samples. This does not wait for the other members:
        the values travel with the next gradient exchange. Any subset of the members can log a name.

        Args:
            values: Metrics by name, for names such as `"val/accuracy"`.
            **metrics: Numbers or one-element tensors, by name. The name `loss` is reserved.

        Raises:
            ConfigError: If a value is not a number.

        Example:
            ```python
            team.log(accuracy=(logits.argmax(1) == y).float().mean())
            ```
        """
        self._running.log(named_values(values, metrics, "team.log"))

    def evaluate(
        self, dataset: Any, function: Callable[[Any], Any], batch_size: int = 32, **loader: Any
    ) -> Any:
        """Compute a mean over a validation set, dividing the work among the members.

        Call this after the backward pass, at the same steps on all members. It survives failures, counts each
        sample once, and returns the same value on all members, so it can drive `ReduceLROnPlateau` and early
        stopping. Before the backward pass, outside the loop, and with DiLoCo, each member evaluates the whole
        dataset by itself.

        `function` sees only this member's share of the samples, so do not collect anything in it. For a score
        that is not a mean, such as an AUC, use `predict`.

        Args:
            dataset: A map-style dataset that is identical on all members.
            function: Takes a batch, and returns its mean as a number, a tensor, or a dict of those. To weight
                batches by tokens instead of samples, return a tuple `(mean, weight)`. It runs under
                `torch.no_grad()`, with all of the team's modules in evaluation mode.
            batch_size: The most samples that this member evaluates at once. It can differ between members.
            **loader: Options for the `DataLoader`, such as `collate_fn`.

        Returns:
            The mean over the dataset: a float, or a dict of floats if `function` returns a dict.

        Raises:
            ConfigError: If an argument or the result of `function` is invalid.
            Mismatch: If the members evaluate at different steps or have datasets of different sizes.

        Example:
            ```python
            if team.is_epoch_end:
                val_loss = team.evaluate(val_set, lambda batch: loss_fn(model(batch[0]), batch[1]))
                plateau_scheduler.step(val_loss)
            ```
        """
        self._evaluated_step = self._completed_steps
        values = self._run(Evaluation(self._modules(), dataset, function, batch_size, loader))
        return values[UNNAMED] if values.keys() == {UNNAMED} else values

    def predict(
        self, dataset: Any, function: Callable[[Any], Any], batch_size: int = 32, **loader: Any
    ) -> Any:
        """Compute predictions for a whole dataset, dividing the work among the members.

        It follows the rules of `evaluate`, but every member gets the predictions instead of a mean.

        Args:
            dataset: A map-style dataset that is identical on all members.
            function: Takes a batch, and returns a tensor, or a tuple or dict of tensors. Each must have one
                row for each sample, and rows of the same shape in every batch.
            batch_size: The most samples that this member evaluates at once. It can differ between members.
            **loader: Options for the `DataLoader`, such as `collate_fn`.

        Returns:
            A tensor, tuple or dict like that of `function`, with all rows in the dataset's order, on the CPU.

        Raises:
            ConfigError: If an argument or the result of `function` is invalid.
            Mismatch: If the members predict at different steps or have datasets of different sizes.

        Example:
            ```python
            if team.is_epoch_end:
                logits, labels = team.predict(val_set, lambda batch: (model(batch[0]), batch[1]))
                best.update(roc_auc_score(labels, logits))
            ```
        """
        prediction = Prediction(self._modules(), dataset, function, batch_size, loader)
        return prediction.decode(self._run(prediction))

    def _modules(self) -> list[nn.Module]:
        return modules_of([self.model, *self._state.parts.values()])

    def _run(self, evaluation: Evaluation) -> dict[str, Any]:
        return self._loop.evaluate(evaluation) if self._loop else evaluation.run_alone()

    def _evaluate_on_one(self, function: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Run an integration's evaluation on the fastest member, and return its metrics on all."""
        evaluation = UndividedEvaluation(self._modules(), function)
        return evaluation.decode(self._running.evaluate(evaluation))

    def stop(self) -> None:
        """End the run on all members after the current step, and write a final checkpoint.

        Any member can call this. Let the loop end by itself afterward, without `break`. If a resume is
        requested, it stays finished unless `epochs` or `steps` was raised. A call is ignored in a step that
        this member discards because the team took it without this member.

        Raises:
            ConfigError: If the loop has not started.

        Example:
            ```python
            if team.is_epoch_end and team.evaluate(val_set, val_loss) < 0.01:
                team.stop()
            ```
        """
        self._running.stop()

    def leave(self) -> None:
        """Leave the team, so that the other members continue without this one.

        A `break` out of the loop does this automatically, unless something still references the iterator, as
        a progress bar does. No final checkpoint is written.
        """
        if self._loop is not None:
            self._loop.close_iterator()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, without exchanging them, as in `DistributedDataParallel.no_sync`.

        Prefer the `micro_batch_size` argument of `batches`. To split a batch yourself, run every backward
        pass but the last in this context, and pass each a `weight`. Otherwise, batches stay whole.

        Raises:
            ConfigError: If `batches` has not been called.

        Example:
            ```python
            for x, y in team.batches(dataset, global_batch_size=1024):
                for start in range(0, len(x), 64):
                    xs, ys = x[start : start + 64], y[start : start + 64]
                    with team.no_sync() if start + 64 < len(x) else contextlib.nullcontext():
                        team.backward(loss_fn(model(xs), ys), weight=len(xs))
                optimizer.step()
                optimizer.zero_grad()
            ```
        """
        loop = self._running
        before, loop.syncs = loop.syncs, False
        try:
            yield
        finally:
            loop.syncs = before

    @property
    def _running(self) -> TrainingLoop:
        if self._loop is None:
            raise ConfigError(NOT_JOINED)
        return self._loop

    @property
    def _completed_steps(self) -> int:
        """The number of steps so far, including the current one after its backward pass."""
        return self._loop.position.step if self._loop else 0

    @property
    def step(self) -> int:
        """The number of steps that the team completed before the current one.

        Use this instead of your own counter, because a member that joins late has not seen the earlier steps.
        With DiLoCo, it counts the batches of all members.
        """
        return self._loop.step if self._loop else 0

    @property
    def epoch(self) -> int:
        """The epoch that the current batch belongs to, starting at 0."""
        return self._loop.epoch if self._loop else 0

    @property
    def is_epoch_end(self) -> bool:
        """Whether the current step is the last of its epoch. Valid after `backward()`.

        With DiLoCo, it is true only on the member that has the epoch's last batch, and other members may
        still be training on that epoch.
        """
        return self._running.is_epoch_end

    @property
    def indices(self) -> list[int]:
        """The dataset indices of this member's current batch."""
        return self._running.indices

    @property
    def global_indices(self) -> list[int]:
        """The dataset indices that contributed to the current step, across all members.

        Valid after `backward()`. Empty if the step was discarded. With DiLoCo, these are the indices of this
        member's batch.
        """
        loop = self._running
        return [index for spans in loop.counted.values() for index in loop.source.indices(self.epoch, spans)]

    @property
    def skipped_indices(self) -> list[int]:
        """The dataset indices that the current step consumed without training on them, across all members.

        These are the samples of skipped batches, those whose gradient is finite on no member, and those that
        crash when they are loaded. Valid after `backward()`.
        """
        return self._running.source.indices(self.epoch, self._running.skipped)

    @property
    def loss(self) -> float:
        """The latest global batch's mean loss. Valid after `team.backward()`, and equal on all members.

        It is NaN if no sample contributed. With DiLoCo, it is the loss of this member's batch.
        """
        loss = self._running.loss
        if loss is None:
            raise ConfigError(
                "team.loss is unknown. Either this process has not run a step, or a member has called "
                "loss.backward() instead of team.backward(loss)."
            )
        return loss

    @property
    def epoch_loss(self) -> float:
        """The mean loss of the current epoch so far. Valid after `team.backward()`, and equal on all members.

        It includes the steps before this member joined or resumed. It is not available with DiLoCo.
        """
        if isinstance(self._exchange, OuterExchange):
            raise ConfigError("team.epoch_loss is not available with DiLoCo. Use team.loss or team.metrics.")
        totals = self._running.position.epoch_loss
        if totals is None:
            return self.loss
        _, total, weight = totals
        return total / weight if weight else math.nan

    @property
    def metrics(self) -> dict[str, float]:
        """The means over all members of `loss` and of the values passed to `log`. Valid after `backward()`.

        These are the values that were logged since the previous step's backward pass, and they are equal on
        all members. With DiLoCo, they are the means of each member's latest values.
        """
        return self._running.metrics

    @property
    def run_id(self) -> str:
        """A random ID of the training run. Valid after the first `backward()`.

        It is equal on all members and kept in checkpoints, so it can name the run in an experiment tracker.
        """
        return self._running.member.position.run_id

    @property
    def rank(self) -> int:
        """This member's number, from 0 to `size - 1`. It can change whenever a member joins or leaves."""
        return self._running.member.rank_and_size()[0]

    @property
    def size(self) -> int:
        """The current number of members. A member that is catching up is counted only by itself."""
        return self._running.member.rank_and_size()[1]

    @property
    def lineage(self) -> str:
        """A digest of the steps that led to the current state, including the current step after `backward()`.

        Members with the same lineage have applied the same steps. Log it to recognize steps that were later
        rolled back.
        """
        return self._running.position.lineage

    @property
    def local_batch_sizes(self) -> dict[str, int]:
        """The number of samples that each member has in the current step, keyed by member name.

        Empty while this member is catching up. With DiLoCo, the values are each member's inner steps in the
        last exchange.
        """
        return self._running.shares

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader, which is the member that has been in the team longest.

        Use it for work that only one member should do, such as logging. The leader can change during
        training. After the last step, exactly one member is the leader.
        """
        return self._running.is_leader

    @property
    def is_paused(self) -> bool:
        """Whether `frogzmq stop` ended the loop, so that the run resumes when the script is started again.

        Check it after the loop, before work that needs a finished model. The script ends at its next loop.
        """
        loop = self._loop
        return loop is not None and loop.is_finished and loop.member.stop_request == StopRequest.PAUSE
