"""The paths that pickles name, such as that of ``Options``. The client is ``frogzmq.fabric.client``."""

import sys

# Pickles of earlier releases refer to `Client`, `stats` and `log` by these module names.
for _module in ("client", "progress", "script_metrics"):
    sys.modules[f"{__name__}.{_module}"] = sys.modules["frogzmq"]
