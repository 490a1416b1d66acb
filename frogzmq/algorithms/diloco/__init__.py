"""The two forms of DiLoCo. `frogzmq.diloco.DiLoCo` is the entry point that chooses between them.

The *anchor* is the copy of the parameters that is identical on all ranks, which the papers call the global
parameters. A *pseudo-gradient* is the anchor minus a rank's local parameters.

``outer_step``  the update of the anchor, which both forms share
``blocking``    ``BlockingDiLoCo``, which exchanges the whole model on any backend
``streaming``   ``StreamingDiLoCo``, which trains while another thread exchanges one fragment at a time
``fragment``    a part of the model, and how the two threads hand it over
``state``       the state that streaming replicates and checkpoints
``non_finite``  recovery from NaN and infinity
``settings``    the hyperparameters

`frogzmq.team.diloco` has the protocol by which members agree on each streaming exchange.
"""
