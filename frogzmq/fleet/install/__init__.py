"""``frogzmq add`` and ``frogzmq upgrade``, which install this machine's build on others over SSH.

This machine packs a ``bundle``, sends it through ``ssh``, and coordinates the ``rollout``. On the other one,
``bootstrap`` stages an ``installation``, and an ``agent`` switches the ``daemons`` to it. Both ends run the
same build, so their messages need no version.

``bootstrap``, ``bundle``, ``installation`` and ``login_shell`` run before any dependency is installed, and
must import none.
"""

UPGRADE_TIMEOUT_S = 86400  # how long an upgrade waits for running jobs
