"""Measures a program's sensitivity to rounding, to set the tolerances of ``verify``.

A distributed step sums in a different order than the single-device reference, and a deep or badly
conditioned model amplifies the difference. To estimate by how much, each probe perturbs the weights
in the last bits of the loss's coarsest dtype.
"""

import math
from collections.abc import Collection

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._typing import PyTree
from jdml.communicate.codecs.block_codes import mix_bits
from jdml.compiler.analysis.precision_sensitivity import find_precision_sensitivity
from jdml.compiler.float8_dot import is_float8_dot
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.step.verify.outcome import ABSOLUTE_TOLERANCE, LOSS, ArrayDistance
from jdml.tracing.primitives import is_contraction
from jdml.tracing.walk import walk_equations

SUM_EPSILON = 2.0**-20
"""The relative error of a long float32 sum, which accumulates several roundings."""

FLOAT8_EPSILON = 2.0**-4
"""The largest relative error of rounding to e4m3."""

_MARGIN = 2
"""Errors up to this multiple of the largest change in any probe count as rounding."""

_MATMUL_EPSILON = {"gpu": 2.0**-10, "tpu": 2.0**-7}
"""By default, GPUs round the operands of a float32 matmul to TF32, and TPUs to bfloat16."""


def find_coarsest_epsilon(jaxpr: Jaxpr, platform: str | None) -> float:
    """Returns the largest relative rounding error in a jaxpr's 16-bit floats and matmuls.

    Without a ``platform``, float32 matmuls count as exact.
    """
    epsilons = {SUM_EPSILON}
    for equation in walk_equations(jaxpr):
        for dtype in (getattr(x.aval, "dtype", None) for x in equation.outvars):
            if dtype in (jnp.float16, jnp.bfloat16):
                epsilons.add(float(jnp.finfo(dtype).eps))
        if is_float8_dot(equation):
            epsilons.add(FLOAT8_EPSILON)
        if platform and _is_rounded_matmul(equation):
            epsilons.add(_MATMUL_EPSILON.get(platform, 0.0))
    return max(epsilons)


def rounds_only_by_default(jaxpr: Jaxpr, platform: str) -> bool:
    """Checks whether the platform's default matmul precision is all that is below float32."""
    if find_coarsest_epsilon(jaxpr, None) > SUM_EPSILON:
        return False
    # A precision that the model has chosen is not affected by JAX's default.
    matmuls = filter(_is_rounded_matmul, walk_equations(jaxpr))
    precisions = {matmul.params["precision"] for matmul in matmuls}
    return platform in _MATMUL_EPSILON and precisions == {None}


def _is_rounded_matmul(equation: JaxprEqn) -> bool:
    is_matmul = is_contraction(equation)
    return is_matmul and equation.params["precision"] != (jax.lax.Precision.HIGHEST,) * 2


def min_tolerance(epsilon: float) -> float:
    """Returns a floor that covers rounding which probes miss, as in sums over the data."""
    return max(1e-3, 4 * epsilon)


def suggest_higher_precision(jaxpr: Jaxpr, platform: str | None) -> str:
    """Returns advice for the user when rounding makes the verification inconclusive."""
    if find_coarsest_epsilon(jaxpr, None) > SUM_EPSILON:
        return "verify the model in float32"
    if find_coarsest_epsilon(jaxpr, platform) > SUM_EPSILON:
        return "verify with JAX_DEFAULT_MATMUL_PRECISION=highest and no lower precision in layers"
    return "verify a model that amplifies rounding less, as with fewer layers or shorter samples"


class RoundingTolerances:
    """The errors of a step, and per-array tolerances that grow with each probe.

    An array that is zero except for rounding, such as the gradient of attention's key bias, has no
    meaningful relative error. Once a probe reveals that, its :class:`ArrayDistance` is used
    instead.

    Attributes:
      errors: The error of each array, by name.
      limits: The largest error of each array that counts as rounding.
    """

    def __init__(self, errors: dict[str, float], minimum: float) -> None:
        self.errors, self.limits = dict(errors), dict.fromkeys(errors, minimum)
        self._minimum = minimum
        self._zeros: set[str] = set()  # names of arrays that are zero except for rounding

    @property
    def exceeded(self) -> list[str]:
        """The names of the arrays whose errors are too large or not finite."""
        return [name for name, error in self.errors.items() if not error <= self.limits[name]]

    def widen(
        self,
        changes: dict[str, float],
        probe_distances: dict[str, ArrayDistance],
        step_distances: dict[str, ArrayDistance],
    ) -> None:
        """Raises the tolerances to cover one probe.

        Args:
          changes: The probe's relative errors against the reference.
          probe_distances: The probe's absolute distances from the reference.
          step_distances: The absolute distances of the step from the reference.
        """
        for name in step_distances.keys() & (probe_distances.keys() - self._zeros):
            size, noise = probe_distances[name]
            # A tiny array that a probe changes by about its own size is zero except for rounding.
            if size <= self._minimum and size < _MARGIN * noise:
                self._zeros.add(name)
                self.errors[name] = step_distances[name].error
                # A loss is often small, so the usual minimum would be too lenient for it.
                self.limits[name] = ABSOLUTE_TOLERANCE if name == LOSS else self._minimum
        for name, relative in changes.items():
            change = probe_distances[name].error if name in self._zeros else relative
            if math.isfinite(change):
                self.limits[name] = max(self.limits[name], _MARGIN * change)


def find_angle_weights(params: PyTree, jaxpr: Jaxpr) -> set[str]:
    """Returns the paths of parameters that feed angles, such as rotary frequencies.

    The step computes these angles without rounding them to 16 bits. The parameters are the
    leading arguments of ``jaxpr``.
    """
    pairs = zip(
        leaves_with_paths(params),
        find_precision_sensitivity(jaxpr).arguments,
        strict=False,
    )
    return {path for (path, _), is_source in pairs if is_source}


def perturb(tree: PyTree, epsilon: float, seed: int, unrounded: Collection[str] = ()) -> PyTree:
    """Changes each float pseudo-randomly by a relative amount of up to ``epsilon``.

    Leaves whose paths are in ``unrounded`` change only by float32's rounding error.
    """

    def perturb_leaf(path: jax.tree_util.KeyPath, x: jax.Array) -> jax.Array:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        amount = SUM_EPSILON if path_str(path) in unrounded else epsilon
        return jax.device_put(_perturb_array(x, amount, np.uint32(seed)), x.sharding)

    return jax.tree.map_with_path(perturb_leaf, tree)


@jax.jit
def _perturb_array(x: jax.Array, epsilon: float, seed: np.uint32) -> jax.Array:
    # A hash of the value compiles faster than a random generator, and keeps equal weights equal.
    wide = x.astype(jnp.float32)
    bits = mix_bits(jax.lax.bitcast_convert_type(wide, jnp.uint32) ^ mix_bits(jnp.asarray(seed)))
    # bits / 2**31 - 1 maps the hash uniformly to [-1, 1].
    return (wide * (1 + epsilon * (bits.astype(jnp.float32) / 2.0**31 - 1))).astype(x.dtype)
