"""The rank's side of frogzmq: the connection to this machine's peer, process groups and operations.

This package depends on NumPy and never imports torch.
"""
