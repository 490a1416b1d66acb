"""Machines that stand apart, on one kernel: namespaces joined by links of chosen rate, delay and loss.

``layout``      what a layout file says, and the least time that an all_reduce can take in it
``emulator``    the links: a small C program on TUN devices, built when first used
``lab``         a layout brought up, changed while traffic runs, and taken down whatever happens
``run``         one command on every machine or rank of a lab
``main``        ``frogzmq lab``

Linux only, and root: nothing but the lab's own namespaces is ever touched.
"""

from __future__ import annotations
