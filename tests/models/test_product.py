"""The product whose kernel's gradient is summed in parts equals the plain one."""

import jax
import jax.numpy as jnp
import numpy as np

from jdml.models.products import PART, in_parts, product
from jdml.sharding import make_mesh, no_mesh, presets, use_rules

DRAWS = np.random.default_rng(0)
X, KERNEL = (DRAWS.normal(size=shape).astype(np.float32) for shape in ((3 * PART, 4), (4, 5)))


def test_results_and_both_derivatives():
    def run(f):
        y, pullback = jax.vjp(f, X, KERNEL)
        return jax.jvp(f, (X, KERNEL), (X**2, KERNEL**2)), pullback(jnp.sin(y))

    got, wanted = jax.tree.map(np.asarray, jax.jit(lambda: (run(in_parts), run(jnp.matmul)))())
    for x, y in zip(jax.tree.leaves(got), jax.tree.leaves(wanted), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-5 * np.abs(y).max())


def test_a_frozen_kernel_costs_no_product():
    traced = jax.make_jaxpr(lambda x: jax.jvp(lambda x: in_parts(x, KERNEL), (x,), (x,)))(X)
    assert str(traced).count("dot_general") == 2


def test_only_whole_arrays_on_a_cpu_are_divided():
    def is_divided(x):
        return "in_parts" in str(jax.make_jaxpr(lambda x: product(x, KERNEL))(x))

    with no_mesh():
        assert is_divided(X) == (jax.default_backend() == "cpu")
        assert not is_divided(X[1:])
    with use_rules(make_mesh({"data": 2}, devices=jax.devices()[:2]), presets.data_parallel()):
        assert not is_divided(X)
