"""Plans for collectives: which machine reduces which bytes, in which order, and where they are sent.

The bytes of a collective are divided in three ways:

* A **part** is the contribution of one machine (order `machine`) or one rank (order `rank`).
* A **span** is a byte range of a part that is sent as one chunk.
* A **piece** is a byte range of the *result*. Its *sources* are the part chunks that it is reduced from.
  Its *reducers* are the machines that compute it, and its *receivers* are the machines that get a copy.

In mode `faithful`, every machine that needs a piece reduces it. In mode `shard`, a single *owner* reduces
it and sends it to the receivers. A broadcast is treated as a reduction with one source, and an all_gather
as a reduction with one source per piece, so `core.collectives.op` can execute every kind of collective.

In a **flat** plan, every chunk goes directly to the machines that need it. If the machines form several
sites, each piece has a `Route` instead. Chunks are then passed on, and a source may be a **prefix**: the
reduction of the first parts. A prefix travels like a part, under a number that follows those of the parts.

A **host index** (`host` in the code) is a machine's position in `Plan.hosts`. A **descriptor** states what
was called: the kind of collective, its reduce op, dtype, shape and root. The option `order` selects the
reduction order.

If the result has a different shape than a contribution, or differs between machines, a `ResultLayout` gives
the position of each piece. The result of one rank is its *interval*, and a machine's result buffer holds
the intervals of its ranks back to back.
"""
