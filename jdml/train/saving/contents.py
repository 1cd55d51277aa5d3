"""Collects what one ``Checkpointer.save`` stores, and returns its host values on a restore.

Beside the arrays, a record has the ``data`` and the ``metrics`` of process 0, and two optional
entries: ``process_data``, the data of all processes if it differs; and ``scalars``, the floats of
the state that their 32-bit arrays round.
"""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple, NoReturn

import jax
import numpy as np

from jdml._checks import quoted
from jdml._internals.refs import get_array
from jdml._typing import PyTree
from jdml.runtime import bounded_json, fingerprint
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import is_global
from jdml.sharding.paths import replace_leaves
from jdml.train.saving import arguments, leaves
from jdml.train.saving.digest import digest_checkpoint
from jdml.train.saving.host_shards import copy_to_host
from jdml.train.saving.record import Json


class Contents(NamedTuple):
    """The arrays of a checkpoint by path, and the entries of its record that describe them."""

    arrays: dict[str, jax.Array]
    entries: Json


def collect(step: int, state: PyTree, data: Any, metrics: Any, as_list: bool) -> Contents:
    """Converts the arguments of a save, or raises ``ValueError``. Every process must call it."""
    named = leaves.by_path(leaves.remove_leaves(state, leaves.find_static_paths(state)))
    named = {path: get_array(x) if isinstance(x, jax.Ref) else x for path, x in named.items()}
    arrays = arguments.to_arrays(named)
    entries: Json = {
        "leaves": leaves.get_leaf_infos(arrays),
        "metrics": arguments.to_metrics(metrics),
    }
    entries |= _gather_data(step, arguments.to_json(data), as_list)
    if scalars := _find_rounded_scalars(named, arrays):
        entries["scalars"] = scalars
    bounded_json.check_limits(json.dumps({"record": entries}).encode(), "save: data")
    if jax.process_count() > 1:
        _check_equal({path: x for path, x in arrays.items() if not is_global(named[path])}, scalars)
    return Contents(arrays, entries)


def _gather_data(step: int, data: Any, as_list: bool) -> Json:
    """Returns the entries for the data. As a save's first message, it detects a lone caller."""
    what = f"Checkpointer.save({step})"
    if as_list:
        return {"data": all_gather(data, f"{what} with per_process_data=True")}
    if len(set(all_gather(fingerprint.summary({"data": data}), what))) == 1:
        return {"data": data}
    process_data = all_gather(data, what)
    return {"data": process_data[0], "process_data": process_data}


def _find_rounded_scalars(named: Mapping[str, Any], arrays: Mapping[str, jax.Array]) -> Json:
    scalars = {}
    for path, leaf in named.items():
        is_scalar = isinstance(leaf, float | np.ndarray) and np.ndim(leaf) == 0
        if is_scalar and np.asarray(leaf).dtype == np.float64:
            rounded = float(np.asarray(arrays[path]))
            if np.isfinite(leaf) and rounded != float(leaf):
                scalars[path] = float(leaf)
    return scalars


def _check_equal(local_arrays: Mapping[str, jax.Array], scalars: Json) -> None:
    """Raises if the processes have different values in leaves that each has created by itself."""
    if not local_arrays:
        return
    paths = set(digest_checkpoint(copy_to_host(local_arrays)).unequal)
    first, *others = all_gather(scalars, "comparing the state's numbers")
    for other in others:
        paths.update(path for path, _ in first.items() ^ other.items())
    if paths:
        raise ValueError(
            f"save: the processes hold different values of {quoted(sorted(paths))}, but a "
            "checkpoint has one. Use the same values in all processes, or pass them as `data`."
        )


def with_exact_scalars(state: PyTree, record: Json) -> PyTree:
    """Returns a restored state in which each rounded scalar is the saved ``np.float64``."""
    if not (scalars := record.get("scalars")):
        return state
    exact = {}
    for path, leaf in leaves.by_path(state).items():
        # A changed optimizer may have moved another leaf to this path.
        if path in scalars and np.array_equal(leaf, np.float32(scalars[path])):
            exact[path] = np.float64(scalars[path])
    return replace_leaves(state, exact)


def get_own_data(record: Json) -> Any:
    """Returns the ``data`` that this process has saved."""
    process_data = record.get("process_data")
    if process_data is None:
        return record["data"]
    if len(process_data) == jax.process_count():
        return process_data[jax.process_index()]
    return _merge(process_data, UnknownData(record["step"], len(process_data)))


def _merge(values: list[Any], unknown: UnknownData) -> Any:
    """Returns the parts in which all values agree, and ``unknown`` in place of the others."""
    first = values[0]
    if all(value == first for value in values):
        return first
    if all(isinstance(value, dict) and value.keys() == first.keys() for value in values):
        return {key: _merge([value[key] for value in values], unknown) for key in first}
    return unknown


class UnknownData:
    """Stands for data that another number of processes has saved, each its own. Any use raises.

    The restore itself does not raise, because its caller may need only the state.
    """

    def __init__(self, step: int, num_processes: int) -> None:
        self._message = (
            f"restore: each of {num_processes} processes has saved its own `data`, and this job "
            f"has {jax.process_count()}. Resume with {num_processes}, or derive the position from "
            f"the list saver.metadata({step})['process_data']."
        )

    def __repr__(self) -> str:
        return "<data that differs between processes>"

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise ValueError(self._message)

    __getattr__ = __getitem__ = __iter__ = __len__ = __bool__ = __array__ = _refuse
    __index__ = __float__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __floordiv__ = __mod__ = _refuse
