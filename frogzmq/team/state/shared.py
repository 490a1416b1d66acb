"""The state that a team keeps equal on all members: the model, the optimizer and other stateful objects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from frogzmq.base.advice import option
from frogzmq.base.text import list_some
from frogzmq.devices.packing import copy_all
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY
from frogzmq.team.protocol.setups import PRECISION, field_label, part_label
from frogzmq.team.setup import settings
from frogzmq.team.setup.fields import shorten
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.frozen import FrozenBase
from frogzmq.team.state.groups import RepeatedGroupGuard, function_sources, load_optimizer, parameters_of
from frogzmq.team.state.identity import KeptGradients, TensorReuse
from frogzmq.team.state.model_state import fit_model_state, load_model_state
from frogzmq.team.state.overrides import OptimizerSetup
from frogzmq.team.state.preflight import (
    check_round_trip,
    check_streamed,
    reject_offloaded,
    schedulers_left_out,
    unsaved_parameters,
)

REQUIRES_GRAD_KEY = "requires grad"  # the names of the parameters that are not frozen
WITH_GRADIENT_KEY = "with_gradient"  # in the metadata: those that have a gradient between steps

_MAX_REPORTED_FIELDS = 12


class SharedState:
    """Reads and loads the state dicts of a model and of the objects that train it.

    Args:
        model: The model, which may be compiled.
        others: The optimizer, schedulers and other objects with a ``state_dict()``, by name.
        verify_frozen: Whether to omit the frozen base from the state, once ``base.start()`` has hashed it.

    Attributes:
        model: The model without its ``torch.compile`` wrapper.
        base: The model's frozen base.
        parts: The model and the other objects, by name.
        gradients: Removes the model's gradients.
        settings: The script's initial settings, as text by field name. Two members run the same experiment
            if the fields that both have are equal.

    Raises:
        ConfigError: If a part cannot be sent to another machine, or, with ``verify_frozen``, cannot load
            its own state.
    """

    def __init__(self, model: nn.Module, others: dict[str, Any], verify_frozen: bool = False) -> None:
        if not isinstance(model, nn.Module) or isinstance(model, nn.parallel.DistributedDataParallel):
            raise ConfigError(
                f"Team: The first argument must be a plain nn.Module, but got a {type(model).__name__}."
            )
        self.model: nn.Module = getattr(model, "_orig_mod", model)  # members may differ in torch.compile
        self.parts = {"model": self.model, **others}
        if any(map(nn.parameter.is_lazy, model.parameters())):
            raise ConfigError(
                "Team: The model has uninitialized lazy layers. Run one batch through it first."
            )
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise ConfigError(
                "Team: The model has no parameters that require gradients, so there is nothing to train."
            )
        check_streamed(self.model, verify_frozen)
        self.base = FrozenBase(self.model, verify_frozen)
        self.gradients = KeptGradients(self.model)
        self._unsaved = unsaved_parameters(self.model)
        for key, part in self.parts.items():
            name = part_label(key, {key: settings.class_name(part)})
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise ConfigError(
                    f"Team: The argument {key} ({type(part).__name__}) must have state_dict() and "
                    "load_state_dict() methods, or be one of the options job, nnodes, checkpoint, alone, "
                    "timeout, exchange, config, resume, frozen, follow and broadcast_buffers."
                )
            reject_offloaded(key, part)
            check_round_trip(name, part, self._load_own_model if key == "model" else None, verify_frozen)
        self.check_optimized()
        if METADATA_KEY in others:
            raise ConfigError(
                f"Team: The name {METADATA_KEY} is reserved. Use another name for that argument."
            )
        self._record_settings()
        # Functions of added groups that a rollback removed, by scheduler and index.
        self._removed_functions: dict[tuple[str, int], Any] = {}

    @property
    def is_handwritten(self) -> bool:
        """Whether the script has its own loop. Otherwise a framework takes care of epochs and schedulers."""
        return self.base.caller == "Team"

    def check_optimized(self) -> None:
        """Raise ``ConfigError`` if an optimizer has parameters that the model lacks."""
        own = set(self.model.parameters())
        for key, part in self.parts.items():
            if not own.issuperset(parameters_of(part)):
                raise ConfigError(
                    f"Team: {part_label(key, {key: settings.class_name(part)})} has parameters that are not "
                    "part of the model, so their gradients would not be averaged. Pass all layers as one "
                    "module, such as an nn.ModuleList."
                )

    def check_schedulers(self) -> None:
        """Raise ``ConfigError`` if an optimizer has a scheduler that is not a part."""
        if not self.is_handwritten:
            return
        optimizers = [part for part in self.parts.values() if hasattr(part, "param_groups")]
        for optimizer in optimizers:
            for scheduler in schedulers_left_out(optimizer, self.parts.values()):
                raise ConfigError(
                    f"Team: The optimizer's {type(scheduler).__name__} was not passed to the team, so a "
                    "member that joins or resumes would have the wrong learning rate. Create it before the "
                    "Team and pass it, as in Team(model, optimizer, scheduler). If it is unused, delete it."
                )

    def _load_own_model(self, saved: dict[str, Any]) -> None:
        base = self.base
        kept = {key for keys in base.keys.values() for key in keys} if base.verify else base.quantized
        load_model_state(self.model, saved, kept)

    def _record_settings(self) -> None:
        names = self._parameter_names()
        self._classes = {
            name: settings.scheduler_classes(part)
            if isinstance(part, LRScheduler)
            else settings.class_name(part)
            for name, part in sorted(self.parts.items())
            if name != "model"
        }
        self._setups = {
            name: OptimizerSetup.of(name, part, self._schedulers_of(part), names)
            for name, part in sorted(self.parts.items())
            if isinstance(part, torch.optim.Optimizer)
        }
        self._overridable: dict[str, str] = {}  # the fields that loading a state overrides
        fields = self._classes | {
            PRECISION: settings.precision_text(self.model, bool(self._scalers())),
            "parts": ", ".join(f"{name}={kind}" for name, kind in self._classes.items()),
        }
        for name, scaler in self._scalers().items():
            fields[f"{name}.enabled"] = str(scaler.is_enabled())
            self._overridable |= settings.scaler_fields(name, scaler.state_dict())
        fields |= settings.model_fields(self.model) | self._overridable
        for setup in self._setups.values():
            fields |= setup.layout | setup.options | setup.functions
            self._overridable |= setup.options
        self.settings = settings.summarize(fields)
        self._script_fields = {name: shorten(text) for name, text in fields.items()}
        self._fields_in_effect = self._script_fields

    def _parameter_names(self) -> dict[torch.Tensor, str]:
        return {parameter: plain_name(name) for name, parameter in self.model.named_parameters()}

    def _scalers(self) -> dict[str, torch.amp.GradScaler]:
        return {name: part for name, part in self.parts.items() if isinstance(part, torch.amp.GradScaler)}

    def _schedulers_of(self, optimizer: Any) -> dict[str, Any]:
        """Return the schedulers that write an optimizer's groups, which it shares with any wrapper."""
        return {
            name: part
            for name, part in self.parts.items()
            if isinstance(part, LRScheduler)
            and hasattr(part, "optimizer")
            and part.optimizer.param_groups is optimizer.param_groups
        }

    def _all_schedulers_of(self, optimizer: Any) -> dict[str, Any]:
        """Return an optimizer's schedulers, including nested ones, by field name."""
        schedulers = self._schedulers_of(optimizer).items()
        return dict(pair for name, part in schedulers for pair in settings.nested_schedulers(name, part))

    def read(self) -> dict[str, Any]:
        """Return the current state. Its tensors are not copies."""
        state: dict[str, Any] = {name: part.state_dict() for name, part in sorted(self.parts.items())}
        parameters = dict(self.model.named_parameters())
        state[REQUIRES_GRAD_KEY] = [name for name, weight in parameters.items() if weight.requires_grad]
        names = {id(weight): plain_name(name) for name, weight in parameters.items()}
        groups = {}
        sources = {}
        for name, setup in self._setups.items():
            optimizer = self.parts[name]
            listed = [
                [names.get(id(weight)) for weight in group["params"]] for group in optimizer.param_groups
            ]
            if all(map(all, listed)):  # a parameter outside the model cannot be restored by name
                groups[name] = listed
            for path, count in setup.function_counts.items():
                if added := function_sources(self._all_schedulers_of(optimizer)[path].lr_lambdas, count):
                    sources[path] = [*range(count), *added]
        state[METADATA_KEY] = {"parameter_groups": groups, "settings": dict(self._fields_in_effect)}
        if sources:
            state[METADATA_KEY]["lr_lambdas"] = sources
        if self._unsaved:
            state[METADATA_KEY]["parameters"] = {
                name: weight.detach() for name, weight in self._unsaved.items()
            }
        return self.base.omit(state)

    def expected_bytes(self) -> int:
        """Estimate how much a checkpoint writes each time: the trained weights, and the optimizer's state."""
        optimizer = self.parts["optimizer"]
        copies = 3 if isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW) else 1
        if isinstance(optimizer, torch.optim.SGD) and optimizer.defaults["momentum"]:
            copies = 2
        trained = sum(weight.nbytes for weight in self.model.parameters() if weight.requires_grad)
        return trained + (copies - 1) * sum(weight.nbytes for weight in self.optimized())

    def optimized(self) -> list[torch.Tensor]:
        """Return the optimizer's parameters that are not frozen."""
        return [weight for weight in parameters_of(self.parts["optimizer"]) if weight.requires_grad]

    def trained(self) -> set[torch.Tensor]:
        """Return the parameters that any of the optimizers updates."""
        return {
            weight for part in self.parts.values() for weight in parameters_of(part) if weight.requires_grad
        }

    def extend_schedules(self) -> None:
        """Prepare the schedulers and optimizers for the next step.

        Failures can add steps to a run. ``OneCycleLR`` raises an error after its last step, so it is held
        there. A step can also be repeated, so adding its parameter groups again must be harmless.
        """
        for part in self.parts.values():
            for _, scheduler in settings.nested_schedulers("", part):
                if isinstance(scheduler, OneCycleLR):
                    scheduler.last_epoch = min(scheduler.last_epoch, scheduler.total_steps - 2)
        self._guard_added_groups()

    def _guard_added_groups(self) -> None:
        for name, setup in self._setups.items():
            optimizer = self.parts[name]
            if len(optimizer.param_groups) > len(setup.parameters):
                schedulers = list(self._all_schedulers_of(optimizer).values())
                RepeatedGroupGuard.install(optimizer, len(setup.parameters), schedulers)

    # ----------------------------------------------------------------------- loading
    def load(self, state: dict[str, Any], source: str) -> None:
        """Load a state, adding or removing parameter groups to match it.

        Parts that ``state`` lacks are left unchanged. If loading fails, the optimizers, schedulers and
        scalers are unchanged, and so is the model unless it has its own loading code.

        Args:
            state: The result of ``read()``, or state dicts by part name.
            source: Where the state comes from, for error messages.

        Raises:
            ConfigError: If the state does not fit the parts.
        """
        if "model" not in state:
            raise ConfigError(
                f"Cannot load {source}: it has no 'model' key, only {', '.join(list(state)[:5])}. Save the "
                "model under the key 'model'."
            )
        own = self.model.state_dict()
        omitted = self.base.check(state, own, source)
        with _reporting_mismatch(source, "model"):
            model_state = fit_model_state(self.model, state["model"], omitted)
        # The parts that are cheap to restore are loaded first.
        order = sorted(self.parts, key=lambda name: (name == "model", not self._is_restorable(name)))
        reuse = TensorReuse(self.model)
        with ExitStack() as optimizers, self._restoring_on_error():
            for name in self._setups:
                optimizers.enter_context(reuse.keeping(self.parts[name]))
            for name in [name for name in order if name in state]:
                part = self.parts[name]
                with _reporting_mismatch(source, part_label(name, self._classes)):
                    if name in self._setups and "param_groups" in state[name]:  # a wrapper may nest them
                        load_optimizer(part, state[name], self._saved_groups(name, state))
                    elif isinstance(part, LRScheduler):
                        self._match_functions(name, state, source)
                        part.load_state_dict(deepcopy(state[name]))  # it would keep the state's lists
                    elif name == "model":
                        equal = self.base.compare(model_state, own, source)
                        load_model_state(part, model_state, omitted | (equal & self.base.quantized))
                    elif isinstance(part, nn.Module | torch.optim.Optimizer):
                        part.load_state_dict(state[name])
                    else:  # an object such as a moving average may keep the tensors that it loads
                        part.load_state_dict(reuse.place(state[name], part.state_dict()))
        unsaved = state.get(METADATA_KEY, {}).get("parameters", {})
        copy_all((weight, unsaved[name]) for name, weight in self._unsaved.items() if name in unsaved)
        with_gradient = set(state.get(METADATA_KEY, {}).get(WITH_GRADIENT_KEY, ()))
        self.gradients.reset(
            {weight for weight, name in self._parameter_names().items() if name in with_gradient}
        )
        if REQUIRES_GRAD_KEY in state:
            trainable = set(map(plain_name, state[REQUIRES_GRAD_KEY]))
            for parameter, name in self._parameter_names().items():
                parameter.requires_grad_(name in trainable)
        self._guard_added_groups()
        self._fields_in_effect = self._saved_fields(state)

    def _is_restorable(self, name: str) -> bool:
        return isinstance(self.parts[name], torch.optim.Optimizer | LRScheduler | torch.amp.GradScaler)

    @contextmanager
    def _restoring_on_error(self) -> Iterator[None]:
        """Undo a failed load. These parts load by replacing attributes, so shallow copies are enough."""
        parts = [part for name, part in self.parts.items() if self._is_restorable(name)]
        objects = [owner for part in parts for _, owner in settings.nested_schedulers("", part)]
        attributes = [dict(vars(owner)) for owner in objects]
        scalers = [(scaler, scaler.state_dict()) for scaler in self._scalers().values()]
        try:
            yield
        except BaseException:
            for scaler, saved in scalers:
                scaler.load_state_dict(saved)  # the scale is a tensor that is overwritten in place
            for owner, saved in zip(objects, attributes, strict=True):
                vars(owner).clear()
                vars(owner).update(saved)
            raise

    def _saved_groups(self, name: str, state: dict[str, Any]) -> list[list[torch.Tensor]] | None:
        """Return the parameters of each group in ``state``, or None if it does not name them."""
        metadata = state.get(METADATA_KEY, {})
        groups = metadata.get("parameter_groups", {}).get(name)
        if groups is None:
            return None
        setup = self._setups[name]
        began_alike = all(
            metadata.get("settings", {}).get(key) == self._script_fields[key] for key in setup.layout
        )
        if not began_alike:
            for index, own in enumerate(setup.parameters):
                saved = groups[index] if index < len(groups) else []
                if different := set(own) ^ set(saved):
                    where = "the script" if min(different) in own else "the saved state"
                    raise ValueError(f"Parameter group {index} has {min(different)} only in {where}.")
        parameters = {key: parameter for parameter, key in self._parameter_names().items()}
        return [[parameters[key] for key in group] for group in groups]

    def _match_functions(self, name: str, state: dict[str, Any], source: str) -> None:
        """Give each ``LambdaLR`` one function per group of ``state``. State dicts do not contain them."""
        if METADATA_KEY not in state:
            return
        counts = {
            path: count for setup in self._setups.values() for path, count in setup.function_counts.items()
        }
        for path, scheduler in settings.nested_schedulers(name, self.parts[name]):
            if path not in counts:
                continue
            sources = state[METADATA_KEY].get("lr_lambdas", {}).get(path, ())
            count = max(len(sources), counts[path])
            for index, function in enumerate(scheduler.lr_lambdas[count:], count):
                self._removed_functions[path, index] = function
            functions = list(scheduler.lr_lambdas[:count])
            for index, origin in enumerate(sources[len(functions) :], len(functions)):
                function = self._removed_functions.get((path, index)) if origin is None else functions[origin]
                if function is None:
                    label = part_label(f"{path}.lr_lambdas", self._classes)
                    raise ConfigError(
                        f"Cannot load {source}: parameter group {index} was added during training with its "
                        f"own function in {label}, and functions cannot be saved. Create that "
                        "group and its function before the Team, and freeze its parameters until needed."
                    )
                functions.append(function)
            scheduler.lr_lambdas = functions

    def _saved_fields(self, state: dict[str, Any]) -> dict[str, str]:
        """Return the script settings that ``state`` was trained with."""
        if recorded := state.get(METADATA_KEY, {}).get("settings"):
            return dict(recorded)
        fields = dict(self._fields_in_effect)
        for setup in self._setups.values():
            fields |= setup.infer_options(state)
        for name in self._scalers():
            fields |= settings.scaler_fields(name, state.get(name, {}))
        return {name: shorten(text) for name, text in fields.items()}

    # ----------------------------------------------------------------------- resuming
    def resume(self, state: dict[str, Any], source: str, *, use_script_settings: bool) -> list[str]:
        """Load a checkpoint like ``load()``, and report settings that the script has changed since.

        Args:
            state: The checkpoint's state.
            source: Where the state comes from, for messages.
            use_script_settings: Whether to apply the script's settings instead of the checkpoint's. Progress,
                such as momentum and the position in the schedule, is kept in both cases.

        Returns:
            Warnings to log. The list is empty if the script is unchanged.

        Raises:
            ConfigError: If the state does not fit the parts, or the script's schedule cannot be applied.
        """
        script = self._script_fields
        recorded = state.get(METADATA_KEY, {}).get("settings", {})
        replaced = [name for name, kind in self._classes.items() if recorded.get(name, kind) != shorten(kind)]
        # With the script's settings, a scheduler of another class takes only its position from the state.
        skipped = [
            name for name in replaced if use_script_settings and isinstance(self.parts[name], LRScheduler)
        ]
        self.load({name: value for name, value in state.items() if name not in skipped}, source)
        saved = self._fields_in_effect
        changed = [name for name, text in script.items() if saved.get(name, text) != text]
        overridden = [name for name in changed if name in self._overridable]
        label = {name: field_label(name, self._classes) for name in changed}
        lines = self._report_missing_parts(state, source)
        lines += [
            f"{label[name]} is {script[name]} in the script, but {source} was trained with {saved[name]}. "
            "Its saved state was loaded anyway and may not fit."
            for name in replaced
            if name not in skipped
        ]
        lines += [
            f"{label[name]} is {script[name]} in the script, but {source} began with {saved[name]}. All of "
            "its parameter groups were restored."
            for name in changed
            if name.endswith(" group count") and int(script[name]) < int(saved[name])
        ]
        if use_script_settings:
            functions = [
                name for name in changed if any(name in setup.functions for setup in self._setups.values())
            ]
            applied = skipped + overridden + functions
            self._apply_script_settings(set(applied), state, source)
            self._fields_in_effect = script
            if applied:
                changes = [
                    f"{label[name]} is now {script[name]} instead of {saved[name]}" for name in applied
                ]
                listed = list_some(changes, _MAX_REPORTED_FIELDS, "; ")
                lines.append(f"Applied the script's settings to {source}: {listed}.")
            return lines
        self._fields_in_effect = script | {name: saved[name] for name in overridden + replaced}
        if overridden:
            changes = [
                f"{label[name]} is {script[name]} in the script, but {saved[name]} in the checkpoint"
                for name in overridden
            ]
            listed = list_some(changes, _MAX_REPORTED_FIELDS, "; ")
            remedy = option(f'pass resume="always" to {self.base.caller}', "pass --resume to `frogzmq run`")
            lines.append(
                f"Training continues with the settings of {source}, which differ from the script's: "
                f"{listed}. To apply the script's settings, {remedy}."
            )
        return lines

    def _report_missing_parts(self, state: dict[str, Any], source: str) -> list[str]:
        if REQUIRES_GRAD_KEY not in state:  # an imported state may have only the weights on purpose
            return []
        keys = ", ".join(key for key in state if key not in (METADATA_KEY, REQUIRES_GRAD_KEY))
        return [
            f"The state of {part_label(name, self._classes)} was not restored, because {source} has only the "
            f"keys {keys}. If your own Team saved it under another key, pass it with that key as the keyword."
            for name in self.parts
            if name not in state
        ]

    def _apply_script_settings(self, changed: set[str], state: dict[str, Any], source: str) -> None:
        for name, setup in self._setups.items():
            try:
                setup.apply(self.parts[name], changed, self._fields_in_effect, state)
            except (ArithmeticError, LookupError, ValueError) as error:
                raise ConfigError(
                    f"Cannot apply the script's settings to {source}: the schedule of "
                    f"{part_label(name, self._classes)} fails before it reaches the saved position "
                    f"({error}). Lengthen the schedule."
                ) from error
        for name, scaler in self._scalers().items():
            for setting in settings.SCALER_OPTIONS:
                if f"{name}.{setting}" in changed:
                    value = float(self._script_fields[f"{name}.{setting}"])
                    getattr(scaler, f"set_{setting}")(int(value) if setting == "growth_interval" else value)


@contextmanager
def _reporting_mismatch(source: str, name: str) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except (RuntimeError, ValueError, LookupError, TypeError) as error:
        raise ConfigError(
            f"Cannot load {source}: it is from a different training run, and its {name} does not "
            f"match: {error}"
        ) from None
