"""Runs TRL's online trainers, which train on completions that they generate: GRPO, RLOO and distillation.

The team's sample is a prompt, and its micro-batch is one of TRL's generation batches. A member generates,
scores and trains on its prompts as a single process with a smaller generation batch would. The completions of
a prompt therefore never leave their member, and only gradients cross the network.
"""
