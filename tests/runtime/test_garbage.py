"""A loop's collections skip older objects, and leave the collector as they have found it."""

import gc
import weakref

from jdml.runtime.garbage import collecting_only_new


class Cycle:
    def __init__(self):
        self.itself = self


def test_new_garbage_is_collected_in_the_block_and_older_garbage_after_it():
    old = Cycle()
    older = weakref.ref(old)
    with collecting_only_new():
        del old
        with collecting_only_new():
            newer = weakref.ref(Cycle())
        gc.collect()
        assert newer() is None
        assert older() is not None
    gc.collect()
    assert older() is None
