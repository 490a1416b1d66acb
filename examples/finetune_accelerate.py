"""Train an image classifier with Accelerate, on any number of machines that may fail or join.

This is an ordinary Accelerate script, except that it creates a TeamAccelerator instead of an Accelerator.
It needs scikit-learn for its images of digits. Run this in two terminals, and kill or restart either one::

    python examples/finetune_accelerate.py --checkpoint runs/digits
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from frogzmq.integrations.accelerate import TeamAccelerator

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--epochs", type=int, default=30)
parser.add_argument("--checkpoint", help="the directory to save to and resume from")
parser.add_argument("--output", default="digits-model", help="the directory for the trained model")
args = parser.parse_args()

# The loss is a plain mean over samples, so the team can split each batch among any number of members.
accelerator = TeamAccelerator(gradient_accumulation_steps=2, whole_batches=False, checkpoint=args.checkpoint)

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
train_set, eval_set = random_split(TensorDataset(images, torch.tensor(digits.target)), [1536, 261])
train_loader = DataLoader(train_set, batch_size=32, shuffle=True)
eval_loader = DataLoader(eval_set, batch_size=128)

model = nn.Sequential(
    nn.Conv2d(1, 32, 3, padding=1),
    nn.ReLU(),
    nn.Conv2d(32, 64, 3, stride=2, padding=1),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(64 * 4 * 4, 10),
)
optimizer = torch.optim.AdamW(model.parameters())
total_steps = args.epochs * len(train_loader) // accelerator.gradient_accumulation_steps
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.01, total_steps=total_steps)
model, optimizer, train_loader, eval_loader, scheduler = accelerator.prepare(
    model, optimizer, train_loader, eval_loader, scheduler
)

for epoch in range(args.epochs):
    model.train()
    for inputs, labels in train_loader:
        with accelerator.accumulate(model):
            loss = nn.functional.cross_entropy(model(inputs), labels)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

    model.eval()
    correct = 0
    for inputs, labels in eval_loader:
        with torch.no_grad():
            predictions = model(inputs).argmax(dim=1)
        correct += accelerator.gather_for_metrics(predictions == labels).sum().item()
    accelerator.print(f"epoch {epoch}: loss {loss.item():.4f}, accuracy {correct / len(eval_set):.3f}")

accelerator.end_training()
accelerator.save_model(model, args.output)
accelerator.print(f"Saved the model in {args.output}.")
