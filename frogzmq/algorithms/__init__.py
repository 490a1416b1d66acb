"""Training algorithms that reduce communication: quantization, DDP hooks and DiLoCo."""
