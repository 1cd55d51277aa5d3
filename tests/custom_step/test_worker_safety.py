"""Deadlocks, drifting replicas, changed objectives and random draws of a step with workers."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml import aggregate
from jdml.communicate import error_feedback, transport
from jdml.communicate.codecs import int8
from jdml.train.loss_scale import dynamic_loss_scale
from tests.aggregate.methods import METHODS
from tests.custom_step.programs import normal
from tests.custom_step.worker_programs import jit

pytestmark = pytest.mark.slow

DATA = {"data": 4}
W = normal(6, 6) / 3
X = normal(16, 6, seed=1)
SGD = optax.sgd(0.1)
MEAN = optax.chain(aggregate.mean_gradients("data"), SGD)
ADMM = METHODS["consensus_admm"].make(SGD)
FEEDBACK = optax.chain(aggregate.mean_gradients("data", error_feedback(int8(16))), SGD)
DEADLOCK = r"at \S+test_worker_safety.py:\d+, .* wait forever"

pmean = functools.partial(jax.lax.pmean, axis_name="data")
psum = functools.partial(jax.lax.psum, axis_name="data")
gather = functools.partial(jax.lax.all_gather, axis_name="data", tiled=True)


def identity(x):
    return x


def errors(w, x):
    return ((x @ w - x) ** 2).mean(1)


def mean_loss(w, x):
    return errors(w, x).mean()


def always(ok, update, skip):
    return update()


def select(ok, update, skip):
    return jax.tree.map(functools.partial(jnp.where, ok), update(), skip())


def loop(ok, update, skip):
    return jax.lax.fori_loop(0, ok.astype(int), lambda *_: update(), skip())


def finite_loss(loss, grads):
    return jnp.isfinite(loss)


def finite_grads(loss, grads):
    return jnp.isfinite(grads).all()


def finite_everywhere(loss, grads):
    return jax.lax.pmin(finite_grads(loss, grads), "data")


def make_step(tx, guard=always, is_ok=finite_loss, loss_fn=mean_loss, library=jdml):
    def step(w, opt_state, x):
        loss, grads = library.value_and_grad(loss_fn)(w, x)

        def update():
            updates, new_state = tx.update(grads, opt_state, w, value=loss)
            return w + updates, new_state

        return guard(is_ok(loss, grads), update, lambda: (w, opt_state))

    return step


def make_create(tx):
    return lambda: (w := jnp.asarray(W), tx.init(w))


def plan(tx, function, x=X, mesh=DATA, **options):
    """Plans a step without compiling it. Any warning is an error."""
    step = jit(function, mesh, **options)
    return step, step.abstract_state(make_create(tx), x)


def run(tx, function, batches, mesh=DATA, **options):
    step = jit(function, mesh, **options)
    state = step.init(make_create(tx), batches[0])
    for x in batches:
        state = step(*state, x)
    return np.asarray(state[0])


# Deadlocks


@pytest.mark.parametrize("guard", [jax.lax.cond, loop, select])
def test_a_local_condition_is_refused_until_the_workers_agree(guard):
    """With ``select``, ADMM's own counter comes to differ."""
    with pytest.raises(ValueError, match=DEADLOCK + r'.*loss = jax.lax.pmean\(loss, "data"\)'):
        plan(ADMM, make_step(ADMM, guard))
    plan(ADMM, make_step(ADMM, guard, lambda loss, _: jnp.isfinite(pmean(loss))))
    plan(ADMM, make_step(ADMM, guard), mesh={"data": 1})


def test_a_counter_is_followed_through_a_scan_and_a_jit():
    inner = jax.jit(make_step(ADMM, select))

    def step(w, opt_state, batches):
        return jax.lax.scan(lambda state, x: (inner(*state, x), None), (w, opt_state), batches)[0]

    with pytest.raises(ValueError, match="when to communicate"):
        plan(ADMM, step, np.stack([X, X]))


@pytest.mark.parametrize(
    "value",
    [
        lambda x: x.sum(),
        lambda x: jax.lax.axis_index("data"),
        lambda x: psum(x.sum(), axis_index_groups=[[0, 1], [2, 3]]),
        lambda x: jax.random.normal(jax.random.key(0), x.shape).sum(),
    ],
    ids=["examples", "index", "groups", "draw"],
)
def test_a_local_condition_in_the_loss_is_refused(value):
    def loss_fn(w, x):
        return jax.lax.cond(value(x) > 0, pmean, identity, mean_loss(w, x))

    with pytest.raises(ValueError, match=DEADLOCK):
        plan(MEAN, make_step(MEAN, loss_fn=loss_fn))


def test_a_counter_that_starts_differently_is_refused():
    def init(w):
        return ADMM.init(w)._replace(steps=jax.lax.axis_index("data"))

    with pytest.raises(ValueError, match="own index"):
        plan(ADMM._replace(init=init), make_step(ADMM))


BAD_X = X.copy()
BAD_X[0, 0] = np.nan  # in the shard of one worker


@pytest.mark.parametrize("mesh", [DATA, {"data": 2, "fsdp": 2}], ids=["data", "fsdp"])
def test_apply_if_finite_around_the_mean_skips_and_counts_like_one_device(mesh):
    tx = optax.apply_if_finite(MEAN, 2)
    step = jit(jax.jit(make_step(tx)), mesh)
    state = step.init(make_create(tx), X)
    plain_tx = optax.apply_if_finite(SGD, 2)
    expected = make_create(plain_tx)()
    # Optax gives up after the third error in a row, although these are of different workers.
    for x in (X, BAD_X, X, BAD_X, BAD_X[::-1], BAD_X):
        state = step(*state, x)
        expected = make_step(plain_tx, library=jax)(*expected, x)
        for actual, wanted in zip(jax.tree.leaves(state), jax.tree.leaves(expected), strict=True):
            np.testing.assert_allclose(actual, np.broadcast_to(wanted, actual.shape), atol=1e-6)
    assert np.isnan(expected[0]).any()


def test_apply_if_finite_around_admm_skips_a_bad_batch_on_all_workers():
    tx = optax.apply_if_finite(ADMM, 5)
    actual = run(tx, make_step(tx), [X, BAD_X, X, X, BAD_X, X])
    np.testing.assert_allclose(actual, run(ADMM, make_step(ADMM), [X] * 4), atol=1e-6)


def test_another_optax_wrapper_with_a_local_condition_is_refused():
    tx = optax.conditionally_transform(MEAN, lambda step, value: value < 9, forward_extra_args=True)
    with pytest.raises(ValueError, match=DEADLOCK + ".*Wrap only the optimizer"):
        plan(tx, make_step(tx))


def test_steps_that_share_a_state_are_checked_together():
    def branch_on_weights(w, opt_state, x):
        return jax.lax.cond(w.sum() > 0, pmean, identity, mean_loss(w, x))

    def change_counter(w, opt_state, x):
        return w, opt_state._replace(steps=jnp.where(mean_loss(w, x) > 1, 0, opt_state.steps))

    def count_errors(w, opt_state, x):
        return [(errors(w, x) > limit).sum() for limit in range(3)]

    _mean_step, state = plan(MEAN, make_step(MEAN))
    jit(branch_on_weights, DATA).lower(*state, X)
    _admm_step, state = plan(ADMM, make_step(ADMM))
    for function in (branch_on_weights, change_counter):
        with pytest.raises(ValueError, match=DEADLOCK):
            jit(function, DATA).lower(*state, X)
    jit(count_errors, DATA).lower(*state, X)


GUARDED = optax.apply_if_finite(SGD, 5)
SAFE = {
    "guard after the mean": optax.chain(aggregate.mean_gradients("data"), GUARDED),
    "guard inside ADMM": aggregate.consensus_admm(GUARDED, "data", every=2),
    "loss scale": dynamic_loss_scale(optax.MultiSteps(FEEDBACK, 2), "data"),
    "tree": optax.chain(aggregate.mean_gradients("data", int8(16), "tree"), SGD),
    "ring": optax.chain(aggregate.mean_gradients("data", int8(16), "ring"), SGD),
}


@pytest.mark.parametrize("name", SAFE)
def test_a_safe_chain_is_accepted(name):
    plan(SAFE[name], make_step(SAFE[name]))


# Drifting replicas


@pytest.mark.parametrize("library", [jdml, jax], ids=["jdml", "jax"])
@pytest.mark.parametrize("is_ok", [finite_loss, finite_grads])
def test_a_local_guard_is_refused_for_its_drift(is_ok, library):
    with pytest.raises(ValueError, match=r"w also depends on .* drift apart"):
        plan(MEAN, make_step(MEAN, select, is_ok, library=library))
    plan(MEAN, make_step(MEAN, select, is_ok, library=library), separate_models=True)
    plan(MEAN, make_step(MEAN, select, finite_everywhere, library=library))
    plan(ADMM, make_step(ADMM, library=library))


@pytest.mark.parametrize("topology", [None, "ring", "tree"])
def test_a_schedule_by_the_local_loss_is_refused_for_its_drift(topology, monkeypatch):
    monkeypatch.setattr(transport, "worth_duplex", lambda *_, **__: True)  # as between processes
    mean = aggregate.mean_gradients("data", int8(16), topology)
    tx = optax.chain(mean, SGD, optax.contrib.reduce_on_plateau())
    with pytest.raises(ValueError, match=r'drift apart. Add loss = jax.lax.pmean\(loss, "data"\)'):
        plan(tx, make_step(tx), mesh={"data": 2})
    plan(tx, make_step(tx, loss_fn=lambda w, x: pmean(mean_loss(w, x))), mesh={"data": 2})


def test_a_second_step_that_makes_the_weights_differ_is_refused():
    def shrink(w, x):
        return jnp.where(mean_loss(w, x) > 1, w / 2, w)

    _step, (w, _) = plan(MEAN, make_step(MEAN))
    with pytest.raises(ValueError, match="own examples, so their weights can drift"):
        jit(shrink, DATA).lower(w, X)


# Separate models


@pytest.mark.parametrize(
    "loss_fn",
    [mean_loss, lambda w, x: pmean(mean_loss(w, x)), lambda w, x: centered(w, x, pmean)],
    ids=["no collective", "mean loss", "shared statistic"],
)
def test_workers_without_a_method_are_refused(loss_fn):
    with pytest.raises(ValueError, match=r"separate model.*separate_models=True"):
        plan(SGD, make_step(SGD, loss_fn=loss_fn))
    plan(SGD, make_step(SGD, loss_fn=loss_fn), mesh={"data": 1})


def test_separate_models_train_and_are_evaluated_if_asked_for():
    step = jit(make_step(SGD), DATA, separate_models=True)
    w, _ = step(*step.init(make_create(SGD), X), X)
    grads = jax.vmap(jax.grad(mean_loss), (None, 0))(W, X.reshape(4, 4, 6))
    np.testing.assert_allclose(w, W - 0.1 * grads, atol=1e-6)
    evaluate = jax.vmap(mean_loss, (0, None))
    with pytest.raises(ValueError, match=r"has a worker dim.*consensus\(state\)"):
        jdml.jit(evaluate)(w, X)
    losses = jdml.jit(evaluate, separate_models=True)(w, X)
    np.testing.assert_allclose(losses, evaluate(np.asarray(w), X), rtol=1e-5)


def test_a_loss_may_couple_the_workers_weights():
    plan(SGD, make_step(SGD, loss_fn=lambda w, x: mean_loss(w, x) + ((w - pmean(w)) ** 2).sum()))


# The objective


def masked(w, x, share=identity):
    mask = x[:, 0] > 0
    total, count = share(((errors(w, x) * mask).sum(), mask.sum()))
    return total / jnp.maximum(count, 1)


def contrastive(w, x, share=identity):
    logits = share(x @ w) @ share(x).T
    return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.arange(len(logits))).mean()


def centered(w, x, share=identity):
    hidden = x @ w
    return jnp.tanh(hidden - share(hidden.mean(0))).mean()


def batch_norm(w, x, share=None):
    norm = nnx.BatchNorm(6, axis_name=share, rngs=nnx.Rngs(0))
    return ((norm(x @ w) - x) ** 2).mean()


def summed(w, x, share=identity):
    return share(errors(w, x).sum()) + (w**2).sum()


ADVICE = {
    masked: (r"total, count = jax.lax.psum\(\(total, count\)", psum),
    contrastive: (r"x = jax.lax.all_gather\(x", gather),
    centered: (r"mean = jax.lax.pmean\(mean", pmean),
    batch_norm: ('axis_name="data"', "data"),
    summed: (r"total = jax.lax.psum\(total", psum),
}


@pytest.mark.parametrize("mesh", [DATA, {"data": 2, "fsdp": 2}], ids=["data", "fsdp"])
@pytest.mark.parametrize("loss_fn", ADVICE)
@pytest.mark.parametrize("is_advised", [False, True], ids=["as written", "advised"])
def test_workers_get_the_gradient_of_one_device(loss_fn, mesh, is_advised):
    _, share = ADVICE[loss_fn]
    step = make_step(
        MEAN, loss_fn=functools.partial(loss_fn, share=share) if is_advised else loss_fn
    )
    expected = W - 0.1 * jax.jit(jax.grad(loss_fn))(W, X)
    for w in run(MEAN, step, [X], mesh, accumulate=mesh.get("fsdp", 1)):
        np.testing.assert_allclose(w, expected, atol=1e-6)


@pytest.mark.parametrize("loss_fn", ADVICE)
def test_a_plain_gradient_is_refused_until_the_advice_is_followed(loss_fn):
    line, share = ADVICE[loss_fn]
    with pytest.raises(ValueError, match=rf"test_worker_safety.py:\d+, but 4 workers .*{line}"):
        plan(MEAN, make_step(MEAN, loss_fn=loss_fn, library=jax), sample_dims={"x": 0})
    step = make_step(MEAN, loss_fn=functools.partial(loss_fn, share=share), library=jax)
    expected = W - 0.1 * jax.jit(jax.grad(loss_fn))(W, X)
    np.testing.assert_allclose(run(MEAN, step, [X])[0], expected, atol=1e-6)


@pytest.mark.parametrize("size", [4, 16])
def test_a_shared_loss_returns_each_workers_rows_and_sums(size):
    def loss_fn(w, x):
        logits = x @ w @ x.T
        return contrastive(w, x), (errors(w, x), count(x), errors(w, x).max(), logits)

    def function(w, x):
        (loss, (rows, positive, largest, logits)), grads = jdml.value_and_grad(
            loss_fn, has_aux=True
        )(w, x)
        return w - pmean(grads), (loss, rows, psum(positive), largest, logits.diagonal())

    x = X[:size]
    step = jit(function, DATA, sample_dims={"x": 0})
    w, (loss, rows, positive, largest, diagonal) = jax.device_get(step(step.init(lambda: W, x), x))
    close = functools.partial(np.testing.assert_allclose, atol=1e-5)  # float32 sums
    close(w[0], W - jax.grad(contrastive)(W, x))
    close(loss, [contrastive(W, x)] * 4)
    close(rows.ravel(), errors(W, x))
    close(positive, [count(x)] * 4)
    close(largest, [errors(W, x).max()] * 4)
    close(diagonal.ravel(), np.diag(x @ W @ x.T))


def test_a_callback_sees_the_whole_batch_in_the_loss_and_is_refused_before_it():
    def center(x):
        return jax.pure_callback(lambda x: x - x.mean(0), jax.ShapeDtypeStruct(x.shape, x.dtype), x)

    def loss_fn(w, x):
        return mean_loss(w, center(x))

    weights = run(MEAN, make_step(MEAN, loss_fn=loss_fn), [X])
    np.testing.assert_allclose(weights[0], W - 0.1 * jax.grad(loss_fn)(W, X), atol=1e-6)
    with pytest.raises(ValueError, match=r"may mix the samples.* Call it inside the loss"):
        plan(MEAN, make_prepared_step(center), sample_dims={"x": 0})


@pytest.mark.parametrize("shape", [(), (6,)])
def test_a_model_without_matmuls_gets_the_whole_batchs_gradient_or_an_error(shape):
    def loss_fn(w, x):
        return (w * (x - x.mean(0)) ** 2).mean()

    def train(library):
        step = jit(make_step(MEAN, loss_fn=loss_fn, library=library), DATA, sample_dims={"x": 0})
        return step(*step.init(lambda: (w := jnp.ones(shape), MEAN.init(w)), X), X)[0]

    expected = 1 - 0.1 * jax.grad(loss_fn)(jnp.ones(shape), X)
    np.testing.assert_allclose(np.asarray(train(jdml))[0], expected, atol=1e-6)
    with pytest.raises(ValueError, match="uses a statistic of the batch"):
        train(jax)


def test_a_step_that_only_returns_gradients_shares_its_loss():
    step = jit(lambda w, x: pmean(jdml.grad(centered)(w, x)), DATA)
    gradients = np.asarray(step(step.init(lambda: W, X), X))
    np.testing.assert_allclose(gradients[0], jax.grad(centered)(W, X), atol=1e-6)


def test_a_method_that_exchanges_weights_asks_for_a_loss_per_worker():
    plan(ADMM, make_step(ADMM, loss_fn=masked))
    plan(ADMM, make_step(ADMM, loss_fn=batch_norm))


def test_local_models_cannot_share_a_graph():
    def step(w, opt_state, graph):
        nodes, senders = graph
        grads = jdml.grad(lambda w: mean_loss(w, nodes) + (nodes @ w)[senders].mean())(w)
        updates, opt_state = ADMM.update(grads, opt_state, w)
        return w + updates, opt_state

    with pytest.raises(ValueError, match="Give each graph its own row"):
        plan(ADMM, step, (X, np.arange(32) % 16), sample_dims={"graph": 0})


def test_the_order_is_checked_in_a_second_step():
    _step, state = plan(MEAN, make_step(MEAN))
    clipping = make_corrected_step(mean_loss, lambda g, x: g.clip(-1, 1), MEAN)
    with pytest.raises(ValueError, match="before mean_gradients"):
        jit(clipping, DATA).lower(*state, X)


def normalize(x, share=identity):
    return x / jnp.sqrt(share((x**2).mean()))


def make_epoch(prepare, tx=MEAN, library=jdml):
    """Prepares the batch, and takes a step on every other example, twice."""
    inner = make_step(tx, library=library)

    def step(w, opt_state, x):
        halves = prepare(x).reshape(-1, 2, 6).swapaxes(0, 1)
        return jax.lax.scan(lambda state, x: (inner(*state, x), None), (w, opt_state), halves)[0]

    return step


def make_prepared_step(prepare, tx=MEAN, library=jdml):
    return lambda w, opt_state, x: make_step(tx, library=library)(w, opt_state, prepare(x))


@pytest.mark.parametrize("make", [make_prepared_step, make_epoch])
def test_code_before_the_loss_is_checked(make):
    with pytest.raises(ValueError, match=r"of the batch at \S+test_worker_safety.py.*pmean"):
        plan(MEAN, make(normalize))
    weights = run(MEAN, make(functools.partial(normalize, share=pmean)), [X])
    expected, _ = make(normalize, SGD, jax)(W, SGD.init(W), X)
    np.testing.assert_allclose(weights[0], expected, atol=1e-6)


KEY = jax.random.key(0)
HARMLESS = {
    "each example": lambda x: x / x.std(1, keepdims=True),
    "noise": lambda x: x + jax.random.normal(KEY, x.shape),
    "shuffle": lambda x: jax.random.permutation(KEY, x),
    "shuffled scalars": lambda x: jax.random.permutation(KEY, x[:, 0])[:, None] * jnp.ones(6),
    "sample": lambda x: x[jax.random.randint(KEY, (4,), 0, len(x))],
    "views": lambda x: jnp.concatenate([x, -x]),
}


@pytest.mark.parametrize("make", [make_prepared_step, make_epoch])
@pytest.mark.parametrize("name", HARMLESS)
def test_code_that_keeps_the_examples_apart_is_accepted(name, make):
    plan(MEAN, make(HARMLESS[name]))


def total(w, x):
    return errors(w, x).sum()


def count(x):
    return (x[:, 0] > 0).sum()


# name → the loss, a function of its gradient and the batch, the chain, and one device's loss
CORRECTED = {
    "psum": (total, lambda g, x: psum(g), SGD, total),
    "batch size": (total, lambda g, x: g / len(x), MEAN, mean_loss),
    "count": (masked, lambda g, x: g * count(x) / pmean(count(x)), MEAN, masked),
    "axis size": (
        lambda w, x: total(w, x) * jax.lax.axis_size("data"),
        lambda g, x: g,
        MEAN,
        total,
    ),
}


def make_corrected_step(loss_fn, correct, tx):
    def step(w, opt_state, x):
        updates, opt_state = tx.update(correct(jdml.grad(loss_fn)(w, x), x), opt_state, w)
        return w + updates, opt_state

    return step


@pytest.mark.parametrize("name", CORRECTED)
def test_a_step_may_make_up_for_its_loss(name):
    loss_fn, correct, tx, reference = CORRECTED[name]
    weights = run(tx, make_corrected_step(loss_fn, correct, tx), [X])
    np.testing.assert_allclose(weights[0], W - 0.1 * jax.grad(reference)(W, X), atol=1e-6)


def test_a_mean_of_summed_losses_is_exact_without_a_method_too():
    weights = run(SGD, make_corrected_step(total, lambda g, x: pmean(g), SGD), [X])
    np.testing.assert_allclose(weights[0], W - 0.1 * jax.grad(total)(W, X), atol=1e-6)


def test_a_loss_may_slice_its_micro_batch():
    def loss_fn(w, x, start):
        return mean_loss(w, jax.lax.dynamic_slice_in_dim(x, start, len(x) // 2))

    def step(w, opt_state, x):
        starts = jnp.array([0, len(x) // 2])
        grads = jax.lax.map(functools.partial(jdml.grad(loss_fn), w, x), starts).mean(0)
        updates, opt_state = MEAN.update(grads, opt_state, w)
        return w + updates, opt_state

    expected = W - 0.1 * jax.grad(mean_loss)(W, X)
    np.testing.assert_allclose(run(MEAN, step, [X])[0], expected, atol=1e-6)


def test_pieces_of_a_fixed_size_may_have_statistics():
    def step(w, opt_state, x):
        grad = functools.partial(jdml.grad(centered), w)
        grads = jax.lax.map(grad, x.reshape(-1, 4, 6)).mean(0)
        updates, opt_state = MEAN.update(grads, opt_state, w)
        return w + updates, opt_state

    x = normal(32, 6)
    grads = jax.vmap(jax.grad(centered), (None, 0))(W, x.reshape(-1, 4, 6))
    np.testing.assert_allclose(run(MEAN, step, [x])[0], W - 0.1 * grads.mean(0), atol=1e-6)


def test_a_count_from_outside_of_the_loss_is_shared():
    def step(share, w, opt_state, x):
        mask = x[:, 0] > 0
        count = share(mask.sum())
        inner = make_step(MEAN, loss_fn=lambda w, x: (errors(w, x) * mask).sum() / count)
        return inner(w, opt_state, x)

    for share in (identity, pmean):
        weights = run(MEAN, functools.partial(step, share), [X])
        np.testing.assert_allclose(weights[0], W - 0.1 * jax.grad(masked)(W, X), atol=1e-6)


def test_loss_per_part_separates_the_workers():
    step = make_step(MEAN, loss_fn=masked)
    weights = run(MEAN, step, [X], loss_per_part=True)
    grads = jax.jit(jax.vmap(jax.grad(masked), (None, 0)))(W, X.reshape(4, 4, 6))
    np.testing.assert_allclose(weights[0], W - 0.1 * grads.mean(0), atol=1e-6)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("name", ["consensus_admm", "mean_gradients int8 with error feedback"])
def test_a_nan_guard_and_a_masked_loss_equal_plain_jax(name, accumulate):
    batches = [normal(16, 6, seed=seed) for seed in range(4)]
    broken = X.copy()
    broken[0, 1] = np.nan

    def gradient(weights, step, worker):
        x = batches[step]
        mean_count = (x[:, 0] > 0).sum() / 4
        shard = np.split(x, 4)[worker]
        return [jax.grad(masked)(weights[0], shard, lambda sums: (sums[0], mean_count))]

    tx = METHODS[name].make(SGD)
    step = make_step(tx, jax.lax.cond, finite_everywhere, functools.partial(masked, share=psum))
    weights = run(tx, step, [batches[0], broken, *batches[1:]], accumulate=accumulate)
    expected = np.array(METHODS[name].reference(gradient, SGD, [W], 4, 4))[:, 0]
    np.testing.assert_allclose(weights, expected, atol=1e-3 if "int8" in name else 1e-6)


# Random draws


@pytest.mark.parametrize("in_loss", [False, True])
def test_draws_of_one_shape_are_told_apart(in_loss):
    """A worker's batch has the shape of the weight, so all draws share one cached equation."""
    key = jax.random.key(0)

    def function(w, x):
        outer_noise = jax.random.normal(key, x.shape)

        def loss(w):
            noise = jax.random.normal(key, x.shape) if in_loss else outer_noise
            return mean_loss(w, x + noise), noise

        grads, example_noise = jdml.grad(loss, has_aux=True)(w)
        gradient_noise = jax.random.normal(key, w.shape)
        return w - pmean(grads) + gradient_noise, example_noise, gradient_noise

    x = normal(24, 6)
    step = jit(function, DATA)
    _, example_noise, gradient_noise = jax.device_get(step(step.init(lambda: W, x), x))
    for worker in range(4):
        own_key = jax.random.fold_in(key, worker)
        np.testing.assert_allclose(example_noise[worker], jax.random.normal(own_key, (6, 6)), 1e-6)
        np.testing.assert_allclose(gradient_noise[worker], jax.random.normal(key, (6, 6)), 1e-6)


def test_a_counter_stays_equal_in_both_branches_and_beside_a_metric():
    def local_sgd(w, count, x):
        loss, grads = jdml.value_and_grad(lambda w: ((x @ w) ** 2).mean())(w)
        w, count = jax.lax.cond(
            jnp.isfinite(loss), lambda: (w - grads, count + 1), lambda: (w, count + 1)
        )
        w = jax.lax.cond(count % 2 == 1, lambda: jax.lax.pmean(w, "data"), lambda: w)
        return w, (x > 0).sum(), count

    x = normal(12, 8)
    start = normal(8, 4)
    step = jdml.jit(local_sgd, {"data": 2}, workers="data")
    w, _, _ = step(*step.init(lambda: (start, 0), x), x)
    expected = start - jax.grad(lambda w: ((x @ w) ** 2).mean())(start)
    np.testing.assert_allclose(w, [expected, expected], atol=1e-6)
