"""The worker: a process beside the peer that runs jobs for the machines that its owner has allowed.

``main`` connects it to the peer, ``service`` answers requests, and ``job`` executes the effects of each job's
state machine (``lifecycle``). ``poll_thread`` polls the other workers, by the rules in ``polling``.
``storage`` decides which ended jobs are kept.
"""
