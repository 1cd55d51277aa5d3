"""The ways in which programs for Flax, JAX and Equinox call ``jit`` and the gradient functions."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.models import Transformer, TransformerConfig
from jdml.sharding import collectives, jit_step
from jdml.sharding.constrain import no_mesh
from jdml.train import Checkpointer
from tests.custom_step.programs import SGD, WIDTH, normal, update
from tests.support.marks import expects_nnx_behavior

pytestmark = pytest.mark.slow

X = normal(32, WIDTH, seed=1)
MESH = {"data": 2, "fsdp": 2}
MODES = {"tree": (False, False), "graph": (True, False), "graph updates": (True, True)}


@contextlib.contextmanager
def flax_mode(name):
    graph, graph_updates = MODES[name]
    with nnx.set_graph_mode(graph), nnx.set_graph_updates(graph_updates):
        yield


def assert_same(actual, expected, atol=1e-5):  # for another order of summation
    assert jax.tree.structure(actual) == jax.tree.structure(expected)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=atol), actual, expected)


class Model(nnx.Module):
    def __init__(self):
        self.kernel = nnx.Param(jnp.asarray(normal(WIDTH, WIDTH) / 16))
        self.calls = nnx.BatchStat(jnp.zeros(()))
        self.scale = nnx.data(jnp.ones(WIDTH))


def loss_fn(model, x):
    model.calls[...] += 1
    return ((jnp.tanh(x @ model.kernel[...]) * model.scale - x) ** 2).sum(-1).mean() / 16


def with_optimizer(tx):
    model = Model()
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def split_step(lib, model, optimizer, x):
    graphdef, *parts = nnx.split(model, nnx.Param, ...)
    loss, grads = lib.value_and_grad(lambda *parts: loss_fn(nnx.merge(graphdef, *parts), x))(*parts)
    optimizer.update(model, grads)
    return loss


# Each style returns `create` and a step. The step returns the new state, or None if it is in place.
def modules_in_place(lib, tx):
    return lambda: with_optimizer(tx), lambda *args: (None, split_step(lib, *args))


def state_in_place(lib, tx, returns=False):
    graphdefs = []

    def create():
        graphdef, state = nnx.split(with_optimizer(tx))
        graphdefs.append(graphdef)
        return (state,)

    def step(state, x):
        objects = nnx.merge(graphdefs[0], state)
        loss = split_step(lib, *objects, x)
        return (nnx.state(objects),) if returns else None, loss

    return create, step


def module_returned(lib, tx):
    def create():
        model = Model()
        return model, tx.init(model)

    def step(model, opt_state, x):
        loss, grads = lib.value_and_grad(loss_fn)(model, x)
        return update(model, opt_state, grads, tx), loss

    return create, step


def call_step(step, state):
    return step(*state, X)


def call_cached(step, state):
    return nnx.cached_partial(step, *state)(X)


def call_compiled(step, state):
    return step.lower(*state, X).compile()(*state, X)


STYLES = {
    "tree mode": ("tree", modules_in_place, call_step, {}),
    "returned module": ("tree", module_returned, call_step, {}),
    "returned graph": ("graph", module_returned, call_step, {}),
    "State": ("graph updates", state_in_place, call_step, {}),
    "State as graph": ("graph updates", state_in_place, call_step, {"graph": True}),
    "returned State": ("tree", functools.partial(state_in_place, returns=True), call_step, {}),
    "cached": ("graph updates", modules_in_place, call_cached, {}),
    "compiled": ("graph updates", modules_in_place, call_compiled, {}),
}
OPTIONS = {
    "donate": {"donate": "all"},
    "accumulate": {"accumulate": 2},
    "codec": {"codec": int8()},
    "workers": {"workers": "data"},
}


@expects_nnx_behavior
@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize("style", STYLES)
def test_each_style_trains_and_resumes_like_plain_flax(style, option, tmp_path):
    mode, make, call, style_options = STYLES[style]
    tx = optax.chain(mean_gradients("data"), SGD) if option == "workers" else SGD
    with flax_mode(mode), Checkpointer(tmp_path) as saver:
        create, plain_step = make(nnx, SGD)
        expected = create()
        create, function = make(jdml, tx)
        step = jdml.jit(function, MESH, **OPTIONS[option], **style_options)
        for number in (1, 2):
            state, _, _ = step.restore(saver, create, X)
            for _ in range(2):
                expected = plain_step(*expected, X)[0] or expected
                before = [x for x in jax.tree.leaves(state) if x.size >= WIDTH**2]
                state = call(step, state)[0] or state
                if make is not module_returned:  # As under nnx.jit, the old module stays valid.
                    assert {x.is_deleted() for x in before} == {option == "donate"}
            saver.save(number, state)
        actual = jax.tree.leaves(step.consensus(state))
    assert all(x.addressable_data(0).size < x.size for x in actual if x.ndim == 2)
    # The model's three arrays come first. int8 rounds each gradient by about 1 %.
    assert_same(actual[:3], jax.tree.leaves(expected)[:3], 1e-3 if option == "codec" else 1e-5)


@expects_nnx_behavior
@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("mode", MODES)
def test_gradients_and_effects_are_those_of_the_mode(mode, is_global):
    options = {} if is_global else dict(zip(("graph", "graph_updates"), MODES[mode], strict=True))

    def run(lib):
        @lib.grad(has_aux=True, **options)
        def gradient(model, x):
            model.set_in_loss = True
            return loss_fn(model, x), x.mean()

        @lib.jit(**options)
        def step(model, x):
            results = gradient(model, x), hasattr(model, "set_in_loss")
            model.set_in_step = True
            model.scale = model.scale * 2
            return results

        model = Model()
        with jax.disable_jit():
            step(model, X)
        return step(model, X), model

    with flax_mode(mode if is_global else "graph updates"):
        assert_same(run(jdml), run(nnx))


@expects_nnx_behavior
@pytest.mark.parametrize("mode", MODES)
def test_a_module_may_hold_arrays_in_a_tuple(mode):
    def shifted_loss(model, x):
        model.bounds = (model.bounds[0] + 1, model.bounds[1])
        return loss_fn(model, x) * model.bounds[0]

    def run(lib):
        model = Model()
        model.bounds = nnx.data((jnp.zeros(()), jnp.ones(())))
        return lib.jit(lib.grad(shifted_loss))(model, X), model

    with flax_mode(mode):
        assert_same(run(jdml), run(nnx))


@pytest.mark.parametrize("is_tied", [False, True])
def test_the_trainer_works_in_tree_mode(is_tied, tmp_path):
    def create():
        model = Model()
        model.head = nnx.data(model.kernel if is_tied else None)
        return model

    expected = create()
    optimizer = nnx.Optimizer(expected, SGD, wrt=nnx.Param)
    for num_steps in (1, 2):  # The second run resumes.
        split_step(nnx, expected, optimizer, X)
        with flax_mode("tree"):
            trainer = jdml.Trainer(create(), loss_fn, SGD, X, mesh=MESH)
            trainer.fit([X], tmp_path, num_steps)
            trainer.verify(X)
            assert_same(jax.tree.leaves(trainer.model), jax.tree.leaves(expected))


def test_the_decoder_is_the_same_in_tree_mode():
    def run():
        config = TransformerConfig(vocab_size=16, embed_dim=64, num_layers=2)
        with no_mesh():
            return Transformer(config, rngs=nnx.Rngs(0))(jnp.zeros((1, 4), jnp.int32))

    with flax_mode("tree"):
        logits = run()
    assert_same(logits, run())


def count(state, other=None):
    state["calls"][...] += 1


@expects_nnx_behavior
@pytest.mark.parametrize("jit", [jdml.jit, jit_step])
def test_a_state_changes_in_place_unless_it_is_returned(jit):
    old = nnx.state(Model())
    jit(count, {"data": 8})(state=old)
    new = jit(lambda state, target: count(state) or state, {"data": 8})(old, old)
    assert (old["calls"][...], new["calls"][...]) == (1, 2)
    jit(lambda state, target: nnx.update(target, state) or state, {"data": 8})(new, old)
    assert old["calls"][...] == 2
    with pytest.warns(UserWarning, match="'calls' of argument 0, which is passed twice"):
        jit(count, {"data": 8})(old, old)


@expects_nnx_behavior
def test_a_step_that_changes_a_state_in_place_donates_only_what_it_changes():
    def update_average(params, average, x):
        average["kernel"][...] = (average["kernel"][...] + params["kernel"][...]) / 2
        return (x @ params["kernel"][...]).mean()  # It has the type of the variable "calls".

    step = jdml.jit(update_average, {"data": 8}, donate="all")
    params, average = step.init(lambda: (nnx.state(Model(), nnx.Variable),) * 2, X)
    old = average["kernel"][...]
    step(params, average, X)
    assert old.is_deleted()
    assert_same(average, params)


def test_with_graph_true_a_state_shares_the_variables_of_its_module():
    model = Model()
    step = jdml.jit(lambda state, model: count(state) or (state, model.calls[...]), graph=True)
    state, seen = step(nnx.state(model), model)
    assert state["calls"] is model.calls
    assert model.calls[...] == seen == 1


def test_workers_cannot_write_to_a_state_that_they_share():
    def step(w, totals, x):
        totals["sum"][...] += x.sum()
        return w - jax.lax.pmean(jdml.grad(lambda w: (x @ w).mean())(w), "data")

    totals = {"sum": nnx.Variable(jnp.zeros(()))}
    with pytest.raises(ValueError, match="each worker changes 'totals/sum'"):
        jdml.jit(step, {"data": 2}, workers="data").init(lambda: jnp.ones(WIDTH), totals, X)


def test_a_variable_that_is_differentiated_twice_is_shared_or_named():
    def product(first, second):
        return first[0][...] * first[-1][...] * second[0][...]

    w = nnx.Param(jnp.array(2.0))
    tied = [w, w], [jnp.array(3.0)]
    assert_same(jdml.grad(product)([w], [w]), jax.grad(product)([w], [w]))
    assert_same(jdml.grad(product, graph=True)(*tied), nnx.grad(product)(*tied))
    with pytest.warns(UserWarning, match="holds a variable twice"):
        assert_same(jdml.grad(product)(*tied), jax.grad(product)(*tied))
    with pytest.warns(UserWarning, match="flows through both"):
        jdml.grad(product)(nnx.List([w]), nnx.List([w]))


def test_a_compiled_step_takes_the_arguments_that_it_was_lowered_for():
    step = jdml.jit(lambda model, n, x: n * loss_fn(model, x), {"data": 8}, static_argnames={"n"})
    lowered = step.lower(nnx.eval_shape(Model), 2, X)
    compiled = lowered.compile()
    assert isinstance(lowered, jax.stages.Lowered)
    assert isinstance(compiled, jax.stages.Compiled)
    assert collectives(compiled)
    assert compiled.memory_analysis().argument_size_in_bytes
    model = Model()
    assert_same([compiled(model, X), compiled(model, 2, X)], [2 * loss_fn(Model(), X)] * 2)
    assert step.eval_shape(model, 2, X).shape == ()
    assert model.calls[...] == 2
    with pytest.raises(TypeError, match=r"x is float32\[8, 256\], but .* float32\[32, 256\]"):
        compiled(model, X[:8])
    with pytest.raises(TypeError, match="static values"):
        compiled(model, 3, X)


def test_donate_spares_the_first_argument_and_can_warn():
    step = jdml.jit(lambda a, b: (a + 1, b + 1), donate="all-except-first", inline=True)
    first, second = step(jnp.zeros(3), jnp.zeros(5))
    step(b=second, a=first)
    assert second.is_deleted()
    assert not first.is_deleted()
    with pytest.warns(UserWarning, match="memory of x is donated but not reused"):
        jdml.jit(lambda x: x.sum(), donate="warn")(X)


@pytest.mark.parametrize("is_inside", [False, True])
def test_init_takes_an_optax_mask_of_variables(is_inside):
    def make_optimizer():
        mask = jax.tree.map(lambda x: x.ndim > 1, nnx.state(Model(), nnx.Param))
        return optax.chain(optax.add_decayed_weights(0.1, mask), SGD)

    get_optimizer = make_optimizer if is_inside else functools.cache(make_optimizer)

    def create():
        params = nnx.state(Model(), nnx.Param)
        return nnx.TrainState.create(None, params=params, tx=get_optimizer())

    def step(state, x):
        grads = jdml.grad(lambda params: (x @ params["kernel"][...]).mean())(state.params)
        return state.apply_gradients(grads)

    expected = step(create(), X)
    step = jdml.jit(step, MESH)
    assert_same(step(step.init(create, X), X).params, expected.params)


def test_a_change_that_is_lost_is_named():
    def capture(model, x):
        model.shift = functools.partial(lambda scale, y: scale * y + x, 2)

    model = Model()
    with pytest.warns(UserWarning, match="'shift' cannot leave the function"):
        jdml.jit(capture)(model, X)
    assert not hasattr(model, "shift")
    with pytest.warns(UserWarning, match="new NNX object into its copy of 'models'"):
        jdml.jit(lambda models: models.update(actor=Model()))({"actor": model})
    with pytest.warns(UserWarning, match="'train' is declared static"):
        jdml.jit(loss_fn, static_argnames="train")


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda: jdml.jit(donate=True), "'all-except-first'"),
        (lambda: jdml.jit(backend="cpu"), "pass devices="),
        (lambda: jdml.jit(static_argnums=1.5), "positions or names"),
        (lambda: jdml.grad(graph="tree"), "graph='tree'"),
        (lambda: jdml.jit(count)({"calls": nnx.Variable(X, hijax=True)}), "calls is a hijax"),
        (lambda: jdml.grad(1), "by keyword"),
        (lambda: jdml.grad(reduce_axes=("data",)), "psum"),
        (lambda: jdml.grad(argnums=nnx.DiffState(0, nnx.Param), graph=False), "needs graph=True"),
        (lambda: jdml.grad(loss_fn, graph=False)(nnx.Rngs(0), X), "default/count .*nnx.split"),
    ],
)
def test_misuse_is_explained(misuse, message):
    with pytest.raises((TypeError, ValueError), match=message):
        misuse()


def test_a_lowered_step_describes_its_arguments_like_jax_jit(capsys):
    def function(state, mode, x):
        return {"w": state["w"] + x.sum()}

    options = {"static_argnums": 1, "donate_argnums": (0, 2)}
    lowered = jdml.jit(function, {"data": 1}, **options).lower({"w": X[0]}, "train", x=X)
    (state,), keywords = lowered.args_info
    assert state["w"].donated
    assert keywords["x"].shape == lowered.in_avals[1]["x"].shape == X.shape
    assert "donating x saves no memory" in capsys.readouterr().out


def test_a_step_can_add_a_variable_as_under_nnx_jit():
    def record(model, x):
        model.calls[...] += 1
        model.activations = nnx.Intermediate(x * model.calls[...])  # before "calls" in the state
        return model

    expected, actual = Model(), Model()
    step = jdml.jit(record, donate_argnums=0)
    for _ in range(3):
        nnx.jit(record)(expected, X)
        assert step(actual, X) is actual
        assert_same(actual, expected)


def test_a_state_that_is_returned_through_a_map_is_not_written_back(capsys):
    def step(state):
        state["calls"][...] += 1
        return jax.tree.map(jnp.nan_to_num, state)

    old = nnx.state(Model())
    new = jdml.jit(step)(old)
    assert (old["calls"][...], new["calls"][...]) == (0, 1)
    assert "returns a tree like state" in capsys.readouterr().out


def test_bare_variables_keep_their_order_and_may_be_closed_over_as_under_jax_grad():
    def loss(state, others, x):
        state["calls"][...] += 1
        return state["scale"].sum() * next(iter(others.values()))[...] * x

    def map_gradient(grad):
        state = nnx.state(Model())
        others = {"z": nnx.Param(jnp.array(2.0)), "a": nnx.Param(jnp.array(3.0))}
        return jax.vmap(lambda x: grad(loss)(state, others, x))(jnp.arange(2.0))

    assert_same(map_gradient(jdml.grad), map_gradient(jax.grad))
