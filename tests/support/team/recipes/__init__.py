"""Training scripts as people write them by hand, for the table in ``tests/team/test_common_loops.py``.

``base`` has the plain script, and ``stock`` runs any script in one process without frogzmq. The other
modules vary one aspect of the plain script each.
"""
