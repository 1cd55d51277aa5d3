"""With ``precision="float8"``, equal weights give equal results everywhere in a step."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.models import Transformer, TransformerConfig
from jdml.sharding import no_mesh
from tests.support.random_weights import normal

pytestmark = pytest.mark.slow

FLOAT8 = {"precision": "float8", "mesh": {"data": 2}, "console": Console(quiet=True)}
# The input layer and the head are large enough for fp8, and look like the hidden layers.
WEIGHTS = [np.asarray(normal(seed, (128, 128))) / np.float32(8) for seed in range(4)]
STATES = np.asarray(normal(4, (32, 128)))
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1), optax.adam(1e-4))


def policy(weights, x):
    for kernel in weights[:-1]:
        x = jnp.tanh(x @ kernel)
    return x @ weights[-1]


def compare(weights, states, old):
    new = policy(weights, states)
    return ((new - old - 1) ** 2).mean(), (new, old)


def assert_are_equal_in_float8(new, old, exact):
    np.testing.assert_array_equal(new, old)
    # Two layers in fp8 change the results by about 6 %, and bfloat16 alone by 0.6 %.
    assert 0.02 < np.linalg.norm(new - exact) / np.linalg.norm(exact) < 0.2


def run_in_loop(loop, body, carry, start):
    """Runs ``carry, outputs = body(carry, index)`` twice, and returns the first outputs."""
    if loop == "python":
        carry, outputs = body(carry, 0)
        return body(carry, 1)[0], outputs
    if loop == "scan":
        carry, outputs = jax.lax.scan(body, carry, jnp.arange(2))
        return carry, jax.tree.map(lambda x: x[0], outputs)

    def keep_first(index, state):
        carry, outputs = body(state[0], index)
        return carry, jax.tree.map(functools.partial(jnp.where, index == 0), outputs, state[1])

    if loop == "fori":
        return jax.lax.fori_loop(0, 2, keep_first, (carry, start))
    advance = lambda state: (state[0] + 1, keep_first(*state))  # noqa: E731
    return jax.lax.while_loop(lambda state: state[0] < 2, advance, (0, (carry, start)))[1]


@pytest.mark.parametrize("old_policy", ["same", "passed", "closed over"])
@pytest.mark.parametrize("loop", ["scan", "fori", "while", "python"])
@pytest.mark.each_value
def test_minibatches_start_at_the_old_policy(loop, old_policy):
    def train_step(weights, state, passed, states):
        old_weights = {"same": weights, "passed": passed, "closed over": WEIGHTS}[old_policy]
        minibatches = states.reshape(2, 16, -1), policy(old_weights, states).reshape(2, 16, -1)

        def update(carry, index):
            weights, state = carry
            grads, outputs = jdml.grad(compare, has_aux=True)(
                weights, *(x[index] for x in minibatches)
            )
            updates, state = OPTIMIZER.update(grads, state)
            return (optax.apply_updates(weights, updates), state), outputs

        return run_in_loop(loop, update, (weights, state), (jnp.zeros((16, 128)),) * 2)

    step = jdml.jit(train_step, **FLOAT8)
    _, (new, old) = step(WEIGHTS, OPTIMIZER.init(WEIGHTS), WEIGHTS, STATES)
    assert_are_equal_in_float8(new, old, policy(WEIGHTS, STATES[:16]))


@pytest.mark.parametrize("actor", ["same", "other code", "passed"])
@pytest.mark.parametrize("loop", ["scan", "python"])
def test_a_rollout_rounds_as_the_loss_does_and_its_simulator_is_exact(loop, actor):
    def other_code(weights, x):
        hidden = jnp.tanh(jnp.tanh(x @ weights[0]) @ weights[1])
        # Only an fp8 layer is transposed: in bfloat16, that changes the last bit on some CPUs.
        return jax.vmap(lambda row: jnp.tanh(weights[2].T @ row) @ weights[3])(hidden)

    def train_step(weights, passed, transition, states):
        def advance(states, _):
            act = other_code if actor == "other code" else policy
            actions = act(passed if actor == "passed" else weights, states)
            return (states + actions) @ transition, (states, actions)

        if loop == "scan":
            _, (visited, actions) = jax.lax.scan(advance, states, length=2)
        else:
            states, first = advance(states, None)
            visited, actions = jax.tree.map(
                lambda *x: jnp.stack(x), first, advance(states, None)[1]
            )
        grads, outputs = jdml.grad(compare, has_aux=True)(weights, visited, actions)
        return jax.tree.map(jnp.subtract, weights, grads), visited, outputs

    transition = WEIGHTS[0].T
    _, visited, (new, old) = jdml.jit(train_step, **FLOAT8)(WEIGHTS, WEIGHTS, transition, STATES)
    assert_are_equal_in_float8(new, old, policy(WEIGHTS, visited))
    np.testing.assert_allclose(visited[1], (visited[0] + old[0]) @ transition, atol=1e-4)


@pytest.mark.parametrize("entry_point", ["Trainer", "in the loss", "before a loop"])
def test_a_closed_over_reference_of_a_library_model(entry_point):
    config = TransformerConfig(vocab_size=128, num_layers=1, embed_dim=128, mlp_dim=128)
    with no_mesh():
        model, reference = (Transformer(config, rngs=nnx.Rngs(0)) for _ in range(2))
    graphdef, weights = nnx.split(model)
    tokens = np.random.default_rng(0).integers(128, size=(4, 8))

    def loss_fn(weights, tokens, old=None):
        new = nnx.merge(graphdef, weights)(tokens)
        old = reference(tokens) if old is None else old
        return (new * old).mean(), {"difference": abs(new - old).mean()}

    def train_step(weights, tokens):
        old = reference(tokens) if entry_point == "before a loop" else None
        gradient = jdml.grad(loss_fn, has_aux=True)
        return jax.lax.scan(lambda w, _: gradient(w, tokens, old), weights, length=1)

    if entry_point == "Trainer":
        trainer = jdml.Trainer(weights, loss_fn, optax.sgd(0.1), tokens, **FLOAT8)
        lowered, metrics = trainer.lower(), trainer.step(tokens)
    else:
        step = jdml.jit(train_step, **FLOAT8)
        lowered, (_, metrics) = step.lower(weights, tokens), step(weights, tokens)
    assert "f8E4M3FN" in lowered.as_text()
    assert metrics["difference"] == 0


def test_two_losses_agree_on_the_input_layer_of_a_discriminator():
    def train_step(generator, discriminator, noise):
        def fool(generator):
            fakes = policy(generator, noise)
            scores = policy(discriminator, fakes)
            return scores.mean(), (fakes, scores)

        first, (fakes, scores) = jdml.grad(fool, has_aux=True)(generator)
        second, outputs = jdml.grad(compare, has_aux=True)(discriminator, fakes, scores)
        return first, second, fakes, outputs

    step = jdml.jit(train_step, **FLOAT8)
    *_, fakes, (new, old) = step(WEIGHTS[::-1], WEIGHTS, STATES)
    assert_are_equal_in_float8(new, old, policy(WEIGHTS, fakes))
    assert "after all, as another call does" in str(step.explain())


@pytest.mark.filterwarnings("ignore:.*which JAX computes directly:jdml.NoEffectWarning")
@pytest.mark.parametrize("call", ["in the loss", "before a loop", "under jax.grad"])
def test_a_layer_keeps_16_bits_if_fp8_cannot_reach_one_of_its_calls(call):
    def old_policy(weights, x):
        """Exempts the first of the two hidden layers, and rounds it as bfloat16 does."""
        for i, kernel in enumerate(jax.lax.stop_gradient(weights)):
            if i == 1:
                operands = x.astype(jnp.bfloat16), kernel.astype(jnp.bfloat16)
                x = jnp.matmul(*operands, precision="highest").astype(jnp.float32)
            else:
                x = x @ kernel
            x = jnp.tanh(x) if i < 3 else x
        return x

    def loss_fn(weights, states):
        loss, (new, old) = compare(weights, states, old_policy(weights, states))
        return loss, {"difference": abs(new - old).mean()}

    def train_step(weights, states):
        if call == "under jax.grad":
            states -= 1e-3 * jax.grad(lambda x: policy(weights, x).sum())(states)
        old = (policy if call == "under jax.grad" else old_policy)(weights, states)
        gradient = jdml.grad(compare, has_aux=True)
        _, (new, old) = jax.lax.scan(lambda w, _: gradient(w, states, old), weights, length=1)
        return abs(new - old).mean()

    if call == "in the loss":
        trainer = jdml.Trainer(WEIGHTS, loss_fn, optax.sgd(0.1), STATES, **FLOAT8)
        lowered, difference = trainer.lower(), trainer.step(STATES)["difference"]
    else:
        step = jdml.jit(train_step, **FLOAT8)
        lowered, difference = step.lower(WEIGHTS, STATES), step(WEIGHTS, STATES)
    if call == "under jax.grad":
        # The code outside of the loss keeps float32. Two layers in fp8 would differ by 6 %.
        assert difference < 0.01
        assert "f8E4M3FN" not in lowered.as_text()
    else:
        assert difference == 0
        assert "f8E4M3FN" in lowered.as_text()
