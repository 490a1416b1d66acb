"""The digests by which a team recognizes its command and its shared data."""

import pytest

from frogzmq.fabric.client.recipes import bounded, describe_command, differences


@pytest.mark.parametrize(
    "words",
    [
        ["--resume"],
        ["--resume_from_checkpoint", "out/checkpoint-9"],
        ["--resume-from=last"],
        ["+resume=true"],
    ],
)
def test_a_scripts_own_option_to_resume_is_no_change(words):
    before = describe_command("train.py", ["data.txt", "--lr", "1"])
    assert describe_command("train.py", [*words, "data.txt", "--lr", "1"]) == before
    assert describe_command("train.py", [*words, "other.txt", "--lr", "1"]) != before


def test_an_edit_is_noticed_among_more_files_than_a_recipe_lists():
    entries = {f"{number}.py": "0" for number in range(500)}
    assert differences(bounded(entries), bounded(entries | {"499.py": "1"})) == ["other files"]
