"""``make_step`` compared with workers that are simulated one by one on a single device."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import Rules, collectives, make_mesh
from jdml.train import make_step
from tests.support.marks import expects_idle_axis, slow
from tests.support.sharded import assert_step_split, assert_weights_split
from tests.train.problems import BATCH, PROBLEMS, Problem, make_batch, pytree_problem

MESHES = {
    "data": {"data": 8},
    "data×model": {"data": 4, "model": 2},
    "data×fsdp×model": {"data": 2, "fsdp": 2, "model": 2},
}
OPTIMIZERS = {
    "adamw": lambda: optax.chain(optax.clip_by_global_norm(0.5), optax.adamw(1e-2)),
    "adafactor": lambda: optax.adafactor(1e-2, min_dim_size_to_factor=4),
    "muon": lambda: optax.contrib.muon(1e-2),
}
NUM_STEPS = 5


def mesh_of(name):
    return make_mesh(MESHES[name])


def batch_axes(mesh):
    return ("fsdp",) if "fsdp" in mesh.axis_names else ()


def train(problem, tx, mesh, num_steps=NUM_STEPS, **kwargs):
    kwargs = {"batch_axes": batch_axes(mesh), "specs": problem.specs} | kwargs
    init, step = make_step(problem.loss_fn, tx, mesh, **kwargs)
    state, losses = init(problem.params, 0), []
    for i in range(num_steps):
        state, metrics = step(state, make_batch(i))
        losses.append(float(metrics["loss"]))
    return state, losses, step


def train_split(problem, tx, mesh, **kwargs):
    """The state after ``train``, whose weights and work must be split."""
    state, _, step = train(problem, tx, mesh, **kwargs)
    assert_step_split(step, state, make_batch(0))
    return state


def shares(batch, num_workers):
    return [
        jax.tree.map(lambda x, k=k: np.split(np.asarray(x), num_workers)[k], batch)
        for k in range(num_workers)
    ]


def on_one_device(tree):
    return jax.tree.map(lambda x: jnp.asarray(np.asarray(x)), tree)


def reference_sync(problem, tx, num_workers, num_steps=NUM_STEPS):
    params = on_one_device(problem.params)
    grad = jax.jit(jax.grad(lambda p, b: problem.loss_fn(p, b, None)[0]))
    opt_state = tx.init(params)
    update = jax.jit(tx.update)
    for i in range(num_steps):
        grads = [grad(params, b) for b in shares(make_batch(i), num_workers)]
        mean = jax.tree.map(lambda *g: sum(g) / num_workers, *grads)
        updates, opt_state = update(mean, opt_state, params)
        params = optax.apply_updates(params, updates)
    return params


def reference_local(problem, tx, num_workers, every, num_steps=NUM_STEPS):
    first = on_one_device(problem.params)
    grad = jax.jit(jax.grad(lambda p, b: problem.loss_fn(p, b, None)[0]))
    update = jax.jit(tx.update)
    workers = [(first, tx.init(first)) for _ in range(num_workers)]
    for i in range(num_steps):
        for k, b in enumerate(shares(make_batch(i), num_workers)):
            params, opt_state = workers[k]
            updates, opt_state = update(grad(params, b), opt_state, params)
            workers[k] = (optax.apply_updates(params, updates), opt_state)
        if (i + 1) % every == 0:
            mean = jax.tree.map(lambda *p: sum(p) / num_workers, *(w[0] for w in workers))
            workers = [(mean, opt_state) for _, opt_state in workers]
    return [w[0] for w in workers]


def assert_trees_close(a, b, **tolerance):
    a, b = jax.tree.leaves(a), jax.tree.leaves(b)
    assert len(a) == len(b)
    for x, y in zip(a, b, strict=True):
        np.testing.assert_allclose(np.asarray(x), np.asarray(y), **tolerance)


# Muon's orthogonalization and Adam's division by the root of small squares amplify rounding errors.
CLOSE = {"adamw": 1e-5, "adafactor": 1e-5, "muon": 1e-4}


@pytest.mark.each_value
@pytest.mark.quick("exact-data-adamw-pytree")
@pytest.mark.parametrize("model", PROBLEMS)
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("mesh_name", MESHES)
@pytest.mark.parametrize("method", ["exact", "int8", "local"])
def test_equals_the_workers_one_by_one(method, mesh_name, optimizer, model):
    mesh, inner = mesh_of(mesh_name), OPTIMIZERS[optimizer]()
    problem = PROBLEMS[model](mesh)
    num_workers = mesh.shape["data"]
    if method == "local":
        state = train_split(problem, optax.chain(inner, average_params("data", every=4)), mesh)
        expected = reference_local(problem, inner, num_workers, 4)
        for k in range(num_workers):
            mine = jax.tree.map(lambda x, k=k: x[k], state.params)
            assert_trees_close(mine, expected[k], atol=CLOSE[optimizer])
        return
    codec = error_feedback(int8(16)) if method == "int8" else None
    state = train_split(problem, optax.chain(mean_gradients("data", codec), inner), mesh)
    expected = reference_sync(problem, inner, num_workers)
    # With int8, a gradient differs by up to 2/254 of the largest in its block. Optimizers that use
    # the sign may then take a step of 1e-2 in another direction.
    atol = CLOSE[optimizer] if method == "exact" else 2e-2
    assert_trees_close(state.params, expected, atol=atol)
    if method == "int8":
        moved = sum(
            float(jnp.sum((a - np.asarray(b)) ** 2))
            for a, b in zip(jax.tree.leaves(expected), jax.tree.leaves(problem.params), strict=True)
        )
        apart = sum(
            float(np.sum((np.asarray(a) - np.asarray(b)) ** 2))
            for a, b in zip(jax.tree.leaves(expected), jax.tree.leaves(state.params), strict=True)
        )
        assert 0 < apart < 0.01 * moved  # within 10 % of the change, as a norm


def recurrent_problem(mesh, dtype):
    """A loss with a loop, in bf16 or f32, with a table whose vocabulary is sharded."""
    keys = jax.random.split(jax.random.key(2), 3)
    params = {
        "table": jax.random.normal(keys[0], (12, 8)),
        "mix": jax.random.normal(keys[1], (8, 8)) / 3,
        "head": jax.random.normal(keys[2], (8, 12)) / 3,
    }
    model = "model" if "model" in mesh.axis_names else None
    specs = {"table": P(model, None), "mix": P(None, None), "head": P(None, model)}

    def loss_fn(p, batch, key):
        p = jax.tree.map(lambda x: x.astype(dtype), p)
        tokens = jnp.argmax(batch["x"], axis=-1)
        start = jnp.zeros((tokens.shape[0], 8), dtype)
        hidden, _ = jax.lax.scan(
            lambda h, _: (jnp.tanh(h @ p["mix"] + p["table"][tokens]), None), start, length=3
        )
        logits = (hidden @ p["head"]).astype(jnp.float32)
        picked = jnp.take_along_axis(jax.nn.log_softmax(logits), tokens[:, None], axis=1)
        return -jnp.mean(picked), {}

    return Problem(params, specs, loss_fn)


# Each method, model and mesh. XLA's partitioner aborts for a recurrent model with
# three axes under shard_map, which is why shard_map is not the default.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "model", "mesh_name"),
    [
        ("exact", "pytree", "data×model"),
        ("exact", "nnx", "data×fsdp×model"),
        slow("local", "recurrent bf16", "data×model"),
    ],
)
def test_both_mappings_over_the_workers_are_one(method, model, mesh_name):
    mesh = mesh_of(mesh_name)
    if model.startswith("recurrent"):
        problem = recurrent_problem(mesh, jnp.bfloat16 if "bf16" in model else jnp.float32)
    else:
        problem = PROBLEMS[model](mesh)
    tx = (
        optax.chain(optax.sgd(0.1), average_params("data", 2))
        if method == "local"
        else optax.chain(mean_gradients("data"), optax.sgd(0.1))
    )
    states = [train_split(problem, tx, mesh, mapping=m) for m in ("vmap", "shard_map")]
    atol = 2e-3 if "bf16" in model else 1e-6  # the rounding of bf16 depends on fusions
    assert_trees_close(states[0].params, states[1].params, atol=atol)
    if "bf16" not in model and method == "exact":
        expected = reference_sync(problem, optax.sgd(0.1), mesh.shape["data"])
        assert_trees_close(states[0].params, expected, atol=1e-6)


# The test above covers two axes. On one axis the vocabulary is not sharded.
@pytest.mark.slow
def test_the_default_mapping_compiles_a_gather_from_a_divided_vocabulary():
    mesh = mesh_of("data×fsdp×model")
    problem = recurrent_problem(mesh, jnp.bfloat16)
    tx = optax.chain(mean_gradients("data", error_feedback(int8(16))), optax.sgd(0.1))
    state, losses, _ = train(problem, tx, mesh, num_steps=2)
    assert np.isfinite(losses).all()
    assert state.params["table"].shape == (12, 8)


@pytest.mark.slow
def test_storage_follows_the_types():
    mesh = mesh_of("data×model")
    problem = pytree_problem(mesh)
    kernel = P(None, "model")

    def stored(tx):
        state, _, _ = train(problem, tx, mesh, num_steps=0)
        return state

    exact = stored(optax.chain(mean_gradients("data"), optax.adam(1e-2)))
    assert exact.params["in"]["kernel"].shape == (8, 16)
    assert exact.opt_state[1][0].mu["in"]["kernel"].sharding.spec == kernel

    fed_back = stored(optax.chain(mean_gradients("data", error_feedback(int8())), optax.adam(1e-2)))
    residual = fed_back.opt_state[0].residual["in"]["kernel"]
    assert (residual.shape, residual.sharding.spec) == ((4, 8, 16), P("data", None, "model"))
    assert fed_back.params["in"]["kernel"].shape == (8, 16)

    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    diloco = stored(optax.chain(optax.adam(1e-2), average_params("data", 4, outer=outer)))
    assert diloco.params["in"]["kernel"].shape == (4, 8, 16)
    assert diloco.opt_state[0][0].mu["in"]["kernel"].shape == (4, 8, 16)
    assert diloco.opt_state[0][0].count.shape == ()
    assert diloco.opt_state[1].anchor["in"]["kernel"].shape == (8, 16)
    assert diloco.opt_state[1].outer[0].trace["in"]["kernel"].shape == (8, 16)

    assert stored(optax.adam(1e-2)).params["in"]["kernel"].shape == (8, 16)


@pytest.mark.slow
@pytest.mark.parametrize("mesh_name", ["data×model", slow("data×fsdp×model")])
def test_int8_adds_bytes_on_the_worker_axis_and_nothing_elsewhere(mesh_name):
    mesh = mesh_of(mesh_name)
    problem = pytree_problem(mesh)

    def compiled(codec):
        tx = optax.chain(mean_gradients("data", codec), optax.sgd(0.1))
        init, step = make_step(
            problem.loss_fn, tx, mesh, specs=problem.specs, batch_axes=batch_axes(mesh)
        )
        return collectives(step.lower(init.abstract(problem.params), make_batch(0)).compile(), mesh)

    def elsewhere(found):
        return sorted(
            (c.kind, c.axes, c.dtypes, c.payload_bytes) for c in found if "data" not in c.axes
        )

    exact, int8_mean = compiled(None), compiled(int8(16))
    assert elsewhere(int8_mean) == elsewhere(exact)
    on_workers = [c for c in int8_mean if "data" in c.axes and c.payload_bytes > 16]
    # Two workers exchange one message.
    kinds = {"all-gather"} if mesh.shape["data"] == 2 else {"all-to-all", "all-gather"}
    assert {c.kind for c in on_workers} == kinds
    assert {c.axes for c in on_workers} == {("data",)}
    assert {d for c in on_workers for d in c.dtypes} <= {"u8", "s8"}
    assert {d for c in exact if "data" in c.axes for d in c.dtypes} == {"f32"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh_name", "mapping"), [slow("data×model", "shard_map"), ("data×fsdp×model", "vmap")]
)
def test_accumulation_equals_the_whole_batch(mesh_name, mapping):
    mesh = mesh_of(mesh_name)
    problem = pytree_problem(mesh)
    tx = optax.chain(mean_gradients("data"), optax.adamw(1e-2))
    whole, whole_losses, _ = train(problem, tx, mesh)
    parts, parts_losses, _ = train(problem, tx, mesh, accumulate=2, mapping=mapping)
    assert_weights_split(parts.params, mesh)
    assert_trees_close(whole.params, parts.params, atol=1e-5)
    np.testing.assert_allclose(whole_losses, parts_losses, rtol=1e-5)


@expects_idle_axis
@pytest.mark.slow
@pytest.mark.parametrize("mapping", ["vmap", slow("shard_map")])
def test_keys_differ_by_worker_step_and_micro_batch(mapping):
    mesh = mesh_of("data×model")

    def loss_fn(params, batch, key):
        return jnp.mean(params["w"] * batch), {"draw": jax.random.uniform(key)[None]}

    def draws(accumulate, num_workers=4):
        # Each worker returns its random number in its own element, which the mean divides by the
        # number of workers.
        def spread(params, batch, key):
            loss, metrics = loss_fn(params, batch, key)
            place = jax.nn.one_hot(batch[0].astype(int), num_workers)
            return loss, {"draw": metrics["draw"] * place * num_workers}

        init, step = make_step(
            spread,
            optax.chain(mean_gradients("data"), optax.sgd(0.1)),
            mesh,
            accumulate=accumulate,
            loss_per_part=True,
            mapping=mapping,
        )
        state = init({"w": jnp.ones(())}, 0)
        seen = []
        for _ in range(2):
            state, metrics = step(state, np.repeat(np.arange(num_workers), 2).astype(np.float32))
            seen.append(np.asarray(metrics["draw"]))
        return np.concatenate(seen)

    whole, parts = (set(draws(accumulate).tolist()) for accumulate in (1, 2))
    assert len(whole) == 8
    assert len(parts) == 8  # means of two micro-batches
    assert not whole & parts


@expects_idle_axis
@pytest.mark.slow
@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
@pytest.mark.parametrize("kind", ["mean", "local"])
def test_model_state_is_kept_as_asked(kind, mapping):
    mesh = mesh_of("data×model")

    def loss_fn(params, model_state, batch, key):
        del key
        running = 0.9 * model_state["mean"] + 0.1 * jnp.mean(batch["x"], axis=0)
        loss = jnp.mean((batch["x"] @ params["w"]) ** 2)
        return loss, ({}, {"mean": running, "seen": model_state["seen"] + 1})

    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    init, step = make_step(loss_fn, tx, mesh, model_state=kind, mapping=mapping)
    state = init({"w": jnp.ones((8, 2))}, 0, {"mean": jnp.zeros(8), "seen": jnp.zeros((), int)})
    for i in range(2):
        state, _ = step(state, make_batch(i))
    expected = np.zeros((4, 8))
    for i in range(2):
        for k, share in enumerate(shares(make_batch(i), 4)):
            expected[k] = 0.9 * expected[k] + 0.1 * share["x"].mean(0)
    shape = (4, 8) if kind == "local" else (8,)
    wanted = expected if kind == "local" else expected.mean(0)
    assert state.model_state["mean"].shape == shape
    np.testing.assert_allclose(state.model_state["mean"], wanted, atol=1e-6)
    np.testing.assert_array_equal(state.model_state["seen"], 2)
    np.testing.assert_allclose(step.consensus(state)[1]["mean"], expected.mean(0), atol=1e-6)


@pytest.mark.slow
def test_model_state_keeps_its_sharding_or_takes_that_of_its_parameter():
    mesh = mesh_of("data×fsdp×model")
    teacher = jax.ShapeDtypeStruct((8,), "f4", sharding=NamedSharding(mesh, P(("data", "model"))))
    params = {"w": jnp.ones((8, 8))}
    init, _ = make_step(None, optax.sgd(0.1), mesh, specs={"w": P("fsdp")}, model_state="mean")
    state = init.abstract(params, 0, {"average": params, "teacher": teacher, "count": np.ones(8)})
    specs = jax.tree.map(lambda x: x.sharding.spec, state.model_state)
    assert specs == {"average": {"w": P("fsdp")}, "teacher": P("model"), "count": P()}


@pytest.mark.slow
def test_boxed_specs_fit_unboxed_parameters_and_misplaced_ones_do_not():
    mesh = mesh_of("data×model")
    boxed = PROBLEMS["linen"](mesh)
    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    state, _, _ = train(boxed._replace(params=nn.meta.unbox(boxed.params)), tx, mesh)
    assert_trees_close(state.params, train(boxed, tx, mesh)[0].params, atol=1e-6)
    other = {"Dense_0": dict(boxed.specs["Dense_0"]), "Dense_2": dict(boxed.specs["Dense_1"])}
    with pytest.raises(ValueError, match="Only in specs: Dense_2/"):
        train(boxed._replace(specs=other), tx, mesh)


@pytest.mark.slow
def test_metrics_are_means_over_the_workers_and_the_batch_may_be_placed():
    mesh = mesh_of("data×model")
    problem = pytree_problem(mesh)
    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    init, step = make_step(problem.loss_fn, tx, mesh, specs=problem.specs)
    batch = make_batch(0)
    placed = jax.device_put(batch, NamedSharding(mesh, P("data")))
    numpy = jax.tree.map(np.asarray, batch)
    expected = problem.loss_fn(problem.params, batch, None)
    for form in (batch, placed, numpy):
        _, metrics = step(init(problem.params, 0), form)
        np.testing.assert_allclose(metrics["loss"], expected[0], rtol=1e-5)
        np.testing.assert_allclose(metrics["mae"], expected[1]["mae"], rtol=1e-5)


@pytest.mark.slow
def test_compiles_once_and_leaves_the_given_parameters_alone():
    mesh = mesh_of("data×model")
    problem = pytree_problem(mesh)
    tx = optax.chain(mean_gradients("data", error_feedback(int8(16))), optax.adamw(1e-2))
    traces = []

    def loss_fn(params, batch, key):
        traces.append(1)
        return problem.loss_fn(params, batch, key)

    init, step = make_step(loss_fn, tx, mesh, specs=problem.specs)
    batch = jax.device_put(make_batch(0), NamedSharding(mesh, P("data")))
    state = init(problem.params, 0)
    compiled = []
    jax.monitoring.register_event_duration_secs_listener(
        lambda name, *_, **__: compiled.append(name) if name.endswith("compile_duration") else None
    )
    state, _ = step(state, batch)
    assert len(compiled) == 1
    assert len(traces) == 3  # The check of the objective compares two further sizes.
    for _ in range(3):
        state, _ = step(state, batch)
    assert (len(traces), len(compiled)) == (3, 1)
    assert float(problem.params["scale"]) == 1.0


@pytest.mark.slow
def test_abstract_state_is_the_state():
    mesh = mesh_of("data×model")
    problem = pytree_problem(mesh)
    tx = optax.chain(optax.adamw(1e-2), average_params("data", 4, codec=error_feedback(int8())))
    init, _ = make_step(problem.loss_fn, tx, mesh, specs=problem.specs)
    state, abstract = init(problem.params, 3), init.abstract(problem.params)
    assert jax.tree.structure(state) == jax.tree.structure(abstract)
    for x, a in zip(jax.tree.leaves(state), jax.tree.leaves(abstract), strict=True):
        assert (x.shape, x.dtype, x.sharding) == (a.shape, a.dtype, a.sharding)


def test_bad_input_is_refused_before_compilation():
    mesh = mesh_of("data×model")
    problem = pytree_problem(mesh)
    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))

    def make(loss_fn=problem.loss_fn, tx=tx, **kwargs):
        return make_step(loss_fn, tx, mesh, **kwargs)

    with pytest.raises(ValueError, match="not 'pipe'"):
        make(workers="pipe")
    with pytest.raises(ValueError, match="is a string"):
        make(batch_axes="data")
    with pytest.raises(ValueError, match="worker axis 'data'"):
        make(batch_axes=("data",))
    with pytest.raises(ValueError, match="accumulate=0"):
        make(accumulate=0)
    with pytest.raises(ValueError, match="'mean', 'local'"):
        make(model_state="sum")
    with pytest.raises(ValueError, match=r"leaf 'n' is .* dtype int32"):
        make().init({"n": jnp.ones(3, int)})
    with pytest.raises(ValueError, match="no leaves"):
        make().init({})
    with pytest.raises(ValueError, match="leaf 'w', dim 0, is sharded over the worker axis 'data'"):
        make(specs={"w": P("data")}).init({"w": jnp.ones(8)})
    with pytest.raises(ValueError, match="Only in specs: w;"):
        make(specs={"w": P()}).init(problem.params)
    with pytest.raises(ValueError, match="1 leaves of model state"):
        make().init(problem.params, 0, {"s": jnp.ones(())})

    init, step = make(specs=problem.specs)
    with pytest.raises(ValueError, match="Call init"):
        make().step(None, None)
    state = init(problem.params, 0)
    odd = jax.tree.map(lambda x: x[: BATCH - 2], make_batch(0))
    with pytest.raises(ValueError, match=r"leaf 'x' has shape \(14, 8\).*4 workers .*Use 16"):
        step(state, odd)

    for returned, said in [
        ((jnp.ones(3), {}), r"float scalar"),
        ((jnp.ones(()), None), "NoneType; expected a dict"),
        ((jnp.ones(()), {"loss": jnp.ones(())}), "rename it"),
    ]:
        init, step = make(loss_fn=lambda p, b, k, r=returned: r, specs=problem.specs)
        with pytest.raises(ValueError, match=said):
            step(init(problem.params, 0), make_batch(0))


def test_a_state_leaf_that_changes_is_named():
    mesh = mesh_of("data")

    def update(updates, state, params=None):
        return updates, {"m": state["m"].astype(jnp.bfloat16)}

    tx = optax.GradientTransformation(lambda p: {"m": jnp.zeros(3)}, update)
    init, _ = make_step(lambda p, b, k: (jnp.sum(p["w"]), {}), tx, mesh)
    with pytest.raises(ValueError, match=r"opt_state leaf 'm' is float32.*bfloat16"):
        init({"w": jnp.ones(2)})


def test_average_params_refuses_an_interval_below_one():
    for every in (0, -3, 2.0, True):
        with pytest.raises(ValueError, match="int >= 1"):
            average_params("data", every)
    with pytest.raises(ValueError, match="forget to call"):
        mean_gradients("data", int8)


def lowered_with(loss_fn, **options):
    init, step = make_step(
        loss_fn, optax.sgd(0.1), mesh_of("data×model"), loss_per_part=True, **options
    )
    return step.lower(init.abstract(np.ones(4, "f4")), np.ones((16, 4), "f4")).as_text()


@expects_idle_axis
@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
def test_linen_constraints_follow_the_rules_without_the_worker_axis(mapping):
    def loss_fn(w, x, key):
        return jnp.mean(nn.with_logical_constraint(x * w, ("batch", "embed")) ** 2), {}

    for axis in "model", None:
        text = lowered_with(loss_fn, mapping=mapping, rules=Rules(batch="data", embed=axis))
        assert ('{"model"}]' in text) == (axis is not None)


@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
def test_a_loss_that_was_written_for_jit_is_told_what_to_change(mapping):
    def constrained(w, x, key):
        return jnp.mean(jax.lax.with_sharding_constraint(x * w, P("data"))), {}

    with jax.set_mesh(mesh_of("data×model")), pytest.raises(ValueError, match="Put None in its"):
        lowered_with(constrained, mapping=mapping)
    with pytest.raises(ValueError, match="returned only an array"):
        lowered_with(lambda w, x, key: jnp.mean(x * w), mapping=mapping)


def test_a_state_that_was_donated_is_named():
    init, step = make_step(lambda p, x, key: (p["w"], {}), optax.sgd(0.1), mesh_of("data"))
    state = init({"w": np.float32(0)})
    step(state, np.ones(8))
    with pytest.raises(ValueError, match="array 'w' was deleted"):
        step(state, np.ones(8))


@pytest.mark.parametrize("create", [nnx.BatchNorm, nnx.Dropout])
def test_state_among_the_parameters_is_refused_if_the_loss_updates_it(create):
    layer = create(1 if create is nnx.BatchNorm else 0.5, rngs=nnx.Rngs(0))

    def lower(**options):
        graphdef, state = nnx.split(layer)

        def loss_fn(params, x, key):
            return jnp.mean(nnx.merge(graphdef, params["layer"], copy=True)(x * params["w"])), {}

        init, step = make_step(loss_fn, optax.sgd(0.1), mesh_of("data"), **options)
        step.lower(init.abstract({"w": np.ones(1, "f4"), "layer": state}), np.ones((8, 1), "f4"))

    with pytest.raises(ValueError, match=r"updates 'layer/(mean|rngs/count)'.*model_state"):
        lower()
    lower(frozen="layer")
    layer.eval()
    lower()


@pytest.mark.slow
def test_an_nnx_module_can_be_the_parameters():
    def loss_fn(model, x, key):
        return jnp.mean(model(x)), {}

    model = nnx.Linear(2, 1, kernel_init=nnx.initializers.zeros, rngs=nnx.Rngs(0))
    init, step = make_step(loss_fn, optax.sgd(0.5), mesh_of("data"))
    state, _ = step(init(model), np.ones((8, 2), np.float32))
    np.testing.assert_array_equal(state.params.kernel[...], np.full((2, 1), -0.5))
    init, _ = make_step(loss_fn, optax.sgd(0.5), mesh_of("data"))
    with pytest.raises(ValueError, match=r"state of nnx\.split"):
        init(nnx.MultiHeadAttention(1, 2, decode=False, rngs=nnx.Rngs(0)))
