"""The lab: an emulated network testbed on one Linux machine.

Each emulated machine is a network namespace. The links between them have configurable bandwidth, delay and
packet loss.

A lab requires Linux, and root or a sandbox. It does not touch any network namespace other than its own.
"""
