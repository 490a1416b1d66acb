"""The smallest useful Triton kernel. Importing this module needs Triton, which reads the kernel's source."""

import triton
import triton.language as tl


@triton.jit  # type: ignore[untyped-decorator]
def increment(pointer: tl.tensor) -> None:
    tl.store(pointer, tl.load(pointer) + 1)
