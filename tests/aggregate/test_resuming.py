"""Every method goes on within a round: on other workers, with other settings, or replaced."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml import aggregate
from jdml.aggregate import MethodDescription, described
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, power_sgd, top_k
from jdml.communicate.topology import complete, ring
from jdml.testing.resuming import StoppedRun
from tests.aggregate.methods import FEEDBACK, METHODS, alternate, one_missing, one_way

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(64, 8)).astype(np.float32)
START = {"b": np.zeros(8, np.float32), "w": np.zeros((8, 8), np.float32)}
SGD, OUTER = optax.sgd(0.3), optax.sgd(0.7, momentum=0.5)
STOP = 7  # within a round of two to six steps


def loss_fn(params, x, key):
    return jnp.mean((x @ params["w"] + params["b"] - x[:, ::-1] - 1) ** 2), {}


@pytest.fixture
def stopped(tmp_path):
    return lambda tx: StoppedRun(loss_fn, START, X, tx, tmp_path, 4, STOP)


def assert_close(found, expected):
    # Sums of a few f32 numbers below 1, in another order.
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-6), found, expected)


CHAINS = {name: method.make(SGD) for name, method in METHODS.items()} | {
    "ADMM with its own penalty": aggregate.consensus_admm(SGD, "data", every=4),
}


@pytest.mark.parametrize("name", CHAINS)
def test_four_workers_become_one_two_and_eight_without_a_jump(name, stopped):
    run = stopped(CHAINS[name])
    for num_workers in 1, 2, 8:
        goes_on, lines = run.try_going_on(num_workers=num_workers)
        assert goes_on, (num_workers, lines)


def before(method):
    return lambda **settings: optax.chain(method("data", **settings), SGD)


def after(method):
    return lambda **settings: optax.chain(SGD, method("data", **settings))


def around(method):
    return lambda **settings: method(SGD, "data", **settings)


def alone(method):
    return functools.partial(method, "data", 0.03)


LOW_RANK = power_sgd(2, min_ratio=1)
EXCHANGE = {"codec": (FEEDBACK, None), "topology": (None, "ring")}
ADAM = {"b1": (0.9, 0.8), "b2": (0.999, 0.9), "eps": (0.01, 0.02), "weight_decay": (0.0, 0.1)}
SETTINGS = {
    "mean_gradients": (before, EXCHANGE | {"codec": (error_feedback(top_k(0.1)), LOW_RANK)}),
    "adasum": (before, {"codec": (None, int8(16))}),
    "backup_workers": (
        before,
        {"num_backups": (0, 1), "arrivals": (one_missing, lambda key, step, n: jnp.zeros(n))}
        | EXCHANGE,
    ),
    "dgc": (
        before,
        {"sparsity": (0.9, 0.5), "momentum": (0.5, 0.3), "nesterov": (False, True)}
        | {"clip_norm": (None, 1.0), "warmup_steps": (0, 10), "values": (None, int8(16))},
    ),
    "average_params": (
        after,
        {"every": (4, 3), "outer": (None, OUTER)} | EXCHANGE | {"codec": (None, FEEDBACK)},
    ),
    "bmuf": (
        after,
        {"every": (4, 1), "block_momentum": (0.5, None), "block_learning_rate": (1.0, 0.5)}
        | {"nesterov": (True, False)}
        | EXCHANGE,
    ),
    "streaming_diloco": (
        lambda method: functools.partial(after(method), outer=OUTER),
        {"every": (4, 6), "num_fragments": (2, 1), "delay": (1, 2), "mixing": (0.0, 0.5)}
        | {"fragment_of": (None, alternate(2)), "carry": (False, True)}
        | EXCHANGE,
    ),
    "sparse_loco": (
        after,
        {"every": (4, 3), "density": (0.25, 0.5), "decay": (0.95, 0.5), "outer": (None, OUTER)}
        | {"delay": (0, 2), "quantise": (True, False)},
    ),
    "elastic_average": (
        after,
        {"every": (4, 3), "alpha": (0.2, 0.1), "momentum": (0.0, 0.5)} | EXCHANGE,
    ),
    "consensus_admm": (
        around,
        {"rho": (0.5, 1.0), "every": (4, 3), "over_relaxation": (1.0, 1.5)}
        | {"adaptive": (False, True), "from_consensus": (False, True)}
        | EXCHANGE,
    ),
    "gossip": (
        after,
        {"graph": (ring, complete), "every": (4, 3), "codec": (None, int8(16))}
        | {"order": ("combine_then_adapt", "adapt_then_combine")},
    ),
    "choco": (
        after,
        {"graph": (ring, complete), "codec": (top_k(0.5), int8(16)), "gamma": (0.5, 0.3)},
    ),
    "push_sum": (after, {"graph": (one_way, ring), "codec": (None, int8(16))}),
    "parameter_server": (
        around,
        {"push": (FEEDBACK, None), "pull": (FEEDBACK, None), "push_every": (2, 1)}
        | {"pull_every": (4, 3), "local": (SGD, None), "clip_norm": (None, 1.0)},
    ),
    "one_bit_adam": (alone, {"warmup_steps": (3, 10)} | ADAM | EXCHANGE),
    "zero_one_adam": (
        alone,
        {"freeze_step": (2, 10), "kappa": (16, 1), "double_every": (1, 5), "max_interval": (4, 1)}
        | ADAM
        | EXCHANGE,
    ),
}
"""For each method its place in a chain, and each setting before and after the checkpoint."""


@pytest.mark.parametrize("name", SETTINGS)
def test_each_changed_setting_is_named_and_makes_no_jump(name, stopped):
    place, settings = SETTINGS[name]
    make = functools.partial(
        place(getattr(aggregate, name)), **{key: x for key, (x, _) in settings.items()}
    )
    run = stopped(make())
    assert run.restore()[2] == []
    for key, (_, value) in settings.items():
        goes_on, lines = run.try_going_on(make(**{key: value}))
        assert goes_on, (key, lines)
        assert f"{name} resumes with changes: {key} from " in "\n".join(lines)


def test_push_sum_goes_on_from_its_weighted_mean(stopped):
    run = stopped(after(aggregate.push_sum)(graph=one_way))
    _, state, _ = run.restore(num_workers=2)
    weight = run.saved.opt_state[1].weight
    assert np.ptp(weight) > 0.1
    assert_close(state.params["w"][1], np.average(run.saved.params["w"], 0, weight))
    assert_close(state.opt_state[1].weight, np.ones(2))


def test_choco_weighs_the_copies_by_its_new_graph(stopped):
    make = functools.partial(after(aggregate.choco), codec=top_k(0.5), gamma=0.5)
    run = stopped(make(graph=ring))
    public = run.saved.opt_state[1].public["w"]
    state = run.restore(make(graph=complete))[1]
    assert_close(state.opt_state[1].pull["w"], public.mean(0) - public)


def test_a_delayed_round_is_not_applied_twice_and_other_fragments_keep_their_momentum(stopped):
    make = functools.partial(after(aggregate.streaming_diloco), every=4, outer=OUTER)
    run = stopped(make(num_fragments=2, delay=1))
    old, new = run.saved.opt_state[1], run.restore(make(num_fragments=1, delay=3))[1].opt_state[1]
    assert_close(new.leaving, jax.tree.map(np.subtract, old.anchor, run.saved.params))
    assert_close(jax.tree.leaves(new.outer), jax.tree.leaves(old.outer))


def test_rounds_end_at_multiples_of_a_new_period_and_bmuf_names_its_momentum(stopped):
    run = stopped(after(aggregate.bmuf)(every=4))
    _, state, lines = run.restore(after(aggregate.bmuf)(every=3), num_workers=2)
    assert state.opt_state[1].last == 6
    assert "momentum changes with the number of workers, from 0.75 to 0.5" in lines[-1]


def test_another_rank_keeps_what_was_not_sent(stopped):
    make = before(aggregate.mean_gradients)
    run = stopped(make(codec=LOW_RANK))
    unsent = run.saved.opt_state[0].residual.residual["w"]
    higher = run.restore(make(codec=power_sgd(3, min_ratio=1)))[1].opt_state[0].residual
    assert_close(higher.residual["w"], unsent)
    assert_close(run.restore(make(codec=FEEDBACK))[1].opt_state[0].residual["w"], unsent)


def test_a_server_keeps_each_elements_pending_change_and_pull_error(stopped):
    run = stopped(aggregate.parameter_server(SGD, "data", pull=FEEDBACK, pull_every=3))
    old, new = run.saved.opt_state, run.restore(num_workers=2)[1].opt_state
    for saved, found in (old.pending, new.pending), (old.residual.pull, new.residual.pull):
        assert saved["b"].any()
        for i in range(8):  # of K workers, worker i mod K has element i
            assert found["b"][i % 2, i // 2] == saved["b"][i % 4, i // 4]


def test_a_new_method_starts_from_the_result_of_the_former_one(stopped):
    run = stopped(after(aggregate.elastic_average)(every=4, alpha=0.2))
    _, state, lines = run.restore(after(aggregate.average_params)(every=4, outer=OUTER))
    # One more exchange adds alpha times the workers' offsets.
    saved = run.saved.opt_state[1].center, run.saved.params
    center = jax.tree.map(lambda old, x: old + 0.2 * (x - old).sum(0), *saved)
    assert_close(jax.tree.map(lambda x: x[3], state.params), center)
    assert_close(state.opt_state[1].anchor, center)
    assert "the parameters start from the result of the former method" in lines


EXACT_ADAM = optax.chain(aggregate.mean_gradients("data"), optax.adam(0.03, b2=0.9))
OWN_ADAMS = {
    "one_bit_adam": alone(aggregate.one_bit_adam)(3, b2=0.9, codec=None),
    "zero_one_adam": alone(aggregate.zero_one_adam)(3, b2=0.9, codec=None, max_interval=1),
    "parameter_server": aggregate.parameter_server(optax.adam(0.03, b2=0.9), "data"),
}


@pytest.mark.parametrize("leaves", [False, True], ids=["to", "from"])
@pytest.mark.parametrize("name", OWN_ADAMS)
def test_adams_moments_pass_to_a_method_and_back(name, leaves, stopped):
    """Whoever has them, the corrected moments are the same."""

    def corrected(state, is_method):
        mu, nu = (np.asarray(optax.tree.get(state.opt_state, x)["w"]) for x in ("mu", "nu"))
        if mu.ndim == 3:  # worker k has the rows k and k + 4
            mu, nu = (x.swapaxes(0, 1).reshape(8, 8) for x in (mu, nu))
        is_frozen = is_method and (name == "one_bit_adam" or (name == "zero_one_adam" and leaves))
        return mu, nu / (1 - 0.9 ** (3 if is_frozen else STOP))

    first, second = (OWN_ADAMS[name], EXACT_ADAM) if leaves else (EXACT_ADAM, OWN_ADAMS[name])
    run = stopped(first)
    state = run.restore(second)[1]
    assert_close(corrected(state, not leaves), corrected(run.saved, leaves))
    counts = [x for x in jax.tree.leaves(state.opt_state) if x.dtype == jnp.int32]
    assert STOP in counts


class ShareState(NamedTuple):
    share: Any


def with_share(convert):
    """A mean whose state holds 1 / K, which other workers get wrong unless it is converted."""

    def update(gradients, state, params=None):
        return jax.tree.map(lambda g: state.share * jax.lax.psum(g, "data"), gradients), state

    def init(params):
        return ShareState(jnp.full(8, 1 / jax.lax.axis_size("data")))

    description = MethodDescription("own", "gradients", convert=convert)
    method = described(optax.GradientTransformation(init, update), description)
    return optax.chain(method, optax.sgd(3.5))


def test_the_check_finds_a_jump_and_a_convert_mends_it(tmp_path):
    def run(folder, convert):
        return StoppedRun(loss_fn, START, X, with_share(convert), tmp_path / folder, 4, STOP)

    with pytest.raises(AssertionError, match="Resumed on 8 workers of 4"):
        run("plain", None).check_other_workers()
    mended = run("mended", lambda state, resume: ShareState(jnp.ones(8) / resume.num_workers))
    assert mended.try_going_on(num_workers=8)[0]
    with pytest.raises(TypeError, match=r"own: its convert got float32\[8\] as 'share'"):
        mended.restore(with_share(lambda state, resume: ShareState(jnp.zeros(2))))
