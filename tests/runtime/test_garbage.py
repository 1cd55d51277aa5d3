"""A loop's collections skip older objects, and leave the collector as they have found it."""

import subprocess
import sys

import pytest

# The tests' own process has frozen its objects.
PROGRAM = """
import gc, weakref
from jdml.runtime.garbage import collecting_only_new

class Cycle:
    def __init__(self):
        self.itself = self

old = Cycle()
older = weakref.ref(old)
with collecting_only_new():
    del old
    with collecting_only_new():
        newer = weakref.ref(Cycle())
    gc.collect()
    assert newer() is None and older() is not None
gc.collect()
assert older() is None
"""


@pytest.mark.slow
def test_new_garbage_is_collected_in_the_block_and_older_garbage_after_it():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
