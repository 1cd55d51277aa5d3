"""Programs that are put together from a framework, a layer, a loss and an optimizer.

Each framework has its own plain loop, which uses nothing of jdml.
Inputs are ``[rows, length, WIDTH]``.
"""

import functools
import itertools
import os
import random
import re

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from tests.trainer.programs import arrays_of

WIDTH, DEPTH = 8, 2
LAYERS = ("dropout", "batch_norm", "convolution", "attention", "recurrent")


def batch_at(number, rows=16, length=4):
    rng = np.random.default_rng(number)
    x, y = rng.normal(size=(2, rows, length, WIDTH)).astype(np.float32)
    return {"x": x, "y": y, "mask": np.arange(length) < rng.integers(0, 5, (rows, 1))}


def key_at(number):
    """The key that a Trainer with ``key=0`` gives to its loss."""
    return jax.random.fold_in(jax.random.split(jax.random.fold_in(jax.random.key(0), number))[0], 0)


@jax.custom_vjp
def clip_gradient(weight):
    return weight


clip_gradient.defvjp(lambda x: (x, None), lambda _, gradient: (gradient.clip(-0.02, 0.02),))


def with_rules(layer, params):
    """Programs with dropout also clip their weights' gradients, by a rule that is not linear."""
    return jax.tree.map(clip_gradient, params) if layer == "dropout" else params


# Losses, from the outputs and the batch


def mean(outputs, batch):
    return jnp.mean((outputs - batch["y"]) ** 2), {"size": jnp.abs(outputs).mean()}


def masked_mean(outputs, batch):
    errors = jnp.mean((outputs - batch["y"]) ** 2, -1)
    loss = jnp.sum(errors * batch["mask"]) / batch["mask"].sum()
    return loss, {"perplexity": jnp.exp(loss / 4)}


def weighted_sum(outputs, batch):
    errors = jnp.mean((outputs - batch["y"][::-1]) ** 2, (1, 2))
    # A flat index picks log-probabilities, and none of those that are -inf.
    log_p = jax.nn.log_softmax(jnp.where(jnp.arange(WIDTH) < 6, outputs[:, 0], -jnp.inf))
    picked = log_p.ravel()[WIDTH * jnp.arange(len(errors)) + batch["mask"].sum(1)]
    return jnp.sum(errors * jnp.arange(len(errors)) - picked) / 100, {"worst": errors.max()}


def contrastive(outputs, batch):
    scores = outputs.mean(1) @ batch["y"].mean(1).T
    return -jnp.diag(jax.nn.log_softmax(scores)).mean(), {}


LOSSES = {x.__name__: x for x in (mean, masked_mean, weighted_sum, contrastive)}


# Optimizers, whose masks are written for the tree of the plain loop


def by_names(function):
    def names(path):
        return jax.tree_util.keystr(path, simple=True, separator="/").split("/")

    return lambda params: jax.tree.map_with_path(lambda path, _: function(names(path)), params)


SGD = optax.sgd(0.1, momentum=0.9)
OPTIMIZERS = {
    "clipped": optax.chain(optax.clip_by_global_norm(0.5), SGD),
    # A large eps, because Adam turns the rounding of a gradient of zero into a whole step.
    "decay_mask": optax.adamw(
        0.03, eps=0.01, weight_decay=1, mask=by_names(lambda x: x[-1] != "bias")
    ),
    "labels": optax.multi_transform(
        {"head": optax.adam(0.03, eps=0.01), "body": SGD},
        by_names(lambda names: "head" if names[0] == "head" else "body"),
    ),
    "multi_steps": optax.MultiSteps(optax.sgd(optax.linear_schedule(0.1, 0.01, 3)), 2),
    "sam": optax.contrib.sam(SGD, optax.chain(optax.contrib.normalize(), optax.sgd(0.1))),
}

FIRST_LAYER = r"(blocks/|Dense_)0/"


def with_frozen(tx):
    """The optimizer of a plain loop that does not train ``FIRST_LAYER``."""
    is_frozen = by_names(lambda names: bool(re.search(FIRST_LAYER, "/".join(names))))
    zero = optax.masked(optax.set_to_zero(), is_frozen)
    return optax.chain(zero, tx, zero)


class Program:
    """A subclass has a framework's own ``jit`` and ``value_and_grad``, its state and its step."""

    def run_plain(self, tx, batches):
        """Returns the loss and metrics of each step, and the last ``(model, optimizer state)``."""
        step = self.jit(self.make_step(tx, self.value_and_grad))
        return self.run(step, self.create_state(tx), batches)

    def alone(self, tx, batches):
        results, (model, _) = self.run_plain(tx, batches)
        return results, model


class Nnx(Program):
    jit, value_and_grad = staticmethod(nnx.jit), staticmethod(nnx.value_and_grad)

    class Net(nnx.Module):
        def __init__(self, layer):
            rngs = nnx.Rngs(0)
            make = {
                "dropout": lambda: nnx.Dropout(0.3, rngs=rngs),
                "batch_norm": lambda: nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs),
                "convolution": lambda: nnx.Conv(WIDTH, WIDTH, 3, rngs=rngs),
                "attention": lambda: nnx.MultiHeadAttention(2, WIDTH, decode=False, rngs=rngs),
                "recurrent": lambda: nnx.RNN(nnx.SimpleCell(WIDTH, WIDTH, rngs=rngs)),
            }[layer]
            self.blocks = nnx.List(
                nnx.Sequential(nnx.Linear(WIDTH, WIDTH, rngs=rngs), jnp.tanh, make())
                for _ in range(DEPTH)
            )
            self.head = nnx.Linear(WIDTH, WIDTH, rngs=rngs)

    def __init__(self, layer, loss):
        self.create, self.layer, self.loss = functools.partial(self.Net, layer), layer, loss

    def loss_fn(self, model, batch):
        graphdef, params, rest = nnx.split(model, nnx.Param, ...)
        model = nnx.merge(graphdef, with_rules(self.layer, params), rest)
        x = batch["x"]
        for block in model.blocks:
            x += block(x)
        return self.loss(model.head(x), batch)

    def create_state(self, tx):
        model = self.create()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def inputs_at(self, number, batch):
        return (batch,)

    def make_step(self, tx, value_and_grad):
        def step(model, optimizer, batch):
            results, gradients = value_and_grad(self.loss_fn, has_aux=True)(model, batch)
            optimizer.update(model, gradients)
            return results

        return step

    def run(self, step, state, batches):
        return [step(*state, batch) for batch in batches], state


class Functional(Program):
    """The loop of Linen and Equinox; ``split`` gives what is trained and a way to put it back."""

    jit, value_and_grad = staticmethod(eqx.filter_jit), staticmethod(eqx.filter_value_and_grad)

    def create_state(self, tx):
        model = self.create()
        return model, tx.init(self.split(model)[0])

    def inputs_at(self, number, batch):
        return batch, key_at(number)

    def make_step(self, tx, value_and_grad):
        def step(model, opt_state, batch, key):
            def objective(params):
                loss, metrics, new = self.loss_fn(join(params), batch, key)
                return loss, (metrics, new)

            params, join = self.split(model)
            (loss, (metrics, new)), gradients = value_and_grad(objective, has_aux=True)(params)
            updates, opt_state = tx.update(gradients, opt_state, params)
            return (
                self.split(new)[1](optax.apply_updates(params, updates)),
                opt_state,
                (loss, metrics),
            )

        return step

    def run(self, step, state, batches):
        results = []
        for number, batch in enumerate(batches):
            *state, result = step(*state, *self.inputs_at(number, batch))
            results.append(result)
        return results, tuple(state)


class Linen(Functional):
    class Net(nn.Module):
        layer: str

        @nn.compact
        def __call__(self, x):
            make = {
                "dropout": lambda: nn.Dropout(0.3, deterministic=False),
                "batch_norm": lambda: nn.BatchNorm(False, momentum=0.5),
                "convolution": lambda: nn.Conv(WIDTH, 3),
                "attention": lambda: nn.MultiHeadAttention(2),
                "recurrent": lambda: nn.RNN(nn.SimpleCell(WIDTH)),
            }[self.layer]
            for _ in range(DEPTH):
                x += make()(jnp.tanh(nn.Dense(WIDTH)(x)))
            return nn.Dense(WIDTH, name="head")(x)

    def __init__(self, layer, loss):
        self.net, self.loss = self.Net(layer), loss

    def create(self):
        return self.net.init(jax.random.key(0), batch_at(0)["x"])

    def loss_fn(self, variables, batch, key):
        seen = variables | {"params": with_rules(self.net.layer, variables["params"])}
        outputs, new = self.net.apply(
            seen, batch["x"], rngs={"dropout": key}, mutable="batch_stats"
        )
        return *self.loss(outputs, batch), variables | new

    def split(self, variables):
        return variables["params"], lambda params: variables | {"params": params}


class Equinox(Functional):
    class Net(eqx.Module):
        blocks: list
        head: eqx.nn.Linear

        def __init__(self, layer):
            make = {
                "dropout": lambda key: eqx.nn.Dropout(0.3),
                "batch_norm": lambda key: eqx.nn.BatchNorm(
                    WIDTH, "rows", momentum=0.5, mode="batch"
                ),
                "convolution": lambda key: eqx.nn.Conv1d(WIDTH, WIDTH, 3, padding=1, key=key),
                "attention": lambda key: eqx.nn.MultiheadAttention(2, WIDTH, key=key),
                "recurrent": lambda key: eqx.nn.GRUCell(WIDTH, WIDTH, key=key),
            }[layer]
            last, *keys = jax.random.split(jax.random.key(0), DEPTH + 1)
            self.blocks = [(eqx.nn.Linear(WIDTH, WIDTH, key=key), make(key)) for key in keys]
            self.head = eqx.nn.Linear(WIDTH, WIDTH, key=last)

    def __init__(self, layer, loss):
        self.layer, self.loss = layer, loss

    def create(self):
        return eqx.nn.make_with_state(self.Net)(self.layer)

    def call(self, layer, x, state, key):
        match self.layer:
            case "dropout":
                return layer(x, key=key), state
            case "batch_norm":
                x, state = layer(x.T, state)
                return x.T, state
            case "convolution":
                return layer(x.T).T, state
            case "attention":
                return layer(x, x, x), state
        return jax.lax.scan(lambda h, row: (layer(row, h),) * 2, jnp.zeros(WIDTH), x)[1], state

    def loss_fn(self, pair, batch, key):
        params, join = self.split(pair)

        def of_row(x, keys):
            model, state = join(with_rules(self.layer, params))
            for (linear, layer), key in zip(model.blocks, keys, strict=True):
                y, state = self.call(layer, jnp.tanh(jax.vmap(linear)(x)), state, key)
                x += y
            return jax.vmap(model.head)(x), state

        keys = jax.random.split(key, (len(batch["x"]), DEPTH))
        outputs, state = jax.vmap(of_row, 0, (0, None), "rows")(batch["x"], keys)
        return *self.loss(outputs, batch), (pair[0], state)

    def split(self, pair):
        params, rest = eqx.partition(pair[0], eqx.is_inexact_array)
        return params, lambda params: (eqx.combine(params, rest), pair[1])


FRAMEWORKS = {"nnx": Nnx, "linen": Linen, "equinox": Equinox}

# With these, a feature is documented to raise an error.
DIFFERING = {
    "accumulate": {"batch_norm"},
    "stages": {"batch_norm"},
    "parameter_server": {"sam", "multi_steps"},  # it refuses these
}


SEED = os.environ.get("JDML_SEED", "0")


def drawn_programs(seed, *features):
    """Greedily takes the program with the most pairs that no earlier one has."""
    everything = itertools.product(FRAMEWORKS, *features)
    programs = [x for x in everything if all(DIFFERING.get(y, set()).isdisjoint(x) for y in x)]
    random.Random(seed).shuffle(programs)
    pairs = {x: set(itertools.combinations(x, 2)) for x in programs}
    missing = set().union(*pairs.values())
    while missing:
        yield (best := max(programs, key=lambda x: len(pairs[x] & missing)))
        missing.difference_update(pairs[best])


def update_error(model, expected, initial):
    """Returns the distance between two trained models, relative to the length of the update."""
    found, wanted, before = (
        np.concatenate([x.ravel() for x in arrays_of(tree) if x.dtype == np.float32])
        for tree in (model, expected, initial)
    )
    return np.linalg.norm(found - wanted) / np.linalg.norm(wanted - before)
