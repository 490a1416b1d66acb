"""The project that the scenario launches on a worker, with a model in the launcher's Hugging Face cache."""

from __future__ import annotations

import shutil
import zipfile
from pathlib import Path

from processes import JobError

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COMMIT = "c" * 40
_METADATA = {
    "METADATA": "Metadata-Version: 2.1\nName: extra\nVersion: 1\n",
    "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "RECORD": "",
}


class RemoteProject:
    """Creates the project and the model in a machine's ``directory``. The script is ``remote_job.py``."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "my project"
        model = directory / "hub" / f"models--{MODEL.replace('/', '--')}"
        for path, text in {
            model / "refs/main": COMMIT,
            model / f"snapshots/{COMMIT}/model-00001-of-00002.safetensors": "first",
            model / f"snapshots/{COMMIT}/model-00002-of-00002.safetensors": "second",
            self.root / "data/part/rows.txt": "rows",
            self.root / "requirements.txt": "--no-index\n--find-links wheels\nextra\n",
        }.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        (self.root / "data/part/rows.txt").chmod(0o444)
        (self.root / "data/link.txt").symlink_to("part/rows.txt")
        (self.root / "wheels").mkdir()
        with zipfile.ZipFile(self.root / "wheels/extra-1-py3-none-any.whl", "w") as wheel:
            wheel.writestr("extra.py", "TEXT = 'installed'")
            for name, text in _METADATA.items():
                wheel.writestr(f"extra-1.dist-info/{name}", text)
        shutil.copy(Path(__file__).with_name("remote_job.py"), self.root)

    def command(self, worker: str, *arguments: str) -> list[str]:
        options = ["--on", worker, "--nnodes", "1:2", "--nproc-per-node", "1", "--output", "out"]
        options += ["--share", f"hf:{MODEL}", "--share", "data"]
        return ["run", *options, "remote_job.py", MODEL, *arguments]

    def check_results(self, runs: int) -> None:
        """Raise ``JobError`` unless the results are here, with a line for each run of the script."""
        path = self.root / "out/result.txt"
        if not path.exists() or path.read_text() != "first second rows installed\n" * runs:
            raise JobError(f"{path} is missing, or is not the result of {runs} runs.")
        if path.stat().st_mode & 0o222:
            raise JobError(f"{path} is not read-only, but the job has made it so.")
