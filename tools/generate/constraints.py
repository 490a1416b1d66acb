"""Prints ``constraints.txt``: the pins in a file, each limited to the systems that can install it.

``make constraints`` runs this on the versions that it has resolved for Python 3.11.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

HEADER = """\
# The versions that CI tests, for the systems that can install them. On others, pip chooses.
# `make constraints` generates this file.\
"""
CHOSEN_BY_TORCH = re.compile(r"cuda-.*|nvidia-(cu|nccl|nv).*|triton")
# Many pins need Python 3.11. These have another range, outside of which their release has no wheel.
PYTHONS = {
    "contourpy": 'python_version >= "3.11" and python_version < "3.15"',
    "numpy": 'python_version >= "3.11" and python_version < "3.15"',
    "scipy": 'python_version >= "3.11" and python_version < "3.15"',
    "torch": 'python_version < "3.15"',
}
# No marker gives the version of macOS. With an upper bound, macOS 13 gets the last release that supports it.
NEED_MACOS_14 = ("bitsandbytes", "torch")


def constraints(pins: list[str]) -> Iterator[str]:
    for pin in pins:
        name, _, version = pin.partition("==")
        pythons = PYTHONS.get(name, 'python_version >= "3.11"')
        if name in NEED_MACOS_14:
            yield f'{pin} ; {pythons} and sys_platform != "darwin"'
            yield f'{name}<={version} ; {pythons} and sys_platform == "darwin"'
        elif not CHOSEN_BY_TORCH.fullmatch(name):
            yield f"{pin} ; {pythons}"


if __name__ == "__main__":
    print(HEADER, *constraints(Path(sys.argv[1]).read_text().split()), sep="\n")
