"""Campaigns: repeated runs of the same training workload with Gloo and frogzmq over emulated links.

Each run uses a new *lab*, an emulated network whose machines and links are described by a *layout*. The
results are saved in a JSON file, the *record*, from which a report can be generated.

A *system* is a method of exchanging gradients, such as Gloo or one of frogzmq's modes. A *variant* is a
system that also changes the training algorithm, such as DiLoCo.
"""
