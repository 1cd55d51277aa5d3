"""The update of one layer is a row of the whole update, or is recognized as impossible."""

import jax
import numpy as np
import optax
import pytest

from jdml.step.build.gradients.layer_update import LayerUpdate

DRAWS = np.random.default_rng(0)
# The first two are stacked layers. The third has as many rows by chance.
PARAMS, GRADIENTS = (
    [DRAWS.normal(size=shape).astype("f4") for shape in ((3, 4, 5), (3, 5), (3, 5), ())]
    for _ in range(2)
)
RATE = optax.warmup_cosine_decay_schedule(0.01, 0.1, 2, 9)
BY_ELEMENT = {
    "adamw": optax.adamw(RATE, weight_decay=0.5, mask=lambda p: [x.ndim > 2 for x in p]),
    "bfloat16 moments": optax.adam(0.1, mu_dtype="bfloat16"),
    "clipped momentum": optax.chain(optax.clip(0.5), optax.sgd(0.1, 0.9, nesterov=True)),
    "lion": optax.lion(0.1),
    "adagrad": optax.adagrad(0.1),
    "rmsprop": optax.rmsprop(optax.exponential_decay(0.1, 2, 0.5)),
    "injected": optax.inject_hyperparams(optax.adam)(RATE),
    "by size": optax.stateless_with_tree_map(lambda g, _: g / g.size),
}
COUPLED = {
    "global norm": optax.chain(optax.clip_by_global_norm(1.0), optax.adam(0.1)),
    "lamb": optax.lamb(0.1),
    "adafactor": optax.adafactor(0.1),
    "if finite": optax.apply_if_finite(optax.sgd(0.1), 3),
    "noise": optax.add_noise(0.1, 0.5, key=0),
    "loss": optax.contrib.reduce_on_plateau(),
    "another gradient": optax.stateless(lambda g, _: [g[0], g[1] + g[2], *g[2:]]),
    "another layer": optax.stateless(lambda g, _: [g[0][::-1], *g[1:]]),
}


def prepare(tx):
    tx = optax.with_extra_args_support(tx)
    leaves, treedef = jax.tree.flatten((PARAMS, tx.init(PARAMS)))

    def update(state, gradients, loss):
        params, opt_state = treedef.unflatten(state.values())
        updates, opt_state = tx.update(list(gradients.values()), opt_state, params, value=loss)
        return dict(enumerate(jax.tree.leaves((optax.apply_updates(params, updates), opt_state))))

    return update, dict(enumerate(leaves))


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_ELEMENT)
def test_rows_are_those_of_the_whole_update(name):
    @jax.jit
    def both(gradients):
        update, state = prepare(BY_ELEMENT[name])
        state = update(state, gradients, 1.0)
        layer = LayerUpdate(update, state, range(4), (0, 1))
        rows = layer.update_layer({}, {n: gradients[n][1] for n in (0, 1)}, 1)
        assert set(rows) == set(layer.written)
        return rows, update(state, gradients, 1.0)

    rows, whole = jax.device_get(both(dict(enumerate(GRADIENTS))))
    assert rows.keys() & {0, 1, 2, 3} == {0, 1}
    for n, row in rows.items():
        np.testing.assert_allclose(np.float32(row), np.float32(whole[n][1]), atol=1e-6)


@pytest.mark.parametrize("name", COUPLED)
def test_updates_that_need_more_than_one_layer(name):
    assert (
        jax.eval_shape(lambda: LayerUpdate(*prepare(COUPLED[name]), range(4), (0, 1)).written) == ()
    )
