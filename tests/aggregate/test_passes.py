"""How often a step reads or writes the parameters, counted in its compiled program."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jdml.aggregate import average_params, consensus_admm
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int4
from jdml.sharding import global_batch, make_mesh
from jdml.sharding.programs.hlo import get_callees, parse, parse_arrays
from jdml.train import make_step

SIDE, WORKERS = 64, 8
MOVE_NOTHING = {"parameter", "constant", "get-tuple-element", "tuple", "bitcast", "iota"}
MOVE_INSIDE = {"conditional", "call", "while"}


def moved(frame):
    """Bytes that a computation reads and writes with the cheapest branch of every conditional, and
    the most that one other branch adds. A fusion reads each operand once."""
    total, most, inside = 0, 0, {}
    for this in frame.computation.instructions.values():
        for name, role in get_callees(this):
            if role in ("branch", "call", "body"):
                inside.setdefault(this.name, []).append(moved(frame.enter(this, name)))
        if this.opcode in MOVE_INSIDE:
            least = min(x for x, _ in inside[this.name])
            total += least
            most = max([most, *(x + more - least for x, more in inside[this.name])])
        elif this.opcode not in MOVE_NOTHING:
            types = [this.type, *(frame.look_up(x).type for x in this.operands)]
            total += sum(x.num_bytes for text in types for x in parse_arrays(text))
    return total, most


def loss(params, batch):
    return jnp.mean(jnp.square(jnp.tanh(batch @ params["a"]) @ params["b"]))


@pytest.mark.slow
def test_a_step_without_exchange_passes_over_parameters_as_plain_training_does():
    # The shapes differ, so that the program does not confuse the matrices.
    params = {"a": jnp.ones((SIDE, SIDE)), "b": jnp.ones((SIDE, SIDE + 1))}
    size = sum(x.nbytes for x in params.values())
    adamw = optax.adamw(1e-3)

    def passes(lowered):
        return [x / size for x in moved(parse(lowered.compile()).entry_frame)]

    def plain_step(state, batch):
        updates, moments = adamw.update(jax.grad(loss)(state[0], batch), state[1], state[0])
        return optax.apply_updates(state[0], updates), moments

    state, row = (params, adamw.init(params)), jnp.ones((1, SIDE))
    plain, _ = passes(jax.jit(plain_step, donate_argnums=0).lower(state, row))

    mesh = make_mesh({"data": WORKERS})
    diloco = average_params("data", 2, optax.sgd(0.7, momentum=0.9, nesterov=True))
    init, step = make_step(lambda p, x, key: (loss(p, x), {}), optax.chain(adamw, diloco), mesh)
    batch = global_batch(jnp.ones((WORKERS, SIDE)), mesh)
    alone, exchange = passes(step.lower(init(params), batch))
    # The tolerance is for counters and the loss.
    assert alone == pytest.approx(plain, rel=0.01)
    # The distance from the anchor (3), its sum (2) and mean (2), the momentum (3), the anchor (4),
    # and its copy (2).
    assert exchange < 16.1


SGD, ADAMW = optax.sgd(1e-3, momentum=0.9), optax.adamw(1e-3)
# Each ADMM with its inner optimizer, and the passes that it adds: every moment reads x, z and u.
ADMM = {
    "SGD, int4": (consensus_admm(SGD, "data", every=2, codec=error_feedback(int4())), SGD, 3),
    "SGD, given rho": (consensus_admm(SGD, "data", rho=1.0, every=2), SGD, 3),
    "AdamW": (consensus_admm(ADAMW, "data", every=2), ADAMW, 6),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ADMM)
def test_between_rounds_admm_only_adds_the_reads_of_its_penalty(name):
    """Copying an array of the weights' size, or storing a temporary one, would add two passes."""
    params = {"a": jnp.ones((2 * SIDE, 4 * SIDE)), "b": jnp.ones((4 * SIDE, 2 * SIDE + 1))}
    size, mesh = sum(x.nbytes for x in params.values()), make_mesh({"data": WORKERS})
    tx, inner, added = ADMM[name]

    def plain_step(state, batch):
        updates, moments = inner.update(jax.grad(loss)(state[0], batch), state[1], state[0])
        return optax.apply_updates(state[0], updates), moments

    def passes(lowered):
        return moved(parse(lowered.compile()).entry_frame)[0] / size

    # With one sample per worker, XLA would compute the gradients inside the update.
    state, rows = (params, inner.init(params)), jnp.ones((2, 2 * SIDE))
    plain = passes(jax.jit(plain_step, donate_argnums=0).lower(state, rows))
    init, step = make_step(lambda p, x, key: (loss(p, x), {}), tx, mesh)
    batch = global_batch(jnp.ones((2 * WORKERS, 2 * SIDE)), mesh)
    assert passes(step.lower(init.abstract(params), batch)) < plain + added + 0.1
