"""Train a classifier on the UCI digits that scikit-learn ships, with early stopping, and test the best model.

``digits.py`` is an ordinary PyTorch script, and ``digits_team.py`` is the same script for a Team.
"""

import argparse
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset, random_split
from tqdm import tqdm

import frogzmq

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--epochs", type=int, default=50)
parser.add_argument("--patience", type=int, default=5, help="stop after this many epochs without progress")
parser.add_argument("--out", default="out", help="the directory for the results")
args = parser.parse_args()

torch.manual_seed(0)
digits = load_digits()
dataset = TensorDataset(torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target))
train_set, val_set, test_set = random_split(dataset, [0.6, 0.2, 0.2])

device = torch.device(f"cuda:{os.getenv('LOCAL_RANK', '0')}" if torch.cuda.is_available() else "cpu")
model = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=20, gamma=0.5)


def batch_loss(batch):
    x, y = batch
    return nn.functional.cross_entropy(model(x.to(device)), y.to(device))


def batch_accuracy(batch):
    x, y = batch
    return (model(x.to(device)).argmax(dim=1) == y.to(device)).float().mean()


best = frogzmq.BestWeights(model)
checkpoint = f"{args.out}/checkpoint"
team = frogzmq.Team(model, optimizer, scheduler, best, checkpoint=checkpoint)
for batch in tqdm(team.batches(train_set, global_batch_size=64, epochs=args.epochs)):
    team.backward(batch_loss(batch))
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    if team.is_epoch_end:
        scheduler.step()
        val_loss = team.evaluate(val_set, batch_loss)
        team.log(val_loss=val_loss)
        if team.is_leader:
            tqdm.write(f"epoch {team.epoch}: loss {team.epoch_loss:.4f}, val_loss {val_loss:.4f}")
        best.update(val_loss)
        if best.evaluations_since >= args.patience:
            team.stop()

if team.is_leader and not team.is_paused:
    best.restore()
    print(f"best val_loss {best.score:.4f}, test accuracy {team.evaluate(test_set, batch_accuracy):.4f}")
    os.makedirs(args.out, exist_ok=True)
    torch.save(model.state_dict(), f"{args.out}/model.pt")
