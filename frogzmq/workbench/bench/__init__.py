"""The benchmark behind ``frogzmq bench``, ``frogzmq bench --lan`` and ``frogzmq lab bench``.

Every rank runs ``worker`` with a ``Spec``, and reports ``SampleBlock`` results. The commands differ in their
``Placement``: the ranks run on this machine, on two machines with their own cores (``lan``), or in a ``lab``.

A *cell* is one collective at one tensor size. Within a cell, the backends take turns, so that changes in load
affect them equally. Each turn is a *block* of consecutive iterations. In a *pass*, each backend has one turn.
"""
