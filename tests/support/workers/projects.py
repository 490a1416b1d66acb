"""Small projects that have the layouts of popular training repositories, but none of their code.

Scripts report through ``probe``. In files and variables, ``{private}`` stands for the URL of a
private index. ``INDEXES`` lists its packages, and those of the default index.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Link(NamedTuple):
    target: str


class File(NamedTuple):
    text: str
    mode: int


DIRECTORY = None
NOTHING: Mapping[str, str] = {}
Files = Mapping[str, str | File | Link | None]  # from the oldest to the newest


class Failure(NamedTuple):
    """A first launch that fails, and whose messages lead the user to the launch that works."""

    says: Sequence[str]
    options: str = ""
    without: Sequence[str] = ()  # the files that the user has not written yet


class Project(NamedTuple):
    layout: str
    command: str  # the arguments of `python`
    script: str  # the code of the first of them
    files: Files
    output: str = ""
    options: str = ""  # of `frogzmq run`, apart from --on and --output
    install: str = ""  # the command with which the user has set up the local environment
    env: Mapping[str, str] = NOTHING  # the user's shell
    runs: int = 2
    edit: Files = NOTHING  # before the second run
    says: Sequence[str] = ()  # what every launch says. Any other warning is a fault.
    failure: Failure | None = None


INDEXES = {
    "public": [("tokens", "1.0"), ("tokens", "2.0"), ("loaders", "1.0", "tokens<2"), ("inhouse", "9.0")],
    "private": [("tokens", "1.5"), ("inhouse", "1.0"), ("secretsauce", "1.0")],
}
SETUPTOOLS = '[build-system]\nrequires = ["setuptools"]\nbuild-backend = "setuptools.build_meta"\n'
SETUP = "from setuptools import find_packages, setup\nsetup"
UV_BUILD = '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n'
STANDARD_IGNORES = "__pycache__/\n*.egg-info/\nbuild/\ndist/\nlib/\n.venv/\n.env\n*.log\n"
MAIN = "import sys\nVALUE = {0!r}\ndef main():\n    print(VALUE, sys.argv[1:])\n"

WITHOUT_INSTALLATION = [
    Project(
        "nanoGPT",
        "train.py config/train_char.py --rate=3",
        """
        rate, dataset = 1, None
        exec(open("configurator.py").read())
        imports("model")
        report(rate, dataset)
        reads(f"data/{dataset}")
        write("out-char/ckpt.pt", resume("out-char/ckpt.pt"))
        """,
        {
            ".gitignore": "*.bin\n*.pkl\n*.pt\n",
            "configurator.py": "exec(open(sys.argv[1]).read())\nexec(sys.argv[2][2:])",
            "config/train_char.py": "dataset = 'char'",
            "model.py": "VALUE = 1",
            "data/char/prepare.py": "",
            "data/char/val.bin": "ab",
            "data/char/train.bin": "abcd",
        },
        output="out-char",
        options="--share data/char/train.bin --share data/char/val.bin",
        edit={"model.py": "VALUE = 2", "data/char/train.bin": "dcba"},
    ),
    Project(
        "pytorch-examples-imagenet",
        "main.py imagenet",
        """
        reads(sys.argv[1])
        write("checkpoint.pth.tar", resume("checkpoint.pth.tar"))
        shutil.copyfile("checkpoint.pth.tar", "model_best.pth.tar")
        touch("model_best.pth.tar")
        """,
        {
            ".gitignore": "imagenet/\n",
            "extract.sh": File("exit 0", 0o755),
            "imagenet/train/n02/b.JPEG": "b",
            "imagenet/train/n01/a.JPEG": File("a", 0o444),
            "imagenet/train/n03": DIRECTORY,
            "imagenet/val/n01/a.JPEG": Link("../../train/n01/a.JPEG"),
            "imagenet/test": Link("val"),
        },
        options="--share imagenet",
        says=["Stored the other files"],
    ),
    Project(
        "timm",
        "train.py",
        """
        imports("tinymodels", "tinymodels.layers")
        run = Path("output/train/resnet")
        first = resume(run / "last.pth.tar")
        for epoch in range(first, first + 3):
            write(run / "tmp.pth.tar", epoch)
            os.replace(run / "tmp.pth.tar", run / "last.pth.tar")
            write(run / f"checkpoint-{epoch}.pth.tar", epoch)
            for old in by_time(run.glob("checkpoint-*"))[:-2]:
                old.unlink()
        write(run / "args.yaml", "the same in every run")
        reads("output")
        """,
        {".gitignore": "output/\n", "tinymodels/__init__.py": "", "tinymodels/layers/__init__.py": ""},
        output="output",
    ),
    Project(
        "ultralytics",
        "train.py",
        """
        reads("datasets/coco8")
        write("datasets/coco8/labels/train.cache", resume("datasets/coco8/labels/train.cache"))
        write("datasets/coco8/images/train/2.jpg", "repaired")
        os.remove("datasets/coco8/labels/old.cache")
        run = Path(f"runs/detect/train{len(glob.glob('runs/detect/*')) + 1}")
        write(run / "weights/last.pt", resume(newest("runs/detect/*/weights/last.pt")))
        (run / "plots").mkdir()
        """,
        {
            ".gitignore": "datasets/\nruns/\n",
            "datasets/coco8/images/train/2.jpg": "corrupt",
            "datasets/coco8/images/train/1.jpg": "image",
            "datasets/coco8/labels/train/1.txt": "0 1 1",
            "datasets/coco8/labels/old.cache": "",
        },
        output="runs",
        options="--share datasets",
        says=["datasets/"],
    ),
    Project(
        "hydra-outputs",
        "app.py db=small",
        """
        reads("conf")
        run = Path(f"outputs/2024-01-01/12-00-{59 - len(glob.glob('outputs/*/*'))}")
        step = resume(newest("outputs/*/*/model.pt"))
        run.mkdir(parents=True)
        os.chdir(run)
        write(".hydra/overrides.yaml", sys.argv[1:])
        write("app.log")
        write("model.pt", step)
        """,
        {
            ".gitignore": STANDARD_IGNORES + "outputs/\n",
            "conf/db/small.yaml": "size: 1",
            "conf/db/default.yaml": Link("small.yaml"),
            "conf/config.yaml": "defaults: [db]",
            "outputs/2023-12-31/23-00-00/model.pt": "70",
            "outputs/2023-12-31/08-00-00/model.pt": "7",
        },
        output="outputs",
    ),
    Project(
        "mmdetection",
        "tools/train.py configs/rcnn/r50.py",
        """
        config = {}
        exec(Path(sys.argv[1]).read_text(), config)
        for base in config["_base_"]:
            reads(os.path.join(os.path.dirname(sys.argv[1]), base))
        imports("tinydet")
        reads("data/coco")
        epoch = resume("work_dirs/r50/latest.pth")
        write(f"work_dirs/r50/epoch_{epoch}.pth", epoch)
        link("work_dirs/r50/latest.pth", f"epoch_{epoch}.pth")
        Path(f"work_dirs/r50/epoch_{epoch - 1}.pth").unlink(missing_ok=True)
        """,
        {
            ".gitignore": "data/\nwork_dirs/\n",
            "configs/rcnn/r50.py": "_base_ = ['../_base_/schedule.py']",
            "configs/_base_/schedule.py": "epochs = 12",
            "tinydet/__init__.py": "",
            "tinydet/.mim/configs": Link("../../configs"),
            "data/coco/annotations/train.json": "[]",
        },
        output="work_dirs/r50",
        options="--share data/coco --env PYTHONPATH=.",
        env={"PYTHONPATH": "."},
        failure=Failure(["PYTHONPATH is not sent", "--env PYTHONPATH=."], "--share data/coco"),
    ),
    Project(
        "detectron2",
        "tools/train_net.py",
        """
        report(sorted(os.listdir("datasets")), Path("datasets/coco/train/1.jpg").read_text())
        last = Path("output/last_checkpoint")
        step = resume(last.exists() and f"output/{last.read_text()}")
        write(f"output/model_{step:07}.pth", step)
        write(last, f"model_{step:07}.pth")
        with open("output/metrics.json", "a") as file:
            print(step, file=file)
        touch("output/metrics.json")
        """,
        {
            ".gitignore": "output\n/datasets/*\n!/datasets/*.*\n",
            "datasets/README.md": "",
            "../disk/coco/train/1.jpg": "image",
            "datasets/coco": Link("../../disk/coco"),
        },
        output="output",
        options="--share datasets/coco",
        failure=Failure(["not shipped: datasets/coco/", "No such file or directory"]),
    ),
    Project(
        "transformers-examples",
        "examples/language-modeling/run_clm.py --output_dir out/clm",
        """
        imports("tokens", "utils_clm")
        last = newest("out/clm/checkpoint-*")
        step = resume(last and last / "trainer_state.json")
        for step in (step, step + 1):
            write(f"out/clm/checkpoint-{step}/model.safetensors", "weights", 0o600)
            write(f"out/clm/checkpoint-{step}/trainer_state.json", step)
            os.makedirs(f"out/clm/checkpoint-{step}/offload")
            touch(f"out/clm/checkpoint-{step}")
        for old in by_time(glob.glob("out/clm/checkpoint-*"))[:-3]:
            shutil.rmtree(old)
        """,
        {
            "examples/language-modeling/requirements.txt": "tokens >= 1.0",
            "examples/language-modeling/utils_clm.py": "",
            "examples/translation/requirements.txt": "unpublished",
            "out/clm/checkpoint-8/trainer_state.json": "8",
        },
        output="out/clm",
        install="uv pip install -r examples/language-modeling/requirements.txt",
    ),
    Project(
        "wandb",
        "train.py",
        """
        step = resume("wandb/latest-run/files/step")
        run = f"run-{9 - step}"
        write(f"wandb/{run}/files/step", step)
        write(f"wandb/{run}/logs/debug.log", "log")
        os.makedirs(f"wandb/{run}/tmp/code")
        os.chmod(f"wandb/{run}/tmp", 0o700)
        link("wandb/latest-run", run)
        link("wandb/debug.log", f"{run}/logs/debug.log")
        reads("wandb")
        """,
        {".gitignore": "wandb/\n"},
        output="wandb",
    ),
    Project(
        "wandb-beside-the-output",
        "train.py",
        """
        write("checkpoints/last.ckpt", resume("checkpoints/last.ckpt"))
        write("wandb/run-1/files/config.yaml", "private", 0o600)
        link("wandb/latest-run", "run-1")
        write("notes.txt", "appended")
        """,
        {".gitignore": "wandb/\ncheckpoints/\n", "notes.txt": "", ".netrc": File("", 0o600)},
        output="checkpoints",
        runs=1,
        says=["look like credentials", "Stored the other files", "not stored in place: notes.txt"],
    ),
    Project(
        "git-submodule",
        "train.py",
        """
        sys.path.append("third_party/taming")
        imports("taming.models", "vendored")
        report(sorted(os.listdir("third_party")))
        reads("third_party/taming/scripts")
        command("third_party/taming/scripts/download.sh")
        """,
        {
            ".git/HEAD": "ref: refs/heads/main",
            ".gitmodules": "[submodule 'taming']",
            ".gitignore": "*.sh\n",  # does not apply to the submodule
            "third_party/taming/.git": "gitdir: ../../.git/modules/taming",
            "third_party/taming/taming/models.py": "",
            "third_party/taming/scripts/download.sh": File("#!/bin/sh\necho done", 0o755),
            "third_party/not-initialized": DIRECTORY,
            "vendored": Link("third_party/taming/taming"),
        },
        runs=1,
    ),
    Project(
        "faster-rcnn-with-ignored-lib",
        "tools/train.py",
        """
        sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "lib"))
        imports("roi_data.layer")
        """,
        {".gitignore": STANDARD_IGNORES, "lib/roi_data/__init__.py": "", "lib/roi_data/layer.py": ""},
        options="--share lib",
        runs=1,
        failure=Failure(["not shipped: lib/", "ModuleNotFoundError"]),
    ),
    Project(
        "pix2pix-with-ignored-data-package",
        "train.py",
        """
        imports("data", "data.aligned", "options.base")
        write("checkpoints/latest_net.pth", resume("checkpoints/latest_net.pth"))
        """,
        {".gitignore": "data/\n", "data/__init__.py": "", "data/aligned.py": "", "options/base.py": ""},
        output="checkpoints",
        options="--share data",
        edit={"data/aligned.py": "VALUE = 2"},
        failure=Failure(["not shipped: data/", "ModuleNotFoundError"]),
    ),
    Project(
        "deepspeed-examples",
        "-m training.main",
        """
        imports("training.utils")
        reads("hub")
        step = resume("ckpt/best/states.pt")
        write(f"ckpt/global_step{step}/states.pt", step)
        if step == 1:  # a directory that later becomes a link, and the reverse
            write("ckpt/best/states.pt", step)
            link("ckpt/final", "global_step1")
        else:
            shutil.rmtree("ckpt/best")
            link("ckpt/best", f"global_step{step}")
            os.remove("ckpt/final")
            write("ckpt/final/states.pt", step)
        write("ckpt/zero_to_fp32.py", "pass", 0o644 if step == 1 else 0o700)
        """,
        {
            ".gitignore": "hub\n",
            "training/utils.py": "",
            "hub/blobs/ab12": "weights",
            "hub/snapshots/main/model.bin": Link("../../blobs/ab12"),
        },
        output="ckpt",
        options="--share hub",
    ),
    Project(
        "orbax-checkpoints",
        "main.py",
        """
        reads("workdir")
        step = len(glob.glob("workdir/[0-9]"))
        for stale in glob.glob("workdir/*.tmp"):
            shutil.rmtree(stale)
        write(f"workdir/{step}/state/d", step)
        os.makedirs(f"workdir/{step + 1}.tmp/state")
        if os.path.exists("workdir/events/running"):
            os.remove("workdir/events/running")
        else:
            write("workdir/events/running")
        """,
        {"workdir/0.tmp": DIRECTORY},
        output="workdir",
    ),
]

WITH_INSTALLATION = [
    Project(
        "minGPT",
        "projects/adder/adder.py",
        """
        imports("tinygpt.model")
        metadata("tinyGPT")
        write("out/adder/model.pt", resume("out/adder/model.pt"))
        """,
        {
            ".gitignore": STANDARD_IGNORES,
            "setup.py": SETUP + "(name='tinyGPT', version='0.1', packages=['tinygpt'])",
            "tinygpt/__init__.py": "",
            "tinygpt/model.py": "VALUE = 1",
        },
        output="out",
        install="uv pip install -e .",
        edit={"tinygpt/model.py": "VALUE = 2"},
    ),
    Project(
        "lightning-hydra-template",
        "src/train.py",
        """
        root = next(path for path in Path(__file__).resolve().parents if (path / ".project-root").exists())
        sys.path.insert(0, str(root))
        imports("src.data.mnist", "src.models", "loaders", "tokens")
        reads(root / "configs")
        write(root / "data/MNIST/raw/images", "downloaded")
        write(root / "logs/train/last.ckpt", resume(root / "logs/train/last.ckpt"))
        """,
        {
            ".project-root": "",
            ".gitignore": STANDARD_IGNORES + "/data/\n/logs/\nconfigs/local/default.yaml\n",
            ".env": "KEY=1",
            "pyproject.toml": "[tool.pytest.ini_options]",
            "requirements.txt": "# the framework\nloaders>=1.0  # and its dependencies",
            "environment.yaml": "dependencies:\n  - python=3.10",
            "configs/local/.gitkeep": "",
            "configs/data/mnist.yaml": "",
            "data/.gitkeep": "",
            "logs/.gitkeep": "",
            "src/__init__.py": "",
            "src/data/mnist.py": "",
            "src/models/__init__.py": "",
        },
        output="logs",
        install="uv pip install -r requirements.txt",
        says=["are not shipped: .env", "environment.yaml are not read"],
    ),
    Project(
        "cookiecutter-data-science",
        "src/models/train_model.py",
        """
        imports("src", "src.features.build")
        metadata("src")
        reads("data")
        write("data/processed/features.csv", "1,2")
        write("reports/figures/loss.png", "figure")
        write("models/model.pkl", resume("models/model.pkl"))
        """,
        {
            ".gitignore": STANDARD_IGNORES + "/data/\n",
            "setup.py": SETUP + "(name='src', version='0.1.0', packages=find_packages())",
            "requirements.txt": "-e .\ntokens<2",
            "src/__init__.py": "",
            "src/features/__init__.py": "",
            "src/features/build.py": "VALUE = 1",
            "data/raw/rows.csv": File("1", 0o600),
            "data/processed": DIRECTORY,
            "models/.gitkeep": "",
            "reports/figures/.gitkeep": "",
        },
        output="models",
        options="--share data",
        install="uv pip install -r requirements.txt",
        edit={"src/features/build.py": "VALUE = 2"},
    ),
    Project(
        "fairseq",
        "train.py",
        """
        imports("tinyseq", "tinyseq_cli.train")
        metadata("tinyseq")
        command("tinyseq-train", "data-bin")
        """,
        {
            ".gitignore": STANDARD_IGNORES,
            "pyproject.toml": SETUPTOOLS,
            "setup.py": SETUP + "(name='tinyseq', install_requires=['tokens'], "
            "version=open('tinyseq/version.txt').read(), packages=['tinyseq', 'tinyseq_cli'], "
            "entry_points={'console_scripts': ['tinyseq-train = tinyseq_cli.train:main']})",
            "requirements.txt": "-e .",
            "tinyseq/version.txt": "0.12.2",
            "tinyseq/__init__.py": "from tokens import VALUE",
            "tinyseq_cli/__init__.py": "",
            "tinyseq_cli/train.py": MAIN.format("first"),
        },
        install="uv pip install -e .",
        edit={"tinyseq_cli/train.py": MAIN.format("second")},
        failure=Failure(["setup.py are not read", "`-e .`"], without=["requirements.txt"]),
    ),
    Project(
        "torchtune",
        "recipes/finetune.py",
        """
        imports("tinytune", "tokens")
        lacks("loaders")
        metadata("tinytune")
        command("tinytune", "ls")
        reads(Path(sys.modules["tinytune"].__file__).parents[1] / "recipes/configs")
        """,
        {
            ".gitignore": STANDARD_IGNORES,
            "pyproject.toml": SETUPTOOLS + "[project]\nname = 'tinytune'\ndynamic = ['version']\n"
            "dependencies = ['tokens']\noptional-dependencies.dev = ['loaders']\n"
            "scripts.tinytune = 'tinytune:main'\n[tool.setuptools]\ndynamic.version.file = 'version.txt'\n"
            "packages.find = { where = [''], include = ['tinytune*'] }",
            "version.txt": "0.7.0",
            "tinytune/__init__.py": MAIN.format("recipes"),
            "recipes/configs/llama/lora.yaml": "rank: 8",
        },
        install="uv pip install -e .",
        runs=1,
    ),
    Project(
        "litgpt",
        "-m tinylit",
        """
        imports("tinylit", "loaders", "tokens")
        reads("checkpoints/org/base")
        write("out/final/model.pth", resume("out/final/model.pth"))
        shutil.copy2("checkpoints/org/base/tokenizer.json", "out/final")
        """,
        {
            ".gitignore": STANDARD_IGNORES + "checkpoints\nout\n",
            "pyproject.toml": UV_BUILD + "[project]\nname = 'tinylit'\nversion = '0.5'\n"
            "optional-dependencies.extra = ['loaders']\n[tool.uv.build-backend]\nmodule-root = ''",
            "requirements.txt": "-e .[extra]",
            "tinylit/__init__.py": "",
            "checkpoints/org/base/tokenizer.json": "{}",
            "checkpoints/org/base/model.pth": "weights",
        },
        output="out",
        options="--share checkpoints/org/base",
        install="uv pip install -r requirements.txt",
    ),
    Project(
        "cleanrl-with-poetry",
        "cleanrl/ppo.py",
        """
        imports("tokens")
        write(f"runs/Cart Pole-v1__{len(glob.glob('runs/*'))}/events.out", "rewards")
        """,
        {
            "pyproject.toml": "[tool.poetry]\nname = 'tinyrl'\n[tool.poetry.dependencies]\ntokens = '^1'",
            "poetry.lock": "[[package]]",
            "requirements.txt": 'tokens==1.0 ; python_version >= "3.8"\nunpublished ; python_version < "3"',
        },
        output="runs",
        install="uv pip install -r requirements.txt",
        runs=1,
        failure=Failure(
            ["poetry.lock, pyproject.toml are not read", "poetry export"], "", ["requirements.txt"]
        ),
    ),
    Project(
        "uv-workspace",
        "scripts/train.py",
        """
        imports("lab", "lab_core", "inhouse", "tokens")
        metadata("lab-core")
        command("lab-core")
        """,
        {
            "pyproject.toml": UV_BUILD + "[project]\nname = 'lab'\nversion = '1'\n"
            "dependencies = ['lab-core', 'inhouse']\n[tool.uv]\nworkspace.members = ['packages/*']\n"
            "constraint-dependencies = ['tokens<2']\n"
            "sources = { lab-core = { workspace = true }, inhouse = { index = 'ours' } }\n"
            "index = [{ name = 'ours', url = '{private}', explicit = true }]",
            "src/lab/__init__.py": "",
            "packages/core/pyproject.toml": UV_BUILD + "[project]\nname = 'lab-core'\nversion = '2'\n"
            "dependencies = ['tokens']\nscripts.lab-core = 'lab_core:main'",
            "packages/core/src/lab_core/__init__.py": MAIN.format("first"),
        },
        install="uv sync",
        edit={"packages/core/src/lab_core/__init__.py": MAIN.format("second")},
        says=["uv.lock are not read"],
    ),
    Project(
        "src-layout-with-an-extra-index",
        "train.py",
        """
        imports("tokens", "inhouse", "secretsauce", "src.tokens")
        metadata("tokens")
        """,
        {
            "requirements.txt": "--extra-index-url {private}\ntokens<2\ninhouse\nsecretsauce",
            "pyproject.toml": "[tool.ruff]",
            "src/tokens.py": "VALUE = 'must not hide the installed package'",
        },
        install="pip install -r requirements.txt",
        runs=1,
    ),
    Project(
        "index-in-the-shell",
        "train.py",
        "imports('secretsauce')",
        {"requirements.txt": "secretsauce"},
        options="--env UV_INDEX",
        env={"UV_INDEX": "{private}"},
        install="uv pip install -r requirements.txt",
        runs=1,
        failure=Failure(["warning: UV_INDEX names", "--env UV_INDEX"]),
    ),
]

PROJECTS = WITHOUT_INSTALLATION + WITH_INSTALLATION
