"""Measures how far rounding moves the results of a program on one device.

The same compiled program runs again with weights that differ in the last bits of the coarsest dtype
in the loss. A deep or badly conditioned model amplifies this as it does another order of its sums.
"""

import math
from collections.abc import Collection

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.codecs.block_codes import mix_bits
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.tracing.precision_sensitivity import find_precision_sensitivity
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import AnyJaxpr, walk_equations
from jdml.trainer.debug.verification import ABSOLUTE_TOLERANCE, LOSS, ArrayDistance
from jdml.trainer.task.task import Task

_SUM_EPSILON = 2.0**-20
"""The relative error of a long sum in float32, which is that of several roundings."""

_MARGIN = 2
"""So many times the largest change in the further runs counts as rounding."""

_MATMUL_EPSILON = {"gpu": 2.0**-10, "tpu": 2.0**-7}
"""By default, these round the operands of a float32 matmul to TF32 and to bfloat16."""


def find_coarsest_epsilon(jaxpr: AnyJaxpr, platform: str) -> float:
    """The relative size of the coarsest last bit in a traced loss, of floats of 16 bits or more."""
    sizes = {_SUM_EPSILON}
    for equation in walk_equations(jaxpr):
        for dtype in (getattr(x.aval, "dtype", None) for x in equation.outvars):
            if dtype in (jnp.float16, jnp.bfloat16):
                sizes.add(float(jnp.finfo(dtype).eps))
        is_matmul = get_op_kind(equation) in (OpKind.MATMUL, OpKind.CONVOLUTION)
        if is_matmul and equation.params["precision"] != (jax.lax.Precision.HIGHEST,) * 2:
            sizes.add(_MATMUL_EPSILON.get(platform, 0.0))
    return max(sizes)


def min_tolerance(epsilon: float) -> float:
    """Covers the rounding that other weights do not show, such as that of sums over the data."""
    return max(1e-3, 4 * epsilon)


def suggest_higher_precision(task: Task, platform: str) -> str:
    """What a user can do if rounding hides the answer."""
    if task.options.precision is not None:
        return "verify a Trainer without precision="
    if find_coarsest_epsilon(task.jaxpr, "cpu") > _SUM_EPSILON:
        return "verify the model in float32"
    if find_coarsest_epsilon(task.jaxpr, platform) > _SUM_EPSILON:
        return "verify with JAX_DEFAULT_MATMUL_PRECISION=highest"
    return "verify a model that amplifies rounding less, as with fewer layers or shorter samples"


class RoundingTolerances:
    """The errors of a step, and the rounding that further runs of the reference have shown.

    An array that is zero but for rounding, as the gradient of attention's key bias, has no
    meaningful relative error. Once a run shows that, its :class:`ArrayDistance` counts instead.

    Attributes:
      errors, limits: For each array by its name, the error and what counts as rounding.
    """

    def __init__(self, errors: dict[str, float], minimum: float) -> None:
        self.errors, self.limits = dict(errors), dict.fromkeys(errors, minimum)
        self._minimum = minimum
        self._zeros: set[str] = set()

    @property
    def are_exceeded(self) -> bool:
        """Whether any error is too large or not finite."""
        return not all(error <= self.limits[name] for name, error in self.errors.items())

    def widen(
        self,
        changes: dict[str, float],
        probe_distances: dict[str, ArrayDistance],
        step_distances: dict[str, ArrayDistance],
    ) -> None:
        """Takes in the relative ``changes`` of a further run, and the distances of run and step."""
        for name in step_distances.keys() & probe_distances.keys() - self._zeros:
            size, noise = probe_distances[name]
            if size <= self._minimum and size < _MARGIN * noise:
                self._zeros.add(name)
                self.errors[name] = step_distances[name].error
                # A loss is often small, and so gets no more room than the runs show.
                self.limits[name] = ABSOLUTE_TOLERANCE if name == LOSS else self._minimum
        for name, relative in changes.items():
            change = probe_distances[name].error if name in self._zeros else relative
            if math.isfinite(change):
                self.limits[name] = max(self.limits[name], _MARGIN * change)


def find_angle_weights(task: Task) -> set[str]:
    """The paths of the parameters from which the step computes angles without rounding them."""
    pairs = zip(
        leaves_with_paths(task.params),
        find_precision_sensitivity(task.jaxpr).arguments,
        strict=False,
    )
    return {path for (path, _), is_source in pairs if is_source}


def perturb(tree: PyTree, epsilon: float, seed: int, unrounded: Collection[str] = ()) -> PyTree:
    """The tree, in which each float is changed at random by up to this share of itself.

    The leaves with the paths in ``unrounded`` change only as they would in float32.
    """

    def changed(path: jax.tree_util.KeyPath, x: jax.Array) -> jax.Array:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        share = _SUM_EPSILON if path_str(path) in unrounded else epsilon
        return jax.device_put(_perturb_array(x, share, np.uint32(seed)), x.sharding)

    return jax.tree.map_with_path(changed, tree)


@jax.jit
def _perturb_array(x: jax.Array, epsilon: float, seed: np.uint32) -> jax.Array:
    # A hash of the value compiles faster than a random generator, and keeps equal weights equal.
    wide = x.astype(jnp.float32)
    bits = mix_bits(jax.lax.bitcast_convert_type(wide, jnp.uint32) ^ mix_bits(jnp.asarray(seed)))
    return (wide * (1 + epsilon * (bits.astype(jnp.float32) / 2.0**31 - 1))).astype(x.dtype)
