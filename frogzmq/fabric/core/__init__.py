"""The state machine that makes all of a peer's decisions, without doing any I/O itself.

The core consumes events and returns effects. It has no clock, sockets or threads. A *driver* (the daemon or
the simulator) performs the I/O. Most methods take `now`, the current time in seconds, and append their
effects to a list named `out`.

Some terms recur throughout the package:

- A *link* is the connection that this peer uses to send to one other peer. In the context of bandwidth, it is
  a machine's physical network link.
- An *instance* is one run of a peer process. A restarted peer keeps its peer ID but has a new instance ID.
- A *host index* is a machine's position in the list of a group's machines.
- A machine's *watermark* is the lowest operation number in a group that the machine has not completed.
"""
