"""The options of ``--lan``, and the jobs that follow from them."""

from __future__ import annotations

from itertools import product

from pydantic import BaseModel

from frogzmq.workbench.bench.spec import DDP, Spec

ALL_REDUCE_SIZES = (4, 8 << 20, 64 << 20)
MODEL_SIZES = (12_800 << 10, 128 << 20)
MIN_BULK_BYTES = 1 << 20  # Smaller operations are repeated more often, and their cost per byte is omitted.


class LanSpec(BaseModel):
    rate_bps: float
    sizes: tuple[int, ...]  # of the tensors, or of the models if ``training``
    training: bool
    quick: bool
    cores: int = 0  # per machine; 0 until the default has been chosen
    workers: int = 0  # the peers' setting of that name

    def jobs(self) -> list[Spec]:
        """Return the jobs in the order in which they run. Each measures one system with new processes."""
        systems = ["gloo", "frogzmq", "team"] if self.training else ["gloo", "frogzmq"]
        # Each model needs its own processes, because peak memory covers a process's whole life.
        size_groups = [(nbytes,) for nbytes in self.sizes] if self.training else [self.sizes]
        passes = 1 if self.quick else 3
        return [
            Spec(
                placement="lan",
                backends=(system,),
                sizes=sizes,
                collectives=(DDP if self.training else "all_reduce",),
                warmup_blocks=(4 if self.training else 6,),
                block_lengths={nbytes: self._block_length(nbytes) for nbytes in sizes},
            )
            for sizes, _, system in product(size_groups, range(passes), systems)
        ]

    def _block_length(self, nbytes: int) -> int:
        if self.training:
            return 3 if self.quick else max(6, min(30, (400 << 20) // nbytes))
        length = 3 if self.quick else 10
        return 20 * length if nbytes < MIN_BULK_BYTES else length
