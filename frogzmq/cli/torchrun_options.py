"""Lets ``frogzmq run`` take a command line that was written for torchrun."""

from __future__ import annotations

import secrets
from typing import Any

from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fleet.commands import print_note

_ADDRESS = ("--rdzv-endpoint", "--master-addr", "--master-port")
_LOGS = ("--log-dir", "--logs-specs", "--redirects", "-r", "--tee", "-t", "--local-ranks-filter", "--role")
_LOG_COPIES = ("--duplicate-stdout-filters", "--duplicate-stderr-filters", "--event-log-handler")
# torchrun's options that we do not have, with the reason why they are ignored, or else what to do instead.
_IGNORED = {
    _ADDRESS: "Paired machines find each other. If one machine gives an address, all must give the same.",
    ("--rdzv-backend", "--rdzv-conf", "--local-addr"): "Paired machines find each other within --timeout.",
    (*_LOGS, *_LOG_COPIES): "All ranks print here. To save that, append `2>&1 | tee FILE`.",
    ("--log-line-prefix-template",): "The prefix of a rank's lines is fixed.",
    ("--exit-barrier-timeout",): "The command ends once this machine's ranks have exited.",
    ("--start-method", "--run-path", "--monitor-interval"): "Each rank is a new process.",
    ("--signals-to-handle",): "Ranks get SIGINT, SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2.",
    ("--numa-binding",): "Ranks may use all CPUs.",
}
_REFUSED = {
    "--no-python": "name a Python script or an installed Python command",
    "--virtual-local-rank": "let the script choose its GPU by LOCAL_RANK",
    "--shutdown-timeout": "let the ranks exit within 30 s of a stop",
}
_SWITCHES = ("--standalone", "--no-python", "--run-path", "--virtual-local-rank")
_FOREIGN = ["--standalone", "--rdzv-id", *_REFUSED, *(flag for flags in _IGNORED for flag in flags)]
_ALL = [*_FOREIGN, "--nnodes", "--nproc-per-node", "--node-rank", "--max-restarts"]


def extract(args: list[str], with_values: list[str]) -> tuple[dict[str, str], list[str]]:
    """Return the options before SCRIPT that only torchrun has, and the other arguments in our spelling."""
    foreign: dict[str, str] = {}
    others: list[str] = []
    words = iter(args)
    for word in words:
        if word == "--" or not word.startswith("-"):
            return foreign, [*others, word, *words]
        flag, equals, value = word.partition("=")
        flag = flag.replace("_", "-")
        matches = [known for known in _ALL if known.startswith(flag)]  # torchrun accepts abbreviations
        flag = matches[0] if len(matches) == 1 else flag
        has_value = flag in with_values or (flag in _FOREIGN and flag not in _SWITCHES)
        if has_value and not equals:
            equals, value = "=", next(words, "")
        if flag in _FOREIGN or (flag == "--nproc-per-node" and value.isalpha()):
            foreign[flag] = value
        else:
            others.append(flag + equals + value)
    return foreign, others


def apply(foreign: dict[str, str], params: dict[str, Any]) -> str:
    """Change our parsed options as torchrun's ask, and return what else separates the job from others."""
    if params["max_restarts"] and not params["on"]:
        raise ConfigError("--max-restarts needs --on. Leave it out, or use torchrun --rdzv-backend frogzmq.")
    if flag := next((flag for flag in foreign if flag in _REFUSED), None):
        raise ConfigError(f"torchrun's {flag} is not supported. Leave it out, and {_REFUSED[flag]}.")
    for flags, reason in _IGNORED.items():
        if ignored := [flag for flag in flags if flag in foreign]:
            print_note(f"frogzmq run: You can leave out {', '.join(ignored)}. {reason}")
    if kind := foreign.get("--nproc-per-node"):
        from frogzmq.fleet.remote.accelerators import count_processes

        if params["on"] and kind not in ("gpu", "xpu", "auto"):
            raise ConfigError(f"--nproc-per-node {kind}: With --on, give a number, or gpu, xpu or auto.")
        params["nproc_per_node"] = None if params["on"] else count_processes(kind, environment())
    params["name"] = params["name"] or foreign.get("--rdzv-id", "")
    least, _, most = (params["nnodes"] or "").partition(":")
    if foreign and most and least == most:  # to torchrun, that is a fixed size and not a Team
        params["nnodes"] = least
    if "--standalone" in foreign:
        if params["nnodes"] not in (None, "1"):
            raise ConfigError("--standalone means one machine. Leave it out, or leave out --nnodes.")
        params["nnodes"] = "1"
    address = ":".join(foreign[flag] for flag in _ADDRESS if flag in foreign)
    return secrets.token_hex() if "--standalone" in foreign or address.endswith(":0") else address
