"""The lab: an emulated network testbed on one Linux machine.

Each emulated machine is a network namespace. The links between them have configurable bandwidth, delay and
packet loss.

``layout``      the layout file format, and lower bounds on the time of an all_reduce in a layout
``emulator``    the link emulator, a small C program that uses TUN devices and is compiled on first use
``namespaces``  creates and connects network namespaces, and runs programs in them
``lab``         creates a lab from a layout, changes its links while it runs, and removes it
``run``         runs a command once per rank on the machines of a lab
``sandbox``     private namespaces in which a lab can be created without root
``main``        the ``frogzmq lab`` commands

A lab requires Linux, and root or a sandbox. It does not touch any network namespace other than its own.
"""

from __future__ import annotations
