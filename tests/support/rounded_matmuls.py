"""Lets CPUs round the operands of float32 matmuls and convolutions, as accelerators do."""

import contextlib
import dataclasses
import functools

import jax
import pytest
from jax._src.interpreters import mlir
from jax._src.lib.mlir.dialects import hlo

from jdml.step.verify import rounding

MANTISSA_BITS = {"tpu": 7, "gpu": 10}


@contextlib.contextmanager
def rounding_matmuls(platform):
    """Rounds all matmuls without the highest precision, and lets ``verify`` expect that."""

    def lower_rounded(rule, context, *operands, **params):
        is_exact = params["precision"] == (jax.lax.Precision.HIGHEST,) * 2
        if not is_exact and all(x.dtype == "float32" for x in context.avals_in):
            operands = [hlo.reduce_precision(x, 8, MANTISSA_BITS[platform]) for x in operands]
        return rule(context, *operands, **params)

    rules = mlir._platform_specific_lowerings["cpu"]
    jax.clear_caches()
    try:
        with pytest.MonkeyPatch.context() as patch:
            for primitive in (jax.lax.dot_general_p, jax.lax.conv_general_dilated_p):
                entry = rules.get(primitive) or mlir._lowerings[primitive]
                rule = functools.partial(lower_rounded, entry.rule)
                patch.setitem(rules, primitive, dataclasses.replace(entry, rule=rule))
            patch.setitem(rounding._MATMUL_EPSILON, "cpu", rounding._MATMUL_EPSILON[platform])
            yield
    finally:
        jax.clear_caches()
