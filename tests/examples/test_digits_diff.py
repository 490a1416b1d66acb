"""The guide on training loops opens with the difference between the two digits examples."""

from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def read(name):
    return (ROOT / name).read_text(encoding="utf-8")


@pytest.mark.parametrize(("script", "other_sign"), [("digits.py", "+"), ("digits_team.py", "-")])
def test_each_side_of_the_diff_is_the_end_of_its_script(script, other_sign):
    diff = read("docs/guides/training-loop.md").split("```")[1].removeprefix("diff\n")
    side = "".join(f"{line[1:]}\n" for line in diff.splitlines() if not line.startswith(other_sign))
    text = read(f"examples/{script}")
    assert text[text.index("device =") :] == side


def test_before_the_diff_the_scripts_differ_only_in_their_imports():
    def beginning(script):
        lines = read(f"examples/{script}").partition("device =")[0].splitlines()
        return [line for line in lines if line and not line.startswith(("import ", "from "))]

    assert beginning("digits.py") == beginning("digits_team.py")
