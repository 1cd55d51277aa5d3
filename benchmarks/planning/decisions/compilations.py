"""Counts the compilations of a step where JAX calls XLA, and reuses those of earlier runs.

JAX cannot read back a program for absent GPUs. The planner only inspects its programs, though, so a
file with the executable's text, sizes and layouts can take its place.
"""

import contextlib
import gzip
import pickle
import re
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from jax._src import compilation_cache, compiler

_MATMUL = re.compile(r"dot_general|stablehlo\.convolution")
_STORED_METHODS = (
    "get_parameter_shardings",
    "get_output_shardings",
    "get_parameter_layouts",
    "get_output_layouts",
    "get_output_memory_kinds",
)


@contextlib.contextmanager
def counting_compilations(folder: Path | None = None) -> Iterator[set[str]]:
    """Yields a set that receives the key of each distinct program that is compiled, even in vain.

    A key covers the program and its XLA options. Programs without a matmul or a convolution, such
    as probes of XLA's options, are no steps and do not count.

    Args:
      folder: Keeps the programs for GPUs. One that is found there counts as compiled.
    """
    keys: set[str] = set()
    compile_with_xla = compiler.compile_or_get_cached

    def compile_and_count(*arguments: Any) -> Any:
        backend, module, options, _, devices, *_ = arguments
        if not _MATMUL.search(module.operation.get_asm(large_elements_limit=16)):
            return compile_with_xla(*arguments)
        # The last argument omits the addresses of partitioning rules, which change with each trace.
        key = compilation_cache.get_cache_key(module, devices, options, backend, True)
        keys.add(key)
        if folder is None or devices[0].platform != "gpu":
            return compile_with_xla(*arguments)
        file = folder / f"{key}.pickle.gz"
        if not file.exists():
            _store(compile_with_xla(*arguments), file)
        return _load(file)

    with mock.patch.object(compiler, "compile_or_get_cached", compile_and_count):
        yield keys


def _store(executable: Any, file: Path) -> None:
    results = {}
    for method in _STORED_METHODS:
        results[method] = getattr(executable, method)()
    results["get_hlo_text"] = "\n\n".join(x.to_string() for x in executable.hlo_modules())
    stats = executable.get_compiled_memory_stats()
    sizes = {name: getattr(stats, name) for name in dir(stats) if name.endswith("_in_bytes")}
    results["get_compiled_memory_stats"] = types.SimpleNamespace(**sizes)
    file.parent.mkdir(parents=True, exist_ok=True)
    unfinished = file.with_suffix(".partial")
    unfinished.write_bytes(gzip.compress(pickle.dumps(results), compresslevel=1))
    unfinished.replace(file)


def _load(file: Path) -> types.SimpleNamespace:
    executable = types.SimpleNamespace()
    for method, result in pickle.loads(gzip.decompress(file.read_bytes())).items():
        setattr(executable, method, lambda result=result: result)
    return executable
