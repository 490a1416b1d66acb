"""Fine-tunes a small language model on a text file, with Lightning.

    python examples/finetune_lightning.py README.md

Run the same command in another terminal or on a paired machine to add a member, at any time. Members can be
killed, and the run resumes from its checkpoint if all of them were. It needs `lightning` and `transformers`.
"""

import argparse
from pathlib import Path

import lightning as L
import torch
from torch.utils.data import DataLoader, random_split
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling

from frogzmq.integrations.lightning import TeamStrategy


class LanguageModel(L.LightningModule):
    def __init__(self, name, lr=1e-4):
        super().__init__()
        self.save_hyperparameters()
        self.model = AutoModelForCausalLM.from_pretrained(name).train()
        self.model.get_input_embeddings().requires_grad_(False)

    def training_step(self, batch):
        loss = self.model(**batch).loss
        self.log("train_loss", loss, prog_bar=True)
        return {"loss": loss, "loss_weight": count_targets(batch)}

    def validation_step(self, batch):
        self.log("val_loss", self.model(**batch).loss, prog_bar=True, batch_size=int(count_targets(batch)))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.lr)
        steps = self.trainer.estimated_stepping_batches
        decay = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=steps)
        return [optimizer], [{"scheduler": decay, "interval": "step"}]


def count_targets(batch):
    return (batch["labels"][:, 1:] != -100).sum()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("text", type=Path, help="a text file; each paragraph is one sample")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--output", type=Path, default=Path("runs/lightning"))
    args = parser.parse_args()

    L.seed_everything(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.eos_token
    text = args.text.read_text(encoding="utf-8-sig")
    paragraphs = [part for part in text.split("\n\n") if len(part.split()) > 1]
    samples = [dict(tokenizer(paragraph, truncation=True, max_length=64)) for paragraph in paragraphs]
    train_set, val_set = random_split(samples, [0.9, 0.1])
    collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)

    trainer = L.Trainer(
        # The loss is a plain mean over tokens, so the team can split each batch among any number of members.
        strategy=TeamStrategy(whole_batches=False, checkpoint=args.output / "team"),
        devices=1,
        max_epochs=args.epochs,
        accumulate_grad_batches=2,
        gradient_clip_val=1.0,
        log_every_n_steps=1,
        enable_checkpointing=False,
        default_root_dir=args.output,
    )
    module = LanguageModel(args.model)
    trainer.fit(
        module,
        DataLoader(train_set, batch_size=4, shuffle=True, collate_fn=collate),
        DataLoader(val_set, batch_size=4, collate_fn=collate),
    )
    if trainer.strategy.team.is_leader and not trainer.strategy.team.is_paused:
        module.model.save_pretrained(args.output / "model")
        tokenizer.save_pretrained(args.output / "model")


if __name__ == "__main__":
    main()
