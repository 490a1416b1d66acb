"""Discrete-event simulations of the peer core, over links with delay, bandwidth, loss and partitions."""
