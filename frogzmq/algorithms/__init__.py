"""What trades exactness for less traffic: quantization, DDP's hooks, DiLoCo's math, and ``keep_in_sync``."""
