"""Train a classifier on scikit-learn's UCI digits with DistributedDataParallel.

::

    pip install scikit-learn
    frogzmq run --nproc-per-node 4 examples/train_ddp.py
    torchrun --nproc-per-node 4 examples/train_ddp.py
    torchrun --nproc-per-node 4 examples/train_ddp.py --backend gloo

To start the ranks without a launcher, set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT for each, or set RANK
and WORLD_SIZE and pass ``--init file:///shared/path``. All ranks end with bitwise identical parameters, even
on different processors. So do all runs with the same seed, world size, reduction order and processors.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from blake3 import blake3
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler

import frogzmq

TRAIN_ROWS = 1500
"""The dataset has 1797 samples. The other 297 are held out."""


def parse() -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--backend", default="frogzmq", help="frogzmq (default) or gloo")
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--batch", type=int, default=32, help="batch size per rank")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--hidden", type=int, default=256, help="width of the first hidden layer")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--bucket-view",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="gradient_as_bucket_view of DistributedDataParallel",
    )
    parser.add_argument("--init", default="env://", help="env:// (default), file:///path or tcp://host:port")
    parser.add_argument(
        "--json", metavar="FILE", help="write the results to FILE; if it contains {rank}, one file per rank"
    )
    args = parser.parse_args()
    if args.epochs < 0 or args.batch < 1 or args.hidden < 2:
        parser.error("--epochs must be at least 0, --batch at least 1, and --hidden at least 2.")
    missing = [name for name in ("RANK", "WORLD_SIZE") if name not in os.environ]
    if missing:
        parser.error(f"{' and '.join(missing)} must be set for each rank. Start this script with torchrun.")
    return args


def load_data(seed: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return ``(train_x, train_y, test_x, test_y)``, identical on every rank.

    Each sample has 64 pixels, scaled to the range 0 to 1.
    """
    # Imported here so that the other functions in this file can be used without scikit-learn.
    from sklearn.datasets import load_digits

    digits = load_digits()
    pixels = torch.tensor(digits.data, dtype=torch.float32) / 16
    labels = torch.tensor(digits.target, dtype=torch.int64)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    pixels = pixels[order]
    labels = labels[order]
    return pixels[:TRAIN_ROWS], labels[:TRAIN_ROWS], pixels[TRAIN_ROWS:], labels[TRAIN_ROWS:]


def make_model(hidden: int, seed: int) -> nn.Module:
    """Create a small multilayer perceptron from a seed.

    It uses a smooth activation. At the kink of a ReLU, the last bit of a sum can decide whether a unit gets a
    gradient, so backends that sum in different orders would end with measurably different results.
    """
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Linear(64, hidden),
        nn.GELU(),
        nn.Linear(hidden, hidden // 2),
        nn.GELU(),
        nn.Linear(hidden // 2, 10),
    )


def evaluate(model: nn.Module, pixels: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return the mean loss and the accuracy. The ranks split the samples, and all get the same result."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    local_x = pixels[rank::size]
    local_y = labels[rank::size]
    with torch.no_grad():
        scores = model(local_x)
        loss = nn.functional.cross_entropy(scores, local_y, reduction="sum").double()
        correct = (scores.argmax(1) == local_y).sum().double()
    total = torch.stack([loss, correct])
    dist.all_reduce(total)
    return total[0].item() / len(labels), total[1].item() / len(labels)


def parameter_hash(model: nn.Module) -> str:
    """Return the BLAKE3 hash of all parameters, in hex."""
    hasher = blake3()
    for parameter in model.parameters():
        hasher.update(parameter.detach().contiguous().view(torch.uint8).numpy().tobytes())
    return hasher.hexdigest()


def gather_hashes(digest: str) -> list[str]:
    """Gather the parameter hashes of all ranks."""
    local_hash = torch.tensor(list(bytes.fromhex(digest)), dtype=torch.uint8)
    all_ranks = [torch.empty_like(local_hash) for _ in range(dist.get_world_size())]
    dist.all_gather(all_ranks, local_hash)
    return [bytes(row.tolist()).hex() for row in all_ranks]


def train(args: argparse.Namespace) -> dict[str, object]:
    """Train the model and return the results. Rank 0 prints one line per epoch."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    train_x, train_y, test_x, test_y = load_data(args.seed)
    model = make_model(args.hidden, args.seed)
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=args.bucket_view)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=args.lr, momentum=0.9)
    sampler = DistributedSampler(range(len(train_y)), size, rank, shuffle=True, seed=args.seed)  # type: ignore[arg-type]
    # Different processors round the optimizer's step differently. Undo that drift after every epoch.
    frogzmq.keep_in_sync(ddp, optimizer, every=math.ceil(len(sampler) / args.batch))
    start = time.perf_counter()
    steps = 0
    loss = torch.zeros(())
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for indices in torch.tensor(list(sampler)).split(args.batch):
            loss = nn.functional.cross_entropy(ddp(train_x[indices]), train_y[indices])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            steps += 1
        if rank == 0:
            elapsed = time.perf_counter() - start
            print(
                f"epoch {epoch + 1}/{args.epochs}  step {steps}  loss {loss.item():.4f}  {elapsed:.1f} s",
                flush=True,
            )
    elapsed = time.perf_counter() - start
    held_out_loss, accuracy = evaluate(model, test_x, test_y)
    digest = parameter_hash(model)
    return {
        "backend": args.backend,
        "rank": rank,
        "world_size": size,
        "epochs": args.epochs,
        "steps": steps,
        "bucket_view": args.bucket_view,
        "elapsed_s": elapsed,
        "held_out_loss": held_out_loss,
        "accuracy": accuracy,
        "parameter_hash": digest,
        "hashes": gather_hashes(digest),
    }


def report(results: dict[str, object], rank: int) -> bool:
    """Print the results on rank 0, and return whether all ranks ended with the same parameters."""
    hashes = results["hashes"]
    assert isinstance(hashes, list)
    equal = len(set(hashes)) == 1
    if rank == 0:
        print(
            f"held-out loss {results['held_out_loss']:.6f}  accuracy {results['accuracy']:.4f}  "
            f"{results['steps']} steps in {results['elapsed_s']:.2f} s"
        )
        for index, digest in enumerate(hashes):
            print(f"rank {index} parameters {digest[:16]}")
        print("all ranks hold the same parameters" if equal else "RANKS DIFFER", flush=True)
    return equal


def main() -> int:
    """Run the training. Returns the exit code, which is 1 if the ranks end with different parameters."""
    args = parse()
    torch.set_num_threads(1)
    rank = int(os.environ["RANK"])
    size = int(os.environ["WORLD_SIZE"])
    frogzmq.register()  # with Gloo, this also prevents an occasional abort at exit
    dist.init_process_group(args.backend, init_method=args.init, rank=rank, world_size=size)
    try:
        results = train(args)
        if args.json and (rank == 0 or "{rank}" in args.json):
            Path(args.json.replace("{rank}", str(rank))).write_text(json.dumps(results, indent=1) + "\n")
        equal = report(results, rank)
        dist.barrier()
    finally:
        dist.destroy_process_group()
    return 0 if equal else 1


if __name__ == "__main__":
    sys.exit(main())
