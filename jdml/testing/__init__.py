"""Conformance checks for custom compression codecs and distributed training methods.

jdml's built-in codecs and methods pass the same checks. They run on simulated devices, need no test
framework, and raise an ``AssertionError`` that names the violated requirement.
"""

from jdml.testing.codecs import check_codec
from jdml.testing.methods import MethodReport, check_method

__all__ = ["check_codec", "check_method", "MethodReport"]
