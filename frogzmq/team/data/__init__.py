"""Data loading for ``Team.batches()``. Start with ``sources.py``."""
