"""What a worker runs: ``remote_job.py MODEL [--await-restart]``. It adds what it reads to its result."""

import os
import sys
import time
from pathlib import Path

import extra

model = Path(os.environ["HF_HUB_CACHE"], f"models--{sys.argv[1].replace('/', '--')}")
weights = sorted((model / "snapshots" / (model / "refs/main").read_text()).glob("*.safetensors"))
assert not any(path.stat().st_mode & 0o222 for path in weights), "The cached model is writable."

result = Path("out/result.txt")
result.parent.mkdir(exist_ok=True)
result.touch()
result.chmod(0o644)
with result.open("a") as file:
    print(*(path.read_text() for path in (*weights, Path("data/link.txt"))), extra.TEXT, file=file)
result.chmod(0o444)

if "--await-restart" in sys.argv and os.environ["FROGZMQ_RESTARTED"] == "0":
    print('record {"kind": "waiting"}', flush=True)
    time.sleep(3600)
