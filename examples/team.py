"""Train a classifier on scikit-learn's UCI digits with a Team, whose members can join and fail at any time.

::

    python examples/team.py

Start more copies in other terminals or on paired machines, and kill any of them. All members that are running
at the end print the same parameter hash. The model is tiny, so each step sleeps briefly to leave you a minute
or more to experiment. To add a slower machine, pass ``--slow 3 --job team.py``.
"""

from __future__ import annotations

import argparse
import time

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from train_ddp import load_data, make_model, parameter_hash

import frogzmq


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--epochs", type=int, default=50)
    parser.add_argument("--slow", type=float, default=1.0, help="simulate a machine this many times slower")
    parser.add_argument("--checkpoint", metavar="DIR", help="save checkpoints in DIR and resume from them")
    parser.add_argument("--job", help="the team's name, which members with other options need")
    args = parser.parse_args()
    torch.set_num_threads(1)
    train_x, train_y, test_x, test_y = load_data(seed=0)
    model = make_model(hidden=256, seed=0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    checkpoint = frogzmq.Checkpoint(args.checkpoint, seconds=5) if args.checkpoint else None
    held_out = TensorDataset(test_x, test_y)

    def batch_accuracy(batch: list[Tensor]) -> Tensor:
        x, y = batch
        return (model(x).argmax(1) == y).float().mean()

    team = frogzmq.Team(model, optimizer, job=args.job, checkpoint=checkpoint)
    for x, y in team.batches(TensorDataset(train_x, train_y), global_batch_size=128, epochs=args.epochs):
        time.sleep(len(x) * args.slow * 2e-4)
        team.backward(nn.functional.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        if team.local_batch_sizes:  # empty while this member is catching up, which should be fast
            time.sleep(0.1)
        if team.is_epoch_end and (team.epoch + 1) % 5 == 0:
            accuracy = team.evaluate(held_out, batch_accuracy)  # all members share this work
            team.log(held_out_accuracy=accuracy)
            print(f"epoch {team.epoch}  loss {team.loss:.4f}  held-out accuracy {accuracy:.4f}", flush=True)
    print(f"parameters {parameter_hash(model)}")


if __name__ == "__main__":
    main()
