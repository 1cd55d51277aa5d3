"""Reads and writes ``safetensors`` files incrementally.

A file consists of the length of its header (8 bytes), the header (JSON with the dtype, shape and
byte range of each tensor), and the data in row-major order. The package ``safetensors`` can only
read files on a local disk, and only write tensors that are all in memory. The functions here read
slices from any file, also in a bucket, and make the header for ``write_arrays``.

Reference: https://github.com/huggingface/safetensors
"""

import json
import math
from collections.abc import Mapping
from typing import Any, BinaryIO, NamedTuple

import jax.numpy as jnp
import numpy as np

from jdml.runtime import bounded_json, storage
from jdml.runtime.aligned_arrays import aligned_empty
from jdml.runtime.printable import printable
from jdml.weight_files import sub_byte

DTYPES: dict[str, Any] = {
    "F64": np.float64,
    "F32": np.float32,
    "F16": np.float16,
    "BF16": jnp.bfloat16,
}
FLOATS = tuple(DTYPES)
"""The dtypes that can be loaded as decoder weights. Tensors of other dtypes are only copied."""
DTYPES |= {f"I{n}": f"int{n}" for n in (8, 16, 32, 64)}
DTYPES |= {f"U{n}": f"uint{n}" for n in (8, 16, 32, 64)}
DTYPES |= {"BOOL": np.bool_, "F8_E4M3": jnp.float8_e4m3fn, "F8_E5M2": jnp.float8_e5m2}
DTYPES["C64"] = np.complex64
RARE_DTYPES: dict[str, Any] = {
    "F8_E4M3FNUZ": jnp.float8_e4m3fnuz,
    "F8_E5M2FNUZ": jnp.float8_e5m2fnuz,
    "F8_E8M0": jnp.float8_e8m0fnu,
    "F6_E2M3": np.dtype("float6_e2m3fn"),
    "F6_E3M2": np.dtype("float6_e3m2fn"),
    "F4": jnp.float4_e2m1fn,
}
"""The dtypes that many readers of the format do not know."""
DTYPES |= RARE_DTYPES
_NAMES = {np.dtype(dtype): name for name, dtype in DTYPES.items()}
_MAX_DIMS = 64  # of a NumPy array
_RUN = 4096  # bytes; for shorter runs it is faster to read the data in between as well
_BLOCK = 16 * 2**20  # bytes that are read at a time for short runs


class Entry(NamedTuple):
    """A tensor in a file: the name of its dtype, its shape, and its offset in the file."""

    dtype: str
    shape: tuple[int, ...]
    start: int


def read_header(path: Any) -> dict[str, Entry]:
    """Reads the list of tensors in a file.

    Args:
      path: ``etils.epath.Path``.

    Raises:
      ValueError: the file has another format, is truncated, or has an inconsistent header.
    """
    header, data_start, size = _header(path)
    header.pop("__metadata__", None)
    for name, entry in header.items():
        _check_entry(path, name, entry)
    # The format gives each byte of the data to exactly one tensor.
    end = data_start
    for name in sorted(header, key=lambda name: header[name]["data_offsets"]):
        begin, stop = header[name]["data_offsets"]
        if data_start + begin != end:
            fault = "bytes of another tensor" if data_start + begin < end else "a gap before it"
            raise _damaged(path, name, fault)
        end = data_start + stop
    if size < end:
        raise ValueError(
            f"{path}: the file is incomplete: it has {size:,} of the {end:,} bytes that its header "
            "lists; copy it again"
        )
    if size > end:
        raise ValueError(
            f"{path}: the file is damaged: it has {size:,} bytes, but its header lists {end:,}; "
            "copy it again"
        )
    return {
        name: Entry(entry["dtype"], tuple(entry["shape"]), data_start + entry["data_offsets"][0])
        for name, entry in header.items()
    }


def read_metadata(path: Any) -> dict[str, str]:
    """Returns the metadata in a file's header; empty if the file is damaged."""
    try:
        return _header(path)[0].get("__metadata__") or {}
    except ValueError:
        return {}


def _header(path: Any) -> tuple[dict[str, Any], int, int]:
    """The header, the offset of the data after it, and the size of the file."""
    size = path.stat().length
    start = _read_between(path, 0, min(8, size))
    length = int.from_bytes(start, "little")
    if len(start) < 8 or not 2 <= length <= size - 8:
        raise ValueError(f"{path}: not a safetensors file, or an incomplete one ({size} bytes)")
    where = f"{path}: its safetensors header"
    bounded_json.check_size(length, where)
    header = bounded_json.parse(_read_between(path, 8, 8 + length), where)
    if not isinstance(header, dict):
        raise ValueError(f"{where} is not a JSON object")
    metadata = header.get("__metadata__") or {}
    if not isinstance(metadata, dict) or not all(isinstance(x, str) for x in metadata.values()):
        raise _damaged(path, "__metadata__", "something other than an object of strings")
    return header, 8 + length, size


def _read_between(path: Any, start: int, stop: int) -> bytes:
    if storage.scheme_of(path):  # an open file would fetch up to 50 MB ahead
        return storage.read_between(path, start, stop)
    with path.open("rb") as file:
        file.seek(start)
        return file.read(stop - start)


def _check_entry(path: Any, name: str, entry: Any) -> None:
    """Raises ``ValueError`` unless the entry describes an array that fills its range of bytes."""
    match entry:
        case {"dtype": str(dtype), "shape": list(shape), "data_offsets": [begin, stop]} if (
            all(type(n) is int and n >= 0 for n in (*shape, begin, stop)) and begin <= stop
        ):
            pass
        case _:
            raise _damaged(path, name, "no dtype, shape and data_offsets")
    # The product of many large numbers would take minutes.
    if len(shape) > _MAX_DIMS or max(shape, default=0) >= 2**63:
        raise _damaged(path, name, f"more than {_MAX_DIMS} dims, or a dim of 2^63 or more")
    if dtype in DTYPES and stop - begin != sub_byte.count_bytes(math.prod(shape), DTYPES[dtype]):
        raise _damaged(path, name, f"{stop - begin:,} bytes, which does not match {dtype} {shape}")


def _damaged(path: Any, name: str, fault: str) -> ValueError:
    return ValueError(
        f"{path}: its header gives {printable(name[:200])} {fault}: the file is damaged; copy it "
        "again"
    )


def fetch_slice(
    path: Any, entry: Entry, shape: tuple[int, ...], index: tuple[slice, ...]
) -> np.ndarray:
    """Reads a slice like :func:`read_slice`, but in a single range request.

    The request spans from the slice's first element to its last. The result is read-only. Only
    this function reads the dtypes of less than a byte.
    """
    dtype = np.dtype(DTYPES[entry.dtype])
    sizes = [part.stop - part.start for part in index]
    if not all(sizes):
        return np.empty(sizes, dtype)
    strides = [math.prod(shape[dim + 1 :]) for dim in range(len(shape))]  # in elements
    first = sum(part.start * x for part, x in zip(index, strides, strict=True))
    last = sum((part.stop - 1) * x for part, x in zip(index, strides, strict=True))
    # A packed element may begin inside a byte.
    num_before = first % sub_byte.GROUP if sub_byte.is_sub_byte(dtype) else 0
    start = entry.start + sub_byte.count_bytes(first - num_before, dtype)
    stop = entry.start + sub_byte.count_bytes(last + 1, dtype)
    data: Any = storage.read_between(path, start, stop)
    if len(data) < stop - start:
        raise ValueError(f"{path}: the file became shorter while it was read")
    if sub_byte.is_sub_byte(dtype):
        data = sub_byte.unpack(data, dtype)[num_before:].tobytes()
    return np.ndarray(sizes, dtype, data, strides=[x * dtype.itemsize for x in strides])


def read_slice(
    file: BinaryIO, entry: Entry, shape: tuple[int, ...], index: tuple[slice, ...]
) -> np.ndarray:
    """Reads a slice of a tensor from a local file, skipping most of the other bytes.

    Args:
      file: the file, open for reading, preferably without a buffer.
      entry: the tensor.
      shape: a shape to which the tensor can be reshaped.
      index: a slice with start and stop for each dim of ``shape``.
    """
    dtype = np.dtype(DTYPES[entry.dtype])
    out = aligned_empty(tuple(part.stop - part.start for part in index), dtype)
    if not out.size:
        return out
    # Find the longest contiguous runs of elements: a run spans the trailing dims that are read
    # completely, and one more dim. In the end, the dims before ``split`` enumerate the runs.
    split = len(shape)
    while split and index[split - 1] == slice(0, shape[split - 1]):
        split -= 1
    split = max(split - 1, 0)
    run_length = math.prod(out.shape[split:])
    if run_length * dtype.itemsize < _RUN and split:
        return _from_blocks(file, entry, shape, index, out)
    strides = [math.prod(shape[dim + 1 :]) for dim in range(len(shape))]
    flat = out.reshape(-1, run_length)
    first = sum(part.start * stride for part, stride in zip(index, strides, strict=True))
    for row, run_index in enumerate(np.ndindex(*out.shape[:split])):
        offset = first + sum(n * stride for n, stride in zip(run_index, strides, strict=False))
        _fill(file, entry.start + offset * dtype.itemsize, flat[row])
    return out


def _from_blocks(
    file: BinaryIO, entry: Entry, shape: tuple[int, ...], index: tuple[slice, ...], out: np.ndarray
) -> np.ndarray:
    """Reads whole rows of the first dim in blocks, and extracts the required parts."""
    row_size = math.prod(shape[1:])
    rows_per_block = max(1, _BLOCK // (row_size * out.itemsize))
    for first_row in range(index[0].start, index[0].stop, rows_per_block):
        num_rows = min(rows_per_block, index[0].stop - first_row)
        block = np.empty((num_rows, *shape[1:]), out.dtype)
        _fill(file, entry.start + first_row * row_size * out.itemsize, block.reshape(-1))
        begin = first_row - index[0].start
        out[begin : begin + num_rows] = block[:, *index[1:]]
    return out


def _fill(file: BinaryIO, start: int, into: np.ndarray) -> None:
    file.seek(start)
    view, done = into.view(np.uint8).data, 0
    while done < len(view):
        count = file.readinto(view[done:])  # type: ignore[attr-defined]
        if not count:
            raise ValueError(
                f"{getattr(file, 'name', 'a file')}: the file became shorter while it was read"
            )
        done += count


def header_of(tensors: Mapping[str, Any], metadata: Mapping[str, str]) -> bytes:
    """Returns the encoded header for tensors that follow it in this order."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    at = 0
    for name, x in tensors.items():
        end = at + x.nbytes
        header[name] = {"dtype": _NAMES[x.dtype], "shape": list(x.shape), "data_offsets": [at, end]}
        at = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
