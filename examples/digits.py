"""Train a classifier on the UCI digits that scikit-learn ships, with early stopping, and test the best model.

``digits.py`` is an ordinary PyTorch script, and ``digits_team.py`` is the same script for a Team.
"""

import argparse
import copy
import math
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split
from tqdm import tqdm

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

device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
model = nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=20, gamma=0.5)


def batch_loss(batch):
    x, y = batch
    return nn.functional.cross_entropy(model(x.to(device)), y.to(device))


def batch_accuracy(batch):
    x, y = batch
    return (model(x.to(device)).argmax(dim=1) == y.to(device)).float().mean()


@torch.no_grad()
def evaluate(data, function):
    model.eval()
    total = sum(function(batch).item() * len(batch[0]) for batch in DataLoader(data, batch_size=32))
    model.train()
    return total / len(data)


best_loss, best_weights, bad_epochs = math.inf, None, 0
loader = DataLoader(train_set, batch_size=64, shuffle=True)
for epoch in tqdm(range(args.epochs)):
    total_loss = 0.0
    for batch in loader:
        loss = batch_loss(batch)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        total_loss += loss.item() * len(batch[0])
    scheduler.step()
    val_loss = evaluate(val_set, batch_loss)
    tqdm.write(f"epoch {epoch}: loss {total_loss / len(train_set):.4f}, val_loss {val_loss:.4f}")
    bad_epochs += 1
    if val_loss < best_loss:
        best_loss, best_weights, bad_epochs = val_loss, copy.deepcopy(model.state_dict()), 0
    if bad_epochs >= args.patience:
        break

model.load_state_dict(best_weights)
print(f"best val_loss {best_loss:.4f}, test accuracy {evaluate(test_set, batch_accuracy):.4f}")
os.makedirs(args.out, exist_ok=True)
torch.save(model.state_dict(), f"{args.out}/model.pt")
