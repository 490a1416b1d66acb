"""A stand-in for the peer's thread pool, whose tasks run only when the test chooses."""


class HeldWorkers:
    offload_threshold_bytes = 0

    def __init__(self):
        self.held = []  # (tag, task), in the order of submission

    def submit(self, priority, tag, task):
        self.held.append((tag, task))

    def finish(self, index=0):
        """Run one task and its callback."""
        (callback, subject), task = self.held.pop(index)
        callback(subject, task())

    def finish_in_reverse(self):
        while self.held:
            self.finish(-1)
