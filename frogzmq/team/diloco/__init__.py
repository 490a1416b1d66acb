"""Streaming DiLoCo as a team whose replicated state is the anchor, and whose step exchanges one fragment.

The algorithm itself is in `frogzmq.algorithms.diloco`.

``exchange``  the protocol of one exchange
``leases``    the batches that this member may train on
``rules``     pure functions that all members evaluate identically
``member``    the thread that runs the exchanges as a member of a team
``loop``      the training loop of a ``Team``
"""
