"""Steps for one device run on eight with the same results, sharded according to the rules."""

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import PartitionSpec as P

from jdml.sharding import (
    Rules,
    check,
    check_compiled,
    constrain,
    infer_fsdp,
    init,
    jit_step,
    make_mesh,
    shard,
    specs,
)
from tests.support.marks import expects_idle_axis, expects_nnx_behavior
from tests.support.sharded import assert_split

X = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)
BATCH = {"x": X, "y": X.sum(1)}
RULES = infer_fsdp(min_size=64)


@pytest.fixture(scope="module")
def mesh():
    return make_mesh({"data": 2, "fsdp": 2, "model": 2})


def squares(y, batch):
    return jnp.mean((y[:, 0] - batch["y"]) ** 2)


@expects_idle_axis
@pytest.mark.slow
def test_a_linen_train_state_whose_optimiser_is_made_inside(mesh):
    dense = nn.Sequential([nn.Dense(16), nn.relu, nn.Dense(1)])

    def create(key):
        params = dense.init(key, X)["params"]
        return TrainState.create(apply_fn=dense.apply, params=params, tx=optax.adam(1e-2))

    def train_step(state, batch):
        def loss_fn(params):
            return squares(state.apply_fn({"params": params}, batch["x"]), batch)

        loss, gradients = jax.value_and_grad(loss_fn)(state.params)
        return state.apply_gradients(grads=gradients), {"loss": loss}

    made = create(jax.random.key(0))
    wanted, _ = jax.jit(train_step)(made, BATCH)
    wanted, metrics = jax.jit(train_step)(wanted, BATCH)
    step = jit_step(train_step, mesh, RULES)
    for state in (init(create, mesh, RULES, jax.random.key(0)), made):
        layout = specs(state, mesh, RULES)
        compiled = step.lower(state, BATCH).compile()
        check_compiled(compiled, mesh, outputs=((layout,), None))
        state, _ = step(state, BATCH)
        state, found = step(state, BATCH)
        check(state, layout, mesh)
        assert state.params["layers_0"]["kernel"].sharding.spec == P(None, "fsdp")
        np.testing.assert_allclose(found["loss"], metrics["loss"], rtol=1e-5)
    np.testing.assert_array_equal(made.step, 0)  # the original arrays are not donated


class Mlp(nnx.Module):
    def __init__(self, rngs):
        self.up = nnx.Linear(8, 16, rngs=rngs)
        self.norm = nnx.BatchNorm(16, rngs=rngs)
        self.drop = nnx.Dropout(0.1, rngs=rngs)
        self.down = nnx.Linear(16, 1, rngs=rngs)

    def __call__(self, x):
        return self.down(self.drop(nnx.relu(self.norm(self.up(x)))))


def create_nnx(key):
    model = Mlp(nnx.Rngs(key))
    return model, nnx.Optimizer(model, optax.adam(1e-2), wrt=nnx.Param)


@expects_idle_axis
@pytest.mark.slow
def test_nnx_objects_are_changed_in_place(mesh):
    def train_step(model, optimizer, batch):
        def loss_fn(model):
            return squares(model(batch["x"]), batch)

        loss, gradients = nnx.value_and_grad(loss_fn)(model)
        optimizer.update(model, gradients)
        return loss

    wanted = create_nnx(jax.random.key(0))
    plain = nnx.jit(train_step)
    losses = [float(plain(*wanted, BATCH)) for _ in range(2)]
    found = init(create_nnx, mesh, RULES, jax.random.key(0))
    step = jit_step(train_step, mesh, RULES)
    np.testing.assert_allclose([step(*found, BATCH) for _ in range(2)], losses, rtol=1e-5)
    check(found, specs(found, mesh, RULES), mesh)
    assert_split(found, "fsdp")
    assert found[1].step.get_value() == 2
    variances = [model.norm.var.get_value() for model, _ in (found, wanted)]
    np.testing.assert_allclose(*variances, rtol=1e-5)


@expects_idle_axis
def test_plain_pytrees_and_data_that_does_not_divide(mesh, caplog):
    tx = optax.adam(0.1)
    rules = Rules(batch=("data", "fsdp"), embed="fsdp").for_paths({"w": ("embed",)})

    def train_step(params, opt_state, batch, scale, key):
        def loss_fn(params):
            x = constrain(batch["x"], "batch", None)
            return scale * jnp.mean((x @ params["w"] - batch["y"]) ** 2)

        loss, gradients = jax.value_and_grad(loss_fn)(params)
        updates, opt_state = tx.update(gradients, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    params = {"w": jnp.zeros(8)}
    opt_state = tx.init(params)
    step = jit_step(train_step, mesh, rules)
    rest = (2.0, jax.random.PRNGKey(0))
    params, opt_state, loss = step(params, opt_state, BATCH, *rest)
    assert params["w"].sharding.spec == opt_state[0].mu["w"].sharding.spec == P("fsdp")
    np.testing.assert_allclose(loss, 2 * np.mean(BATCH["y"] ** 2), rtol=1e-5)
    odd = jit_step(lambda batch: jnp.sum(batch["x"]), mesh, RULES)
    for _ in range(2):
        odd({"x": X[:15]})
    assert caplog.text.count("batch/x: dim 0 of size 15 is not sharded (data × fsdp = 4") == 1


def test_refusals(mesh):
    with pytest.raises(ValueError, match=r"batch='rows', but the mesh has axes \('data'"):
        jit_step(lambda x: x, mesh, RULES, batch="rows")


@expects_idle_axis
def test_a_step_may_add_variables_and_run_inside_a_transformation(mesh):
    def sows(model, x):
        model.seen = nnx.Intermediate(x)

    model = linear(mesh)
    jit_step(sows, mesh, RULES)(model, X)
    np.testing.assert_array_equal(model.seen[...], X)

    step = jit_step(lambda w, x: w + constrain(x, None, None).mean(0), mesh, P("fsdp"))
    twice = jax.jit(lambda w: step(step(w, X), X))(X[0])
    assert twice.sharding.spec == P("fsdp")
    np.testing.assert_allclose(twice, X[0] + 2 * X.mean(0), atol=1e-6)  # sums in another order
    np.testing.assert_allclose(step(twice, X), X[0] + 3 * X.mean(0), atol=1e-6)


@expects_idle_axis
@pytest.mark.slow
@pytest.mark.parametrize("as_batch", [lambda x: x, lambda x: {"image": x, "mask": x}])
def test_a_batch_that_comes_back_is_sharded_and_not_deleted(mesh, as_batch):
    def denoise(params, batch):
        return params, jax.tree.map(lambda x: x @ params["w"], batch)

    step = jit_step(denoise, mesh, RULES, donate=True)
    batch = as_batch(shard(X, mesh, P(("data", "fsdp"))))
    params, _ = step({"w": jnp.eye(8)}, batch)
    assert not jax.tree.leaves(batch)[0].is_deleted()
    params, result = step(params, as_batch(X))
    assert params["w"].sharding.spec == P("fsdp", None)
    assert jax.tree.leaves(result)[0].addressable_shards[0].data.shape == (4, 8)


def linear(mesh):
    model = nnx.Linear(8, 8, kernel_init=nnx.initializers.ones, rngs=nnx.Rngs(0))
    return shard(model, mesh, specs(model, mesh, RULES))


def halve_and_average(model, again, average, nothing=None):
    model.kernel[...] *= 0.5
    average.kernel[...] = (average.kernel[...] + again.kernel[...]) / 2


@expects_idle_axis
@pytest.mark.parametrize("donate", [None, True])
def test_weights_may_be_kept_and_shared(mesh, donate):
    model = linear(mesh)
    average, best = nnx.clone(model), nnx.clone(model)  # both have the arrays of the model
    step = jit_step(halve_and_average, mesh, RULES, donate=donate)
    step(model, model, average, None)
    np.testing.assert_array_equal(model.kernel[...], 0.5)
    np.testing.assert_array_equal(average.kernel[...], 0.75)
    if donate:
        with pytest.raises(ValueError, match=r"the array 'model/kernel' was deleted.*donate=False"):
            step(best, model, average, None)
    else:
        np.testing.assert_array_equal(best.kernel[...], 1)


@expects_idle_axis
def test_state_is_donated_with_a_warning_if_it_does_not_fit_twice(mesh, monkeypatch, caplog):
    monkeypatch.setattr("jdml.custom_step.jit_step.step.read_step_memory", lambda device: 100)
    model, average = linear(mesh), linear(mesh)
    old = model.kernel.get_value()
    jit_step(halve_and_average, mesh, RULES)(model, model, average)
    assert old.is_deleted()
    assert "two copies of the state do not fit" in caplog.text


@expects_idle_axis
def test_linen_constraints_follow_the_rules_and_boxes_may_have_logical_names(mesh):
    rules = Rules(batch="data", embed="model", mlp="absent").for_activations(embed="fsdp")
    step = jit_step(lambda x: nn.with_logical_constraint(x, ("batch", "embed")), mesh, rules)
    assert step(X).sharding.spec == P("data", "fsdp")
    box = nn.Partitioned(jnp.ones(8), ("embed",))
    assert jit_step(lambda x: jnp.sum(x * box.unbox()), mesh, rules)(X).shape == ()


@expects_idle_axis
def test_a_step_in_the_body_of_a_class_is_a_method(mesh):
    class Scaler:
        factor = 3
        step = jit_step(lambda self, x: self.factor * x, mesh, RULES, static_argnums=0)

    np.testing.assert_allclose(Scaler().step(X), 3 * X)


@expects_idle_axis
def test_strings_and_functions_are_static(mesh):
    def apply(model, x, mode):
        return model, model["activation"](x @ model["w"]) * (mode == "train")

    step, model = jit_step(apply, mesh, RULES), {"w": np.eye(8, dtype="f4"), "activation": jnp.abs}
    model, y = step(model, X, "train")
    np.testing.assert_array_equal(y, np.abs(X))
    assert not step(model, X, "test")[1].any()


@expects_idle_axis
def test_static_arguments_are_named_as_for_jit(mesh):
    def head(x, size):
        return x[:, :size]

    jitted = jax.jit(head, static_argnames="size")
    with pytest.raises(ValueError, match="static_argnames to jit_step too"):
        jit_step(jitted, mesh)(X, 2)
    for static in {"static_argnums": 1}, {"static_argnames": ["size"]}:
        step = jit_step(jitted, mesh, **static)
        assert (step(X, 2).shape, step(X, size=3).shape) == ((16, 2), (16, 3))


@expects_idle_axis
def test_the_numbers_of_an_equinox_model_and_dtypes_are_static(mesh):
    step = jit_step(lambda model, x, dtype: model(x).astype(dtype), mesh)
    np.testing.assert_array_equal(step(eqx.nn.Dropout(0.5, inference=True), X, jnp.float32), X)


@expects_idle_axis
def test_modules_and_variables_may_be_keywords_and_come_back_as_themselves(mesh):
    def halve(*, model, count):
        model.kernel[...] *= 0.5
        count[...] += 1
        return model

    model, count = linear(mesh), nnx.Variable(np.int32(0))
    assert jit_step(halve, mesh, RULES)(count=count, model=model) is model
    np.testing.assert_array_equal(model.kernel[...], 0.5)
    assert count[...] == 1


@expects_idle_axis
@expects_nnx_behavior
@pytest.mark.parametrize("returns", [True, False])
def test_a_change_of_a_state_that_is_not_returned_is_written_back(mesh, returns):
    def halve(average):
        average["kernel"][...] *= 0.5
        return average if returns else None

    average = nnx.state(linear(mesh))
    jit_step(halve, mesh, RULES)(average)
    np.testing.assert_array_equal(average["kernel"][...], 1 if returns else 0.5)


@expects_idle_axis
def test_a_target_network_follows_the_rules_and_is_not_donated(mesh):
    def update(target, params):
        return jax.tree.map(jnp.add, params, target)

    weights = {"w": np.ones((4, 16), "f4"), "b": np.ones(16, "f4")}
    step, layout = jit_step(update, mesh, RULES, donate=True), specs(weights, mesh, RULES)
    compiled = step.lower(weights, weights).compile()
    found = [x.spec for x in jax.tree.leaves(compiled.input_shardings)]
    assert found == 2 * jax.tree.leaves(layout)
    target = shard(weights, mesh, layout)
    np.testing.assert_array_equal(step(target, step(target, weights))["w"], 3)


@expects_idle_axis
@pytest.mark.parametrize("marks", [{"donate_argnums": (0, 2)}, {"donate_argnames": ("model", "x")}])
def test_only_the_named_state_is_donated(mesh, marks):
    def halve_both(model, average, x):
        for variable in (model.kernel, average.kernel):
            variable[...] /= 2
        return x.sum()

    step, x = jit_step(halve_both, mesh, RULES, **marks), shard(X, mesh, P(("data", "fsdp")))
    model, average = (nnx.Linear(8, 8, rngs=nnx.Rngs(0)) for _ in range(2))
    step(model, average, x)
    before = model.kernel[...], average.kernel[...], x
    step(model, average, x)
    assert [array.is_deleted() for array in before] == [True, False, False]
    np.testing.assert_array_equal(model.kernel[...], before[1] / 2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"donate_argnums": 2}, r"donate_argnums=2\): expected one of the arguments \(y, batch\)"),
        ({"donate_argnames": "state"}, "donate_argnames='state'"),
        ({"donate_argnums": 0, "donate": False}, "leave out one of the two"),
    ],
)
def test_a_donation_that_cannot_be_followed_is_refused(mesh, options, message):
    with pytest.raises(ValueError, match=message):
        jit_step(squares, mesh, **options)


@pytest.mark.parametrize("axis", ["batch", "data"])
def test_a_collective_that_is_left_from_pmap_is_explained(mesh, axis):
    with pytest.raises(ValueError, match=f"axis '{axis}', as under pmap.*Remove its pmean"):
        jit_step(lambda x: jax.lax.pmean(x.mean(), axis), mesh)(X)
    with pytest.raises(NameError, match="misspelled"):
        jit_step(lambda x: eval("misspelled"), mesh)(X)
