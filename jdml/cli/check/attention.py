"""Checks the attention kernel of the attached devices against a naive float32 reference.

This part of ``jdml check`` compares the output and the gradients of queries, keys and values.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.cli.check.result import Check, CheckResult, compared, relative_error
from jdml.compiler.planning.mesh import build_mesh
from jdml.models import TransformerConfig
from jdml.models.transformer import forms
from jdml.sharding import Rules, use_rules

SEQ = 1024
"""The shortest length at which every platform uses its algorithm for long sequences."""
LIMIT = 0.02
"""Relative error tolerance.

bfloat16 rounds probabilities and results by up to 2⁻⁸, and a TPU does so in float32 too.
"""
_REMEDY = (
    "Update the driver and JAX's plugin for it. Until then, jdml train --model.attention full "
    "needs no kernel."
)


def checks(devices: Sequence[Any], dtype: Any) -> list[Check]:
    """Returns one check per kernel configuration. Each device processes one example."""
    base = TransformerConfig(num_heads=4, num_kv_heads=2, head_dim=64, dtype=dtype)
    cases = {
        "causal": (base, False),
        "packed documents": (base, True),
        "sliding window": (dataclasses.replace(base, window=300), False),
        "heads of 256": (dataclasses.replace(base, head_dim=256), False),
    }
    return [_check(name, devices, *case) for name, case in cases.items()]


def _check(name: str, devices: Sequence[Any], config: TransformerConfig, packed: bool) -> Check:
    mesh = build_mesh({"data": len(devices)}, devices)
    # The document id of each position: four documents, one of which has a single token.
    segments = np.searchsorted([100, 101, 700], np.arange(SEQ), "right") if packed else None

    def errors() -> dict[str, jax.Array]:
        # The head counts of the queries, the keys, the values and the output's gradient.
        heads = (config.num_heads, config.num_kv_heads, config.num_kv_heads, config.num_heads)
        keys = jax.random.split(jax.random.key(0), len(heads))
        *arrays, gradient = (
            jax.lax.with_sharding_constraint(
                jax.random.normal(key, (len(devices), n, SEQ, config.head_dim), config.dtype),
                NamedSharding(mesh, P("data")),
            )
            for key, n in zip(keys, heads, strict=True)
        )
        ids = None if segments is None else jnp.tile(segments, (len(devices), 1))
        with use_rules(mesh, Rules(batch="data", heads=None, kv_heads=None, seq=None)):
            attend = functools.partial(
                forms.attend_as, config, window=config.window, segment_ids=ids
            )
            output, backward = jax.vjp(attend, *arrays)
            actual = (output, *backward(gradient))
        reference = functools.partial(
            _reference_attention, window=config.window or SEQ, segments=segments
        )
        output, backward = jax.vjp(reference, *(x.astype(jnp.float32) for x in arrays))
        expected = (output, *backward(gradient.astype(jnp.float32)))
        names = ("the output", *(f"the gradient of the {x}" for x in ("queries", "keys", "values")))
        return {
            name: relative_error(x.astype(jnp.float32), y)
            for name, x, y in zip(names, actual, expected, strict=True)
        }

    program = jax.jit(errors, out_shardings=NamedSharding(mesh, P()))

    def run() -> CheckResult:
        return compared({name: (float(error), LIMIT) for name, error in program().items()})

    return Check(f"attention: {name}", run, _REMEDY, program.lower)


def _reference_attention(
    query: jax.Array, key: jax.Array, value: jax.Array, window: int, segments: np.ndarray | None
) -> jax.Array:
    """Causal attention in float32; it shares no code with the algorithms that it checks."""
    key, value = (jnp.repeat(x, query.shape[1] // x.shape[1], axis=1) for x in (key, value))
    distance = jnp.arange(SEQ)[:, None] - jnp.arange(SEQ)
    visible = (distance >= 0) & (distance < window)
    if segments is not None:
        visible &= jnp.equal(segments[:, None], segments)
    scores = jnp.matmul(query, key.mT, precision="highest") * query.shape[-1] ** -0.5
    return jnp.matmul(jax.nn.softmax(scores, where=visible), value, precision="highest")
