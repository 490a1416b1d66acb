"""The ways to send gradients with fewer bits, and what each saves on the link and costs on the CPU."""

from __future__ import annotations

from typing import NamedTuple

FLOAT32_BITS = 32
BFLOAT16_BITS = 16
# The time that one CPU core needs to quantize and sum one value. See docs/benchmarks.md.
QUANTIZATION_S = {8: 20e-9, 4: 30e-9}
OPTIONS = {
    BFLOAT16_BITS: 'exchange="bf16"',
    8: "exchange=QuantizedState(bits=8)",
    4: "exchange=QuantizedState(bits=4)",
}


class GradientSize(NamedTuple):
    """The number of values in a gradient, and the bits with which each is sent."""

    values: int
    bits: int

    @property
    def cpu_s(self) -> float:
        return self.values * QUANTIZATION_S.get(self.bits, 0.0)

    def savings(self, exchange_s: float) -> dict[str, float]:
        """Return by how many seconds other options would shorten an exchange of this duration.

        The most precise option comes first. A less precise one is listed only if it saves more.
        """
        link_s = max(exchange_s - self.cpu_s, 0.0)
        shortest_s = exchange_s
        savings = {}
        for bits, name in OPTIONS.items():
            other_s = link_s * bits / self.bits + GradientSize(self.values, bits).cpu_s
            if bits != self.bits and other_s < shortest_s:
                savings[name] = exchange_s - other_s
                shortest_s = other_s
        return savings
