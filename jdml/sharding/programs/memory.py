"""Reads the memory use of a compiled program."""

from typing import Any


def peak_bytes(compiled: Any) -> int:
    """Returns the bytes per device: arguments, temporaries, and outputs not aliased to an input."""
    sizes = compiled.memory_analysis()
    results = sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    return sizes.argument_size_in_bytes + sizes.temp_size_in_bytes + results
