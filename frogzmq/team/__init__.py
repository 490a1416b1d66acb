"""``frogzmq.Team``: data-parallel training that survives failures and divides each batch by speed.

``protocol`` decides without I/O who trains, on which samples. ``gradients`` and ``diloco`` are the training
loops, ``data`` loads their batches, and ``state`` has the checkpoints and the transfer to joining members.
"""
