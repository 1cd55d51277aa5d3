"""Converts the floats of an export, and keeps the dtypes in its ``config.json`` true."""

import collections
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from jdml._checks import quoted
from jdml.runtime.messages import run_on_rank0
from jdml.weight_files.write_arrays import Tensor
from jdml.weights.conversion import convert_dtype, is_lossless
from jdml.weights.loading.quantization import CONFIG_FIELDS

FLOATS = ("bfloat16", "float16", "float32", "float64")
"""The dtypes that ``dtype=`` accepts and converts. Narrower floats are a kind of quantization."""


def find_overflowing(tensors: Mapping[str, Tensor]) -> list[str]:
    """Returns the tensors whose values overflow their dtype; all processes get the result."""
    found = []
    for name, tensor in tensors.items():
        # All processes must gather all blocks, even after an overflow.
        if sum(convert_dtype(block, tensor.dtype)[1] for block in tensor.blocks()):
            found.append(name)
    return run_on_rank0(lambda: found)


def convert_floats(tensors: Mapping[str, Tensor], dtype: Any) -> dict[str, Tensor]:
    """Returns those of the tensors that are floats, in ``dtype``; raises if one overflows it."""
    dtype = np.dtype(dtype)
    floats = {x: tensors[x]._replace(dtype=dtype) for x in tensors if tensors[x].dtype in FLOATS}
    narrowed = {x: floats[x] for x in floats if not is_lossless(tensors[x].dtype, dtype)}
    if names := find_overflowing(narrowed):
        raise ValueError(
            f"export: the values of {quoted(names)} overflow {dtype}, so nothing was written. "
            "Choose a wider dtype=."
        )
    return floats


def list_float_dtypes(tensors: Iterable[Tensor]) -> list[str]:
    """Returns the dtypes of the floats, beginning with that of the most values."""
    sizes = collections.Counter[str]()
    for tensor in tensors:
        sizes[tensor.dtype.name] += math.prod(tensor.shape)
    return [name for name, _ in sizes.most_common() if name in FLOATS]


def _find_dtype_fields(config: Mapping[str, Any]) -> Iterator[tuple[Any, str]]:
    """Yields ``(dict, key)`` for each field that states the weights' dtype, also a nested one."""
    for key, value in config.items():
        if key in ("dtype", "torch_dtype") and isinstance(value, str):
            yield config, key
        elif isinstance(value, Mapping) and key not in CONFIG_FIELDS:
            yield from _find_dtype_fields(value)


def correct_dtype_fields(
    config: Mapping[str, Any], changes: Mapping[str, Any], dtypes: list[str]
) -> None:
    """Makes ``config`` state the tensors' ``dtypes``; raises if the user's ``changes`` do not."""
    # Readers convert all tensors to the stated dtype, which must not round the main one.
    true = [name for name in dtypes if is_lossless(np.dtype(dtypes[0]), np.dtype(name))]
    for fields, key in _find_dtype_fields(changes):
        if true and fields[key] not in true:
            raise ValueError(
                f"export: config= has {key}={fields[key]!r}, but the weights would be {true[0]}. "
                "Leave that field out, and choose the dtype with dtype=."
            )
    for fields, key in _find_dtype_fields(config):
        if true and fields[key] in FLOATS and fields[key] not in true:
            fields[key] = true[0]
