"""``jdml.jit`` on the user's own mesh: other axis names, Explicit axes and pinned layouts."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax import P
from jax.sharding import NamedSharding

import jdml
from jdml.aggregate import average_params, consensus_admm
from jdml.communicate.codecs import int8
from jdml.sharding import Rules, collectives, constrain
from jdml.train import Checkpointer
from tests.custom_step.mesh_programs import (
    SGD,
    STYLES,
    Block,
    X,
    create,
    loss_fn,
    make_mesh,
    make_projection,
    train_plainly,
    train_step,
)
from tests.custom_step.programs import assert_close, initializer, normal

pytestmark = pytest.mark.slow


@pytest.mark.each_value
@pytest.mark.parametrize("feature", ["none", "accumulate", "int8", "workers"])
@pytest.mark.parametrize("names", ["batch tp", "data model", "model data", "batch y"])
@pytest.mark.parametrize("style", STYLES)
def test_a_sharded_model_trains_on_its_mesh_and_stays_callable(style, names, feature):
    expected = train_plainly()
    expected_loss = float(loss_fn(expected, X))
    data, tensor = names.split()
    mesh = make_mesh((data, tensor), STYLES[style])
    options = {
        "accumulate": {"accumulate": 2, "remat": "full"},
        "int8": {"codec": int8()},
        "workers": {"workers": data},
    }.get(feature, {})
    roles = {data: "data", tensor: "model"} if data == "model" else None
    tx = optax.chain(SGD, average_params(data, every=1)) if feature == "workers" else SGD
    step = jdml.jit(train_step, axis_roles=roles, donate_argnums=(0, 1), **options)
    tolerance = 3e-3 if feature == "int8" else 1e-5
    with jax.set_mesh(mesh):
        x = jax.device_put(X, P(data))
        state = step.init(lambda: create(make_projection(style, mesh), tensor, tx=tx), x)
        for _ in range(2):
            step(*state, x)
        model, _ = step.consensus(state)
        assert float(loss_fn(model, x)) == pytest.approx(expected_loss, rel=tolerance)
    assert step.mesh == mesh
    assert model.up[...].sharding == NamedSharding(mesh, P(None, tensor))
    assert_close([model], [expected], tolerance)


def test_workers_do_not_take_a_statistic_of_smaller_shards():
    mesh = make_mesh(("batch", "tp"), "Auto")
    center = jax.shard_map(
        lambda x: x - x.mean(0), mesh=mesh, in_specs=P("batch"), out_specs=P("batch")
    )
    gradient = jdml.grad(lambda w, x: jnp.mean(center(x @ w) ** 2))
    step = jdml.jit(lambda w, x: w - gradient(w, x), mesh, workers="batch", loss_per_part=True)
    with pytest.raises(ValueError, match="shards again, which changes the per-shard statistic"):
        step.abstract_state(lambda: jnp.ones((32, 8)), X)


@pytest.mark.parametrize("axis_type", ["Auto", "Explicit"])
def test_loaded_weights_bring_their_mesh_and_keep_their_layout(axis_type, capsys):
    mesh = make_mesh(("fsdp", "tensor"), axis_type)
    w = jax.device_put(normal(32, 8), NamedSharding(mesh, P("tensor", "fsdp")))
    step = jdml.jit(lambda w, x: w - jdml.grad(lambda w: jnp.mean(x @ w))(w))
    new = step(w, X)
    assert (new.sharding.mesh.axis_names, new.sharding.spec) == (mesh.axis_names, w.sharding.spec)
    assert_close([new], [normal(32, 8) - X.mean(0)[:, None] / 8])
    assert "'tensor' has the role model" in capsys.readouterr().out
    assert step.init(lambda: w, X).sharding.spec == w.sharding.spec


def test_other_names_compile_to_the_same_collectives():
    def compile_for(sizes, **options):
        step = jdml.jit(train_step, sizes, codec=int8(), **options)
        compiled = step.lower(*create(), X).compile()
        return [(x.kind, x.axes) for x in collectives(compiled, make_mesh())]

    renamed = compile_for({"x": 2, "tp": 2}, axis_roles={"x": "data"})
    assert renamed == compile_for({"data": 2, "model": 2})
    assert {axes for _, axes in renamed} >= {("batch",), ("tp",)}


@pytest.mark.parametrize("way", ["mesh axes", "rules", "flax rules"])
def test_linen_annotations_name_the_users_axes(way):
    partition = linen.with_partitioning if way == "mesh axes" else linen.with_logical_partitioning
    names = (None, "tp" if way == "mesh axes" else "mlp")
    layer = linen.Dense(8, kernel_init=partition(initializer, names))

    def update(w, x):
        def loss(w):
            y = linen.with_logical_constraint(layer.apply(w, x), (None, "mlp"))
            return constrain(y, None, "mlp").mean()

        return jax.tree.map(jnp.subtract, w, jdml.grad(loss)(w))

    step = jdml.jit(update, make_mesh(), rules=Rules(mlp="tp") if way == "rules" else None)
    with linen.logical_axis_rules([("mlp", "tp")] if way == "flax rules" else []):
        w = step(step.init(lambda: layer.init(jax.random.key(0), X), X), X)
    kernel = w["params"]["kernel"].value
    assert kernel.sharding.spec == P(None, "tp")
    assert_close([kernel], [initializer(None, (32, 8)) - X.mean(0)[:, None] / 8])


def test_admm_resumes_with_other_axis_names_and_fewer_workers(tmp_path):
    def start(mesh):
        axis = mesh.axis_names[0]
        tx = consensus_admm(SGD, axis, every=2)
        step = jdml.jit(train_step, workers=axis)
        return step, step.restore(saver, lambda: create(tx=tx), X).state

    first = make_mesh(("batch",), "Explicit", (4,))
    second = make_mesh(("dp", "tp"))
    with Checkpointer(tmp_path) as saver:
        with jax.set_mesh(first):
            step, state = start(first)
            for _ in range(2):
                step(*state, X)
            saver.save(2, state)
            saved, _ = step.consensus(state)
        with jax.set_mesh(second):
            step, state = start(second)
            assert_close(step.consensus(state)[:1], [saved], 1e-6)
            step(*state, X)
    assert state[0].up[...].sharding == NamedSharding(second, P("dp", None, "tp"))


def test_planned_explicit_shardings_get_a_warning_whose_advice_works():
    expected = float(loss_fn(train_plainly(), X))
    with jax.set_mesh(make_mesh(axis_type="Explicit")):
        state = create()
        step = jdml.jit(train_step)
        with pytest.warns(UserWarning, match="ShardingTypeError. Call it inside jdml.jit"):
            step(*state, X)
        step(*state, X)
        assert float(jdml.jit(loss_fn)(state[0], X)) == pytest.approx(expected, rel=1e-5)


def test_explicit_results_have_the_types_of_jax_jit():
    def create_weight():
        return jax.random.normal(jax.random.key(0), (32, 8), out_sharding=P("tp"))

    def project(w, x):
        return jnp.dot(x, w, out_sharding=P("tp", "batch"))

    with jax.set_mesh(make_mesh(axis_type="Explicit")):
        step = jdml.jit(project)
        w = step.init(create_weight, X)
        assert jax.typeof(w) == jax.typeof(create_weight())
        assert jax.typeof(step(w, X)) == jax.typeof(jax.jit(project)(w, X))
        assert_close([step(w, X[:3])], [X[:3] @ np.asarray(w)])  # which the axes do not divide


def test_an_axis_without_a_role_gets_advice():
    mesh = make_mesh(("x",), shape=(4,))
    with pytest.warns(UserWarning, match="nothing is sharded over mesh axis 'x'.*axis_roles"):
        jdml.jit(train_step, mesh)(*create(), X)
    with pytest.warns(UserWarning, match="batch is sharded over 'x', which has no role"):
        jdml.jit(train_step, mesh)(*create(), jax.device_put(X, NamedSharding(mesh, P("x"))))


@pytest.mark.never_sampled
@pytest.mark.parametrize("mesh", [None, {"fsdp": 8}])
@pytest.mark.parametrize("style", ["constraint", "shard_map with a Mesh", "out_sharding"])
def test_a_model_for_another_mesh_is_refused_with_its_line(style, mesh):
    with pytest.raises(ValueError, match=r"^[^\n]*mesh_programs.py:\d+ .*own Mesh as mesh="):
        jdml.jit(train_step, mesh)(*create(make_projection(style, make_mesh())), X)


def test_a_tracer_error_names_the_argument_on_any_mesh():
    with pytest.raises(jax.errors.TracerBoolConversionError, match="argument flag"):
        jdml.jit(lambda x, flag: x if flag else -x, make_mesh())(X, True)


@pytest.mark.parametrize("axis_type", ["Auto", "Explicit"])
def test_pins_give_the_layouts_of_jax_jit(axis_type):
    def update(weights, rate, x, grad=jdml.grad):
        gradient = grad(lambda w: jnp.mean(x @ w))(weights["trained"])
        return weights | {"trained": weights["trained"] - rate * gradient}, x * 2

    mesh = make_mesh(axis_type=axis_type)
    rows, columns = NamedSharding(mesh, P("batch")), NamedSharding(mesh, P(None, "tp"))
    options = {
        "in_shardings": ({"trained": columns, "frozen": None}, rows),
        "out_shardings": (rows, columns),
    }
    weights = {"trained": normal(32, 8), "frozen": normal(4, 4)}
    expected = jax.jit(lambda w, x: update(w, 0.5, x, jax.grad), **options)(weights, X)
    step = jdml.jit(update, static_argnums=1, **options)
    actual = step(weights, 0.5, X)
    assert_close(actual, expected)
    for ours, theirs in zip(*map(jax.tree.leaves, (actual, expected)), strict=True):
        assert ours.sharding == theirs.sharding
    assert step.abstract_state(lambda: weights, 0.5, X)["trained"].sharding == columns


@pytest.mark.parametrize("form", ["spec", "StateSharding", "State", "module", "prefix"])
def test_pins_apply_to_nnx_objects(form):
    mesh = make_mesh(shape=(4, 1))
    prefix = {
        "spec": P("batch"),
        "StateSharding": nnx.StateSharding({nnx.PathContains("up"): P("batch"), ...: None}),
        "State": jax.tree.map(lambda _: P("batch"), nnx.state(Block())),
        "module": jax.tree.map(lambda _: P("batch"), Block()),
        "prefix": nnx.prefix(Block(), {...: P("batch")}, graph=True),
    }[form]
    state = create()
    step = jdml.jit(train_step, mesh, in_shardings=(prefix, None, None))
    for _ in range(2):
        step(*state, X)
    assert_close(state[:1], [train_plainly()])
    created = jdml.jit(lambda: Block(), mesh, out_shardings=prefix)()
    for model in (state[0], created):
        assert model.up[...].sharding == NamedSharding(mesh, P("batch"))


@pytest.mark.never_sampled
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"in_shardings": (P(),)}, r"an entry for each of \(w, x\)"),
        ({"in_shardings": ({"b": P()}, None)}, r"\['b'\] for w, which has \['a'\]"),
        ({"out_shardings": P(None, "tp")}, "out_shardings for result.*3"),
        ({"out_shardings": "tp"}, "a NamedSharding, a PartitionSpec or None"),
        ({"out_shardings": P(), "mesh": None}, "needs a mesh"),
        ({"out_shardings": P(), "workers": "batch"}, "do not work with workers="),
        ({"axis_roles": {"x": "data"}}, "axis_roles names 'x', but the mesh has"),
        ({"axis_roles": {"x": "data"}, "mesh": None}, "but there is none"),
        ({"axis_roles": {"data": "batch"}}, "from your mesh's axis names to"),
        ({"axis_roles": {"batch": "data", "tp": "data"}}, "at most one axis for each role"),
        ({"mesh": {"x": 8}}, "axis_roles={'x': 'data'}"),
    ],
)
def test_wrong_options_get_one_line(options, message):
    options = {"mesh": make_mesh()} | options
    with pytest.raises(ValueError, match=message):
        jdml.jit(lambda w, x: x @ w["a"], **options)({"a": normal(32, 3)}, X)


def test_a_method_that_closes_over_an_explicit_array_gets_advice_that_works():
    def train(tx):
        step = jdml.jit(train_step, workers="batch")
        project = make_projection("out_sharding", mesh)
        step(*step.init(lambda: create(project, "tp", tx=tx), X), X)

    mesh = make_mesh(axis_type="Explicit")
    inject = optax.inject_hyperparams
    with jax.set_mesh(mesh):
        with pytest.raises(ValueError, match="inject_hyperparams only to its inner optimizer"):
            train(inject(lambda rate: consensus_admm(optax.sgd(rate), "batch"))(0.1))
        train(consensus_admm(inject(optax.sgd)(0.1), "batch"))


def test_a_created_model_has_the_structure_of_one_from_flax():
    def create_layer():
        metadata = {"out_sharding": (None, "tp")}  # which does not divide the single column
        return nnx.Linear(32, 1, kernel_metadata=metadata, rngs=nnx.Rngs(0))

    with jax.set_mesh(make_mesh()):
        expected = nnx.jit(create_layer)()
        assert jax.tree.structure(jdml.jit(create_layer)()) == jax.tree.structure(expected)
        assert_close([jdml.jit(loss_fn)(expected, X)], [loss_fn(expected, X)])


def sum_over_shards(w, x):
    """Like code that omits ``in_specs``, it adds up copies if ``x`` is replicated."""
    axis = jax.sharding.get_abstract_mesh().axis_names[0]

    @jax.shard_map(in_specs=jax.typeof(x).sharding.spec, out_specs=P())
    def total(shard):
        return jax.lax.psum(shard.sum(), axis)

    return total(x @ w)


@pytest.mark.parametrize("axis", ["data", "batch"])
def test_specs_from_types_are_those_of_each_call(axis):
    w = normal(32, 8)
    with jax.set_mesh(make_mesh((axis,), "Explicit", (2,))):
        sharded = jax.device_put(X, P(axis))
        step = jdml.jit(jdml.value_and_grad(sum_over_shards))
        for x in (X, sharded):
            assert_close(step(w, x), jax.jit(jax.value_and_grad(sum_over_shards))(w, x))
        trainer = jdml.Trainer(w, sum_over_shards, SGD, sharded, mesh=step.mesh)
        assert trainer.evaluate(X)["loss"] == pytest.approx((X @ w).sum(), rel=1e-4)
        with pytest.raises(ValueError, match="needs arguments that its Explicit axes divide"):
            trainer.evaluate(X[:15])


@pytest.mark.parametrize("axis_type", ["Auto", "Explicit"])
def test_layouts_that_create_gives_are_kept(axis_type):
    def create_weights():
        first = jax.device_put(jnp.ones((32, 8)), P(None, "y")).copy()
        return [first, jax.jit(lambda: jnp.ones((8, 8)), out_shardings=P("y"))()]

    def loss(weights, x):
        return (x @ weights[0] @ weights[1]).mean()

    mesh = make_mesh(("batch", "y"), axis_type)
    with jax.set_mesh(mesh):
        expected = [w.addressable_data(0).shape for w in create_weights()]
        trainer = jdml.Trainer(create_weights, loss, SGD, X, mesh=mesh)
        for weights in (jdml.jit(loss).init(create_weights, X), trainer.model):
            assert [w.addressable_data(0).shape for w in weights] == expected


def test_replicated_weights_stay_on_the_mesh_of_a_sharded_batch():
    mesh = make_mesh(("batch",), "Explicit", (4,))
    w = jax.device_put(normal(32, 8), NamedSharding(mesh, P()))
    x = jax.device_put(X, NamedSharding(mesh, P("batch")))
    step = jdml.jit(lambda w, x: w - jdml.grad(lambda w: jnp.mean(x @ w))(w))
    assert step(w, x).sharding == w.sharding


def test_a_shared_module_is_pinned_once():
    mesh = make_mesh(shape=(4, 1))

    def create_twice():
        return (Block(),) * 2

    prefix = nnx.prefix(create_twice(), {...: P("batch")}, graph=True)
    first, second = jdml.jit(create_twice, mesh, out_shardings=prefix)()
    assert first is second
    assert first.up[...].sharding.spec == P("batch")
    with pytest.raises(ValueError, match="two shardings"):
        jdml.jit(create_twice, mesh, out_shardings=(P("batch"), P()))()
