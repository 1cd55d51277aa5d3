"""The checks that jdml's codecs and methods pass, for those that you write yourself.

They run on simulated devices, need no test framework, and raise ``AssertionError`` with the promise
that was broken.
"""

from jdml.testing.codecs import check_codec
from jdml.testing.methods import MethodReport, check_method

__all__ = ["check_codec", "check_method", "MethodReport"]
