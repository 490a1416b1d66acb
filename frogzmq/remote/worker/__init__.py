"""The worker: a process beside the peer that runs jobs for the machines that its owner has allowed.

``main`` connects it to the peer, ``service`` answers requests, and ``job`` executes the effects of each job's
state machine (``lifecycle``). ``exchange`` asks other workers for orders, by the rules in ``orders``.
``storage`` decides which ended jobs are kept.
"""
