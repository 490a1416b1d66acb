"""``frogzmq model``. The docstrings of the commands are the ``--help`` output, in plain text."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from frogzmq.base.text import format_bytes, printable_lines
from frogzmq.errors import ConfigError
from frogzmq.fleet.commands import EXIT_CHECK_FAILED, new_app

if TYPE_CHECKING:
    from frogzmq.integrations.transformers.fit import Fit, Space

app = new_app("Check whether a Hugging Face model fits on this machine, or merge an adapter into one.")

DtypeOption = Annotated[
    Literal["auto", "bfloat16", "float16", "float32"],
    typer.Option(help="The dtype in which the model is loaded. With auto, it is the checkpoint's."),
]
RevisionOption = Annotated[
    str | None,
    typer.Option(metavar="REV", help="A branch, tag or commit of the base model on the Hub. Default: main."),
]
TrustRemoteCodeOption = Annotated[
    bool,
    typer.Option("--trust-remote-code", help="Run the Python code that comes with the model, if it has any."),
]


@app.command()
def fit(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="A model's name on the Hugging Face Hub, or its directory.")
    ],
    *,
    dtype: DtypeOption = "auto",
    four_bit: Annotated[
        bool, typer.Option("--4bit", help="Quantize the model to bitsandbytes' NF4 while it is loaded.")
    ] = False,
    max_memory: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="The memory that the weights may use, such as 10GiB or 0=10GiB,cpu=24GiB. Default: "
            "FROGZMQ_MAX_MEMORY if set, else a part of the free memory.",
        ),
    ] = None,
    revision: RevisionOption = None,
    trust_remote_code: TrustRemoteCodeOption = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, with sizes in bytes.")] = False,
) -> None:
    """Report whether a model fits on this machine, where its weights would go, and how much disk it needs.

    The answer is what load_model() would do now, to train an adapter: load the model whole, stream some of
    its blocks from RAM or disk, or refuse it. No weights are downloaded. For a PEFT adapter, the answer is
    about its base model.

    The exit code is 1 if the model does not fit in memory even when it is streamed, or not on the disk.
    """
    packages = ["transformers", "accelerate"]
    if four_bit:
        packages.append("bitsandbytes")
    _require_packages("fit", *packages)
    from frogzmq.integrations.transformers.fit import predict_fit

    result = predict_fit(
        name,
        dtype=dtype,
        four_bit=four_bit,
        max_memory=max_memory,
        revision=revision,
        trust_remote_code=trust_remote_code,
    )
    print(json.dumps(_as_json(name, result)) if as_json else printable_lines(_as_text(name, result)))
    raise typer.Exit(EXIT_CHECK_FAILED if result.problems else 0)


@app.command()
def merge(
    adapter: Annotated[
        str, typer.Argument(metavar="ADAPTER", help="A PEFT adapter's directory, or its name on the Hub.")
    ],
    output: Annotated[
        Path, typer.Argument(metavar="OUTPUT", help="A new or empty directory for the merged model.")
    ],
    base: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The base model's name on the Hub, or its directory. Default: the one that the adapter "
            "names.",
        ),
    ] = None,
    dtype: DtypeOption = "auto",
    *,
    four_bit: Annotated[
        bool, typer.Option("--4bit", help="Quantize the merged model to bitsandbytes' NF4, which rounds it.")
    ] = False,
    revision: RevisionOption = None,
    trust_remote_code: TrustRemoteCodeOption = False,
) -> None:
    """Merge a PEFT adapter into its base model, even if that does not fit in memory.

    The result is an ordinary checkpoint with the tokenizer and the base's other files, which
    from_pretrained() loads without PEFT. It is not quantized, even if the base is. It is computed on the CPU,
    one block at a time. OUTPUT appears only when it is complete.

    Weights that are converted while they load, as for --dtype, FP8 or a mixture of experts, need temporary
    space in HF_HOME.
    """
    _require_packages("merge", "transformers", "accelerate", "peft")
    from frogzmq.integrations.transformers import merge_adapter
    from frogzmq.integrations.transformers.fit import nf4_config

    options: dict[str, Any] = {"dtype": dtype, "trust_remote_code": trust_remote_code}
    if revision is not None:
        options["revision"] = revision
    if four_bit:
        _require_packages("merge --4bit", "bitsandbytes")
        options["quantization_config"] = nf4_config()
    merge_adapter(adapter, output, base=base, **options)
    size = sum(path.stat().st_size for path in output.rglob("*") if path.is_file())
    print(printable_lines(f"Wrote the merged model ({format_bytes(size)}) to {output}."))


def _require_packages(command: str, *packages: str) -> None:
    if missing := [name for name in ("torch", *packages) if find_spec(name) is None]:
        raise ConfigError(
            f"`frogzmq model {command}` needs {', '.join(missing)}. Run `pip install {' '.join(missing)}`."
        )


def _verdict(result: Fit) -> str:
    if result.problems:
        return "no"
    return "streamed" if result.placement.is_streamed else "whole"


def _as_text(name: str, result: Fit) -> str:
    def describe(space: Space) -> str:
        if not space.needed:
            return "none"
        return f"{format_bytes(space.needed)} in {space.directory} ({format_bytes(space.free)} free)"

    headlines = {
        "whole": "fits on this machine without streaming",
        "streamed": "fits on this machine if it is streamed",
        "no": "does not fit on this machine",
    }
    rows = {
        "Model": f"{result.model_class}, {result.dtype}",
        "Placement": result.placement.describe(result.device),
        "Download": describe(result.download),
        "Converted weights": describe(result.converted),
    }
    headline = " ".join([f"{name} {headlines[_verdict(result)]}.", *result.problems])
    table = [f"  {label + ':':<19}{text}" for label, text in rows.items()]
    note = "Training needs memory beyond these weights, for activations, the adapter and the optimizer."
    return "\n".join([headline, *table, note])


def _as_json(name: str, result: Fit) -> dict[str, Any]:
    from frogzmq.streaming.placement import Tier

    def describe(space: Space) -> dict[str, Any]:
        return {"bytes": space.needed, "directory": str(space.directory), "free_bytes": space.free}

    placement = result.placement
    return {
        "name": name,
        "fits": _verdict(result),
        "problems": result.problems,
        "class": result.model_class,
        "dtype": result.dtype,
        "device": result.device,
        "total_bytes": placement.size.total,
        "minimum_device_bytes": placement.size.minimum,
        "placement": {
            tier.name.lower(): {"bytes": placement.bytes_in(tier), "blocks": len(placement.blocks_in(tier))}
            for tier in Tier
        },
        "download": describe(result.download),
        "converted": describe(result.converted),
    }
