"""Leaves out the tests of Linux's own facilities on other systems."""

import sys

if sys.platform != "linux":
    collect_ignore = ["test_cpu_quota.py", "test_hidden_linux.py", "test_memory_limit.py"]
