"""The commands in our messages can be pasted, whatever the names and paths in them."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import frogzmq
from frogzmq.base.platform.shell import quote, quote_operand

PROGRAMS = "chmod|frogzmq|hf|icacls|journalctl|mount|pip|python3?|rm|ssh|ssh-copy-id|sudo|systemctl|uv"
COMMAND = re.compile(rf"`(?:{PROGRAMS}) [^`]*`|(?<=: )(?:{PROGRAMS}) [^\n`]*|^(?:chmod|icacls) .*")
QUOTED = re.compile(r"(\w+\.)?(quote\w*|shell_command)\(.*")
# Numbers, hexadecimal ids and our own words, and objects whose `str` is quoted
HARMLESS = re.compile(r"(.*\.)?(peer|pid|login|_?target|format_key\(key\))")
# The other expressions that need no quotes or already have them, by module
CHECKED = {
    "backend/rendezvous/init_method.py": {"env['FROGZMQ_NNODES']"},
    "backend/torch_version.py": {"oldest"},
    "base/platform/portable/files_posix.py": {"700 if path.is_dir() else 600"},
    "base/platform/portable/files_windows.py": {"grant"},
    "cli/model.py": {"command", "' '.join(missing)"},
    "cli/pairing.py": {"command"},
    "cli/service.py": {"' '.join(map(short_name, units))", "name"},
    "cli/store.py": {"manifest.digest[:SHOWN_DIGEST_CHARS]"},
    "fabric/client/lifecycle.py": {"unit.name"},
    "fleet/install/systemd.py": {"short_name(unit)"},
    "fleet/install/upgrade.py": {"path.name"},
    "fleet/remote/huggingface.py": {"repository"},
    "fleet/remote/launcher/fetching.py": {"self._name", "directory"},
    "fleet/remote/launcher/results.py": {"job", "self.OPTION"},
    "fleet/remote/launcher/session/attach.py": {"watch.name"},
    "fleet/remote/launcher/session/conclusion.py": {"name"},
    "fleet/remote/launcher/session/session.py": {"name"},
    "fleet/remote/launcher/session/summary.py": {"first", "name"},
    "fleet/remote/launcher/session/watch.py": {"self.name"},
    "fleet/remote/launcher/start/direct.py": {"session.watch.name"},
    "fleet/remote/worker/queue/roster.py": {"needs.launcher"},
    "integrations/lightning/checks.py": {"devices"},
    "integrations/versions.py": {"supported"},
    "workbench/bench/lab/main.py": {"packages"},
    "fleet/device_checks/probe.py": {"packages"},
    "workbench/lab/lab.py": {"name"},
    "workbench/lab/main.py": {"lab.manifest.name", "manifest.name"},
}


def unquoted_values(source: str) -> Iterator[str]:
    """Yield the expressions that f-strings put into commands without quoting them."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            parts = node.values
            text = "".join(
                part.value if isinstance(part, ast.Constant) else f"\0{index}\0"
                for index, part in enumerate(parts)
            )
            for index in re.findall("\0([0-9]+)\0", " ".join(COMMAND.findall(text))):
                value = ast.unparse(parts[int(index)].value)
                if not QUOTED.fullmatch(value) and not HARMLESS.fullmatch(value):
                    yield value


def test_the_scan_finds_an_unquoted_value():
    assert list(unquoted_values('f"{a}: Run `frogzmq doctor {b} {quote(c)}` on {d}."')) == ["b"]


def test_values_in_commands_are_quoted():
    package = Path(frogzmq.__file__).parent
    found = {}
    for path in package.rglob("*.py"):
        module = path.relative_to(package).as_posix()
        if values := set(unquoted_values(path.read_text("utf-8"))) - CHECKED.get(module, set()):
            found[module] = values
    assert not found, "Quote these values with frogzmq.base.platform.shell, or add them to CHECKED."


@pytest.mark.end_to_end
@pytest.mark.skipif(sys.platform == "win32", reason="The oracle is bash")
def test_a_shell_restores_quoted_words():
    words = ["Jo's box", "$HOME `id` *", "~", "", "a\nb\x1b", "größe", "-x"]
    script = f"printf '%s\\0' {' '.join(map(quote, words))} {quote_operand('-a b')}"
    output = subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout
    assert output.decode().split("\0")[:-1] == [*words, "--", "-a b"]
