"""Reduction kernels. They combine contributions in a fixed order, with identical results on all machines."""
