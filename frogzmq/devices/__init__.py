"""Tensor and accelerator helpers that do not depend on ``torch.distributed``."""
