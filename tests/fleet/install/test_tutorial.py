"""The tutorial's last step, which adds a machine over SSH and trains on it."""

import re

import pytest
from support.installation.wheelhouse import ROOT

pytestmark = [pytest.mark.soak, pytest.mark.netns, pytest.mark.timeout(900)]

TUTORIAL = (ROOT / "docs/tutorial.md").read_text()


def code_blocks(text, language):
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def test_the_team_trains_on_an_added_machine_and_its_weights_come_back(lab, wheel):
    laptop = lab.laptop
    laptop.make_environment("env", wheel)
    python = lab["ws1"].make_environment("env")
    for code in code_blocks(TUTORIAL, "python"):
        laptop.write(f"project/{code.splitlines()[0].removeprefix('# ')}", code)
    add, *commands = code_blocks(TUTORIAL.partition("\n## 5. ")[2], "bash")
    script = f"{add.strip()} --python {python}\n{''.join(commands)}"  # that Python already has torch

    env = {"PATH": f"{laptop.home}/env/bin:/usr/bin"}
    output = laptop.run("sh", "-ec", script, cwd="project", env=env, timeout=800)

    print(output)
    assert re.search(r"\[ws1.* epoch 4: mean loss", output)
    assert (laptop.home / "project/model.safetensors").stat().st_size
