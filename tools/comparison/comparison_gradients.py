"""Real gradients of SmolLM2 under bfloat16 autocast, and a model that replays them at the pace of a GPU.

As a program, this saves one gradient for each machine in the file that its argument names.
"""

import sys
import time
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MACHINES = 4
MICRO_BATCH = (4, 64)  # samples and tokens
PIECE_VALUES = 1 << 18
PIECES = 48  # are kept of the 513 in a gradient, evenly spaced, which makes 50 MB
FORWARD_S = 0.033
BACKWARD_S = 0.067


class WidenedProducts(TorchDispatchMode):
    """Multiplies bfloat16 matrices in float32 and rounds the result, as a GPU does.

    Without bfloat16 instructions, torch's own kernels need minutes for each micro-batch.
    """

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        aten = torch.ops.aten
        if function.overloadpacket in (aten.mm, aten.addmm, aten.bmm) and args[0].dtype == torch.bfloat16:
            return function(*(matrix.float() for matrix in args), **(kwargs or {})).bfloat16()
        return function(*args, **(kwargs or {}))


def capture() -> Tensor:
    """Return each machine's pieces, in the order of the backward pass."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).train()
    text = " ".join(" ".join(topics.values()).split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
    samples, length = MICRO_BATCH
    rows = tokens.unfold(0, length, length)
    gradients = []
    for _ in range(MACHINES):
        batch = rows[torch.randint(len(rows), (samples,))]
        with WidenedProducts():
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(batch, labels=batch).loss
            loss.backward()
        flat = torch.cat([weight.grad.flatten() for weight in reversed(list(model.parameters()))])
        pieces = flat.unfold(0, PIECE_VALUES, PIECE_VALUES)
        gradients.append(pieces[((torch.arange(PIECES) + 0.5) * len(pieces) / PIECES).long()])
        model.zero_grad()
    return torch.stack(gradients)


class ReplayedLayer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, loss: Tensor, weight: Tensor, gradient: Tensor) -> Tensor:
        context.gradient = gradient
        return loss.clone()

    @staticmethod
    def backward(context: Any, scale: Tensor) -> tuple[Tensor, Tensor, None]:
        """Return the saved gradient. Autocast would round that of a scaled loss again."""
        time.sleep(BACKWARD_S / PIECES)
        gradient = context.gradient
        return scale, gradient.clone() if scale == 1 else (gradient * scale).bfloat16().float(), None


class ReplayedModel(nn.Module):
    """Returns a loss that has these gradients."""

    def __init__(self, gradients: Tensor) -> None:
        super().__init__()
        self.gradients = list(gradients.flip(0))
        self.weights = nn.ParameterList(map(torch.zeros_like, self.gradients))

    def forward(self, samples: Tensor) -> Tensor:
        time.sleep(FORWARD_S)
        loss = torch.zeros(())
        for weight, gradient in zip(self.weights, self.gradients, strict=True):
            loss = ReplayedLayer.apply(loss, weight, gradient)
        return loss


if __name__ == "__main__":
    torch.save(capture(), sys.argv[1])
