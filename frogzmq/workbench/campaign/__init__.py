"""Campaigns: repeated runs of the same training workload with Gloo and frogzmq over emulated links.

Each run uses a new *lab*, an emulated network whose machines and links are described by a *layout*. The
results are saved in a JSON file, the *record*, from which a report can be generated.

A *system* is a method of exchanging gradients, such as Gloo or one of frogzmq's modes. A *variant* is a
system that also changes the training algorithm, such as DiLoCo.

``systems``    the systems to compare, the campaign settings, and the order of the runs
``record``     the JSON record of settings, versions and all runs, including failed ones
``workloads``  the workloads (models and datasets)
``worker``     one rank of one run
``torchft_adapter``  an adapter for torchft's streaming DiLoCo
``runner``     executes the runs one after another, each in a new lab
``figures``    medians, speedups and bitwise comparisons of the final parameters
``report``     a Markdown report of one or more records
``plots``      the plots in a report
``main``       the ``frogzmq campaign`` commands
"""
