"""Helpers for the tests that need a real NVIDIA GPU. All their processes share the first one."""

from contextlib import contextmanager

import torch

GPU = torch.device("cuda", 0)


def delay_kernels():
    """Keep the current stream busy for about 20 ms, so that a missing wait reads stale values."""
    torch.cuda._sleep(40_000_000)


@contextmanager
def on_side_stream():
    """Run a block on another stream than the default one, which other threads do not wait for."""
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        yield
    torch.cuda.synchronize()
