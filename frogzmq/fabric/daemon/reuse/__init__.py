"""Keeps the blocks of broadcasts and all-gathers off the network if their receiver already has them.

A sender replaces such blocks with references (``wire.blocks``). The receiver looks for them in its rank's
tensor or in the gather cache, requests the rest, and checks the digest of the whole chunk. A wrong guess on
either side therefore costs only time. The daemon and the simulator share this code.
"""
