"""``python -m frogzmq.daemon``: run a peer in the foreground, ready soon."""

import gc
import os
import sys

if __name__ == "__main__":
    gc.disable()  # nothing that is loaded here is garbage: 0.05 s; ``main`` switches it on again
    # Before anything is loaded: numpy's linear algebra, which a peer never uses, starts no threads (0.15 s),
    # and the installed packages are not searched for plugins of pydantic (0.03 s).
    for name, value in ("OPENBLAS_NUM_THREADS", "1"), ("PYDANTIC_DISABLE_PLUGINS", "__all__"):
        os.environ.setdefault(name, value)  # noqa: TID251
    from frogzmq.daemon.main import main

    sys.exit(main())
