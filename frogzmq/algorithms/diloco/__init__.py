"""The two forms of DiLoCo. `frogzmq.diloco.DiLoCo` is the entry point that chooses between them.

The *anchor* is the copy of the parameters that is identical on all ranks, which the papers call the global
parameters. A *pseudo-gradient* is the anchor minus a rank's local parameters.

`frogzmq.team.diloco` has the protocol by which members agree on each streaming exchange.
"""
