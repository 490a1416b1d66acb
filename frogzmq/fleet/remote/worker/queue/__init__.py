"""The job queue. ``keeper`` and ``claims`` are its two sides, without I/O, and ``driver`` stores it."""
