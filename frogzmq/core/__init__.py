"""Every decision of a peer, and no I/O: events in, effects out. No clock, no sockets, no threads.

``peer``         the one machine that drivers know
``events``       what goes in; ``effects``: what comes out; ``settings``: sizes and times
``connections``  which machines are linked, and by what way
``collectives``  groups and their operations
``messages``     send and recv
``jobs``         who takes part, rounds, and their key-value store
``gossip``       who is there at all
"""
