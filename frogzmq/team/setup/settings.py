"""The settings of a model, an optimizer, a scheduler and a gradient scaler, as text fields.

Members compare only the fields that both have. An option that only one torch version has is therefore
ignored, and anything whose presence matters is also covered by a field that always exists.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import re
import types
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import lr_scheduler

from frogzmq.algorithms.quantized_layers import has_variable_shape
from frogzmq.errors import ConfigError
from frogzmq.team.setup.fields import limit_fields, value_text

PER_DEVICE_OPTIONS = ("fused", "foreach", "capturable")  # optimizer options that may differ between members
SCALER_OPTIONS = ("growth_factor", "backoff_factor", "growth_interval")
_MAX_MODEL_FIELDS = 80
_MAX_LISTED_GROUPS = 6  # later parameter groups share one field per option
_GROUP_INDEX = re.compile(r"\b(param_groups|lr_lambdas)\[(\d+)\]")

# The attributes that are settings. All others are progress, or are derived from the optimizer's settings.
_SCHEDULER_OPTIONS: dict[type, tuple[str, ...]] = {
    lr_scheduler.StepLR: ("step_size", "gamma"),
    lr_scheduler.MultiStepLR: ("milestones", "gamma"),
    lr_scheduler.ConstantLR: ("factor", "total_iters"),
    lr_scheduler.LinearLR: ("start_factor", "end_factor", "total_iters"),
    lr_scheduler.ExponentialLR: ("gamma",),
    lr_scheduler.PolynomialLR: ("total_iters", "power"),
    lr_scheduler.CosineAnnealingLR: ("T_max", "eta_min"),
    lr_scheduler.CosineAnnealingWarmRestarts: ("T_0", "T_mult", "eta_min"),
    lr_scheduler.SequentialLR: ("_milestones",),
    lr_scheduler.OneCycleLR: ("total_steps", "_anneal_func_type", "cycle_momentum"),
    lr_scheduler.CyclicLR: ("max_lrs", "mode", "gamma", "scale_mode", "cycle_momentum"),
    lr_scheduler.ReduceLROnPlateau: (
        *("mode", "factor", "patience", "threshold", "threshold_mode", "cooldown", "eps", "min_lrs"),
    ),
    torch.optim.swa_utils.SWALR: ("anneal_epochs",),
}
_ARGUMENT_NAMES = {
    "_milestones": "milestones",
    "_anneal_func_type": "anneal_strategy",
    "max_lrs": "max_lr",
    "min_lrs": "min_lr",
}


def plain_name(name: str) -> str:
    """Return the name that a tensor or module has without ``torch.compile`` wrappers."""
    return name.replace("_orig_mod.", "").removesuffix("._orig_mod")


def class_name(part: Any) -> str:
    return type(getattr(part, "_orig_mod", part)).__name__


def summarize(fields: Mapping[str, str]) -> dict[str, str]:
    """Reduce fields to a size that can be sent to other members."""
    merged = defaultdict[str, list[str]](list)
    for name, text in fields.items():
        match = _GROUP_INDEX.search(name)
        is_listed = not match or int(match[2]) < _MAX_LISTED_GROUPS
        merged[name if is_listed else _GROUP_INDEX.sub(rf"\1[{_MAX_LISTED_GROUPS}:]", name)].append(text)
    # The count is part of the name so that the digest is ignored if one torch version has more options.
    overflow_name = f"the last of {len(merged)} settings"
    return limit_fields({name: ", ".join(texts) for name, texts in merged.items()}, overflow_name)


# ----------------------------------------------------------------------- model
def model_fields(model: nn.Module) -> dict[str, str]:
    """Return the names, shapes and dtypes of a model's tensors."""
    tensors = {
        plain_name(name): value for name, value in model.state_dict().items() if torch.is_tensor(value)
    }
    dtypes = {name: str(value.dtype).removeprefix("torch.") for name, value in tensors.items()}
    layout = {name: f"{dtypes[name]} {list(value.shape)}" for name, value in tensors.items()}
    layout |= {name: dtypes[name] for name in layout if has_variable_shape(name)}
    if len(layout) > _MAX_MODEL_FIELDS:
        layout = _merge_repeated_layers(layout)
    if len(layout) > _MAX_MODEL_FIELDS:
        layout = _merge_neighbors(layout)
    return {
        "model dtypes": ", ".join(sorted(set(dtypes.values()))),
        "model tensor count": str(len(tensors)),
        **{f"model.{name}": text for name, text in layout.items()},
        "model tensor names": ", ".join(tensors),
    }


def precision_text(model: nn.Module, has_scaler: bool) -> str:
    """Summarize what mixed precision can change in other fields. Autocast alone may differ by member."""
    dtypes = {
        str(weight.dtype).removeprefix("torch.") for weight in model.parameters() if weight.requires_grad
    }
    text = " and ".join(sorted(dtypes))
    return f"{text} with a GradScaler" if has_scaler else text


def _merge_repeated_layers(layout: dict[str, str]) -> dict[str, str]:
    """Merge ``layers.0.weight``, ``layers.1.weight`` and so on into ``layers.*.weight``."""
    patterns = defaultdict[str, list[str]](list)
    for name in layout:
        patterns[re.sub(r"\d+", "*", name)].append(name)
    merged = {}
    for pattern, names in patterns.items():
        runs = [list(run) for _, run in itertools.groupby(names, layout.__getitem__)]
        merged[pattern] = ", ".join(
            f"{layout[run[0]]} ({run[0]}{f' to {run[-1]}' if len(run) > 1 else ''})" for run in runs
        )
    return merged


def _merge_neighbors(layout: dict[str, str]) -> dict[str, str]:
    names = list(layout)
    size = -(-len(names) // _MAX_MODEL_FIELDS)
    batches = (names[start : start + size] for start in range(0, len(names), size))
    return {f"{batch[0]} to {batch[-1]}": ", ".join(layout[name] for name in batch) for batch in batches}


# ----------------------------------------------------------------------- optimizer
def initial_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hyperparameters of a parameter group as they were before a scheduler changed them."""
    ignored = ("params", "param_names", "initial_lr", *PER_DEVICE_OPTIONS)
    options = {key: value for key, value in group.items() if key not in ignored}
    if "initial_lr" in group:
        options["lr"] = group["initial_lr"]
    if "max_momentum" in group:  # OneCycleLR and CyclicLR cycle the momentum, starting from its maximum
        if "betas" in group:
            options["betas"] = (group["max_momentum"], *group["betas"][1:])
        else:
            options["momentum"] = group["max_momentum"]
    return options


def option_name(name: str, index: int, option: str) -> str:
    return f"{name}.param_groups[{index}].{option}"


def option_fields(name: str, groups: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return the hyperparameters of an optimizer's groups, or of the groups in its state dict."""
    return {
        option_name(name, index, key): _setting_text(value)
        for index, group in enumerate(groups)
        for key, value in initial_options(group).items()
    }


def group_fields(name: str, optimizer: Any, names: Mapping[torch.Tensor, str]) -> dict[str, str]:
    """Return the number of an optimizer's groups, and which parameters each has."""
    fields = {f"{name} group count": str(len(optimizer.param_groups))}
    for index, group in enumerate(optimizer.param_groups):
        listed = ", ".join(names[weight] for weight in group["params"])
        fields[option_name(name, index, "params")] = f"{len(group['params'])} tensors ({listed})"
    return fields


def _setting_text(value: Any) -> str:
    try:
        return value_text(value)
    except ConfigError:
        return class_name(value)


# ----------------------------------------------------------------------- schedulers and scalers
def nested_schedulers(name: str, scheduler: Any) -> Iterator[tuple[str, Any]]:
    """Yield a scheduler and all schedulers inside it, with their field names."""
    yield name, scheduler
    has_children = isinstance(scheduler, lr_scheduler.SequentialLR | lr_scheduler.ChainedScheduler)
    children = scheduler._schedulers if has_children else getattr(scheduler, "_schedulers", ())
    for index, child in enumerate(children):
        yield from nested_schedulers(f"{name}.schedulers[{index}]", child)


def scheduler_classes(scheduler: Any) -> str:
    """Return a text such as ``SequentialLR(LinearLR, StepLR)``."""
    children = [scheduler_classes(child) for child in getattr(scheduler, "_schedulers", ())]
    return class_name(scheduler) + (f"({', '.join(children)})" if children else "")


def scheduler_fields(name: str, scheduler: Any, state: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings in ``state``, which is a state dict for ``scheduler``."""
    keys = [key for kind, keys in _SCHEDULER_OPTIONS.items() if isinstance(scheduler, kind) for key in keys]
    options = {_ARGUMENT_NAMES.get(key, key): state[key] for key in keys if key in state}
    if isinstance(options.get("milestones"), Mapping):
        options["milestones"] = sorted(Counter(options["milestones"]).elements())
    if state.get("default_min_lr") is not None:  # min_lrs grows with the number of groups
        options["min_lr"] = state["default_min_lr"]
    if isinstance(scheduler, lr_scheduler.OneCycleLR) and "_schedule_phases" in state:
        options["pct_start"] = (state["_schedule_phases"][0]["end_step"] + 1) / state["total_steps"]
        options["three_phase"] = len(state["_schedule_phases"]) == 3
    if isinstance(scheduler, lr_scheduler.CyclicLR) and "step_ratio" in state:
        options["step_size_up"] = state["total_size"] * state["step_ratio"]
        options["step_size_down"] = state["total_size"] - options["step_size_up"]
    options |= {key.lstrip("_"): value for key, value in custom_options(scheduler, state).items()}
    functions = zip(getattr(scheduler, "lr_lambdas", ()), state.get("lr_lambdas", ()), strict=False)
    for index, (function, attributes) in enumerate(functions):  # torch saves those of callable objects
        for key, value in custom_options(function, attributes or {}).items():
            options[f"lr_lambdas[{index}].{key.lstrip('_')}"] = value
    fields = {f"{name}.{key}": _setting_text(value) for key, value in options.items()}
    children = zip(getattr(scheduler, "_schedulers", ()), state.get("_schedulers", ()), strict=False)
    for index, (child, child_state) in enumerate(children):
        fields |= scheduler_fields(f"{name}.schedulers[{index}]", child, child_state)
    return fields


def custom_options(owner: Any, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings in the state of an object whose class is not part of torch.

    A number counts as a setting if it is named like an argument of the constructor.
    """
    arguments: set[str] = set()
    for kind in type(owner).__mro__:
        constructor = vars(kind).get("__init__")
        if inspect.isfunction(constructor) and not kind.__module__.startswith("torch."):
            arguments.update(inspect.signature(constructor).parameters)
    arguments -= {"last_epoch", "verbose"}
    return {
        key: value for key, value in state.items() if str(key).lstrip("_") in arguments and _is_numeric(value)
    }


def scaler_fields(name: str, state: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings in a ``GradScaler``'s state dict. The scale itself is progress."""
    return {f"{name}.{key}": _setting_text(state[key]) for key in SCALER_OPTIONS if key in state}


# ----------------------------------------------------------------------- schedule functions
def schedule_function_fields(name: str, scheduler: Any) -> dict[str, str]:
    """Return the settings in a scheduler's functions, which are not part of its state dict."""
    fields: dict[str, str] = {}
    for path, nested in nested_schedulers(name, scheduler):
        for index, function in enumerate(getattr(nested, "lr_lambdas", ())):
            fields |= function_fields(f"{path}.lr_lambdas[{index}]", function)
        if isinstance(nested, lr_scheduler.CyclicLR):
            fields |= function_fields(f"{path}.scale_fn", getattr(nested, "_scale_fn_custom", None))
    return fields


def function_fields(name: str, function: Any, depth: int = 0) -> dict[str, str]:
    """Return a function's name and the numbers that it depends on, without calling it."""
    if isinstance(function, functools.partial):
        arguments = {f"args[{index}]": value for index, value in enumerate(function.args)} | function.keywords
        return function_fields(name, function.func, depth) | {
            f"{name}.{key}": value_text(value)
            for key, value in arguments.items()
            if _is_numeric(value) or value is None or (type(value) is str and value.isidentifier())
        }
    if isinstance(function, types.MethodType):
        function = function.__func__
    if not isinstance(function, types.FunctionType):
        return {name: "None" if function is None else type(function).__name__}
    instructions = list(dis.get_instructions(function))
    loaded = [op.argval for op in instructions if op.opname.endswith(("_CONST", "_SMALL_INT"))]
    constants = {value_text(value) for value in loaded if _is_numeric(value)}
    fields = {name: function.__name__, f"{name} constants": f"[{', '.join(sorted(constants))}]"}
    for key, value in _referenced_values(function, instructions).items():
        if _is_numeric(value):
            fields[f"{name}.{key}"] = value_text(value)
        elif depth < 2 and isinstance(value, types.FunctionType) and value.__module__ == function.__module__:
            fields |= function_fields(f"{name}.{key}", value, depth + 1)
    return fields


def _is_numeric(value: Any) -> bool:
    if type(value) in (list, tuple):
        return bool(value) and all(isinstance(item, int | float) for item in value)
    return isinstance(value, int | float)


def _referenced_values(function: types.FunctionType, instructions: list[dis.Instruction]) -> dict[str, Any]:
    """Return the defaults, closure variables and globals of a function, including ``args.warmup``."""
    code = function.__code__
    defaults = zip(
        code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False
    )
    values = dict(defaults) | (function.__kwdefaults__ or {})
    for key, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            values[key] = cell.cell_contents
        except ValueError:  # the variable is not assigned yet
            pass
    path = None  # the expression that the previous instruction loaded
    for op in instructions:
        if op.opname == "LOAD_GLOBAL" and op.argval in function.__globals__:
            path = op.argval
            values[path] = function.__globals__[path]
        elif op.opname == "LOAD_DEREF" and op.argval in values:
            path = op.argval
        elif op.opname == "LOAD_ATTR" and path:
            value = inspect.getattr_static(values[path], op.argval, None)  # does not run properties
            path = f"{path}.{op.argval}"
            values[path] = value
        else:
            path = None
    return values
