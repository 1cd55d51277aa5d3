"""A stand-in for JAX's coordinator, for threads that act as processes."""

import threading


class Store:
    """The coordinator's key-value store."""

    def __init__(self, num_processes):
        self.entries, self.barrier = {}, threading.Barrier(num_processes)
        self.key_value_set = self.entries.__setitem__

    def wait_at_barrier(self, name, milliseconds):
        self.barrier.wait(milliseconds / 1000)

    def key_value_dir_get(self, folder):
        return [item for item in self.entries.items() if item[0].startswith(folder)]
