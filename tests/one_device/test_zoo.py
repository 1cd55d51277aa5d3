"""The zoo's models with inferred specs have one device's gradient, under both mappings."""

import jax
import numpy as np
import optax
import pytest

from benchmarks.zoo import ZOO
from jdml.aggregate import mean_gradients
from jdml.sharding import infer_specs, make_mesh
from jdml.sharding.paths import leaves_with_paths
from jdml.train import make_step
from tests.support.sharded import assert_step_split

MESHES = {
    "vmap": {"data": 2, "fsdp": 2, "model": 2},
    "shard_map": {"data": 2, "fsdp": 4},  # with a third axis, XLA aborts on embedding tables
}


def on_one_device(model, params):
    """The gradient; for a loss that mixes its samples, the mean over two workers' halves."""
    gradient = jax.jit(jax.grad(lambda params, batch: model.loss_fn(params, batch, None)[0]))
    if not model.mixes_samples:
        return gradient(params, model.batch)
    halves = [jax.tree.map(lambda x, i=i: np.split(x, 2)[i], model.batch) for i in range(2)]
    return jax.tree.map(lambda a, b: (a + b) / 2, *(gradient(params, x) for x in halves))


@pytest.mark.slow
# With min_size=64 even the smallest kernels are split, which tests the numbers and wastes bytes.
@pytest.mark.filterwarnings("ignore:A device sends")
@pytest.mark.parametrize("name", ZOO)
@pytest.mark.core
def test_gradients_equal_one_devices(name):
    model = ZOO[name]()
    params = jax.device_get(model.create())
    wanted = dict(leaves_with_paths(jax.device_get(on_one_device(model, params))))
    largest = max(np.abs(x).max() for x in wanted.values())
    for mapping, sizes in MESHES.items():
        mesh, dims = make_mesh(sizes), model.sample_dims
        init, step = make_step(
            model.loss_fn,
            optax.chain(mean_gradients("data"), optax.sgd(1.0)),
            mesh,
            specs=infer_specs(
                model.loss_fn, params, model.batch, mesh, min_size=64, sample_dims=dims
            ),
            batch_axes=("fsdp",),
            mapping=mapping,
            sample_dims=dims,
            loss_per_part=model.mixes_samples,
        )
        state, _ = step(init(params), model.batch)
        assert_step_split(step, state, model.batch)
        after = jax.device_get(state.params)
        for path, found in leaves_with_paths(jax.tree.map(np.subtract, params, after)):
            # Parameters near 1 round a gradient to 1e-7; sums in another order differ by more.
            atol = 3e-7 + 1e-5 * largest
            np.testing.assert_allclose(found, wanted[path], atol=atol, err_msg=f"{mapping} {path}")
