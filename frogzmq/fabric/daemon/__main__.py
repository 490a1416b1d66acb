"""``python -m frogzmq.fabric.daemon`` runs a peer in the foreground, with imports tuned to start fast."""

import gc
import os
import sys

if __name__ == "__main__":
    gc.disable()  # Imports leave no garbage to collect, so this saves 0.05 s. ``main`` enables it again.
    # These must be set before the imports. They stop numpy from starting BLAS threads, which a peer never
    # uses (0.15 s), and pydantic from scanning the installed packages for plugins (0.03 s).
    for name, value in ("OPENBLAS_NUM_THREADS", "1"), ("PYDANTIC_DISABLE_PLUGINS", "__all__"):
        os.environ.setdefault(name, value)  # noqa: TID251
    from frogzmq.fabric.daemon.main import main

    sys.exit(main())
