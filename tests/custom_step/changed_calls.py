"""The arguments of a step, and the changes that a user can make to them between two calls.

Most changes undo themselves when they are made twice, so that earlier structures come back.
"""

import collections
import dataclasses
import zlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx, struct

from tests.custom_step.programs import normal

Moments = collections.namedtuple("Moments", "first second")
OtherMoments = collections.namedtuple("OtherMoments", "first second")


@struct.dataclass
class Labeled:
    value: Any
    label: str = struct.field(pytree_node=False, default="a")


class Layer(nnx.Module):
    def __init__(self, seed):
        self.kernel = nnx.Param(jnp.asarray(normal(4, 4, seed=seed) / 2))
        self.activation = jnp.tanh

    def __call__(self, x):
        return self.activation(x @ self.kernel[...])


class OtherLayer(Layer):
    pass


class Settings(nnx.Module, pytree=False):
    """Flax classifies these attributes by their values."""

    def __init__(self):
        self.scale = 1.0
        self.sizes = [1, 2]


def statistic(value):
    return nnx.BatchStat(jnp.asarray(np.float32(value)))


class Model(nnx.Module):
    def __init__(self):
        self.first = Layer(0)
        self.second = Layer(1)
        self.dropouts = nnx.List([nnx.Dropout(0.0)])
        self.settings = Settings()
        self.table = jnp.asarray(normal(4))
        self.count = statistic(0)
        self.pair = nnx.Cache({"a": self.table + 1})
        self.by_name = nnx.data({"a": statistic(1), "b": None})
        self.moments = nnx.data(Moments(statistic(2), Labeled(statistic(3))))


def make_step(grad):
    def step(model, held, x, extras, mode="a", **keywords):
        traced = model, held[0], jax.tree.structure(extras), x.dtype, mode, keywords
        checksum = zlib.crc32(describe(*traced).encode()) % 2**31
        grads = grad(lambda model: jnp.mean(model.second(model.first(x)) ** 2))(model)
        params = nnx.state(model, nnx.Param)
        nnx.update(model, jax.tree.map(lambda p, g: p - 0.1 * g, params, grads))
        model.count[...] += 1
        arrays = jax.tree.leaves((nnx.state((model, held[0])), held[1], extras, keywords))
        total = sum((index + 1) * jnp.sum(array) for index, array in enumerate(arrays))
        return model, checksum, total

    return step


def describe(model, teacher, extras, dtype, mode, keywords):
    """Returns all that a trace can see, so that a stale program gives another result."""
    graphdef, state = nnx.split((model, teacher))
    # The definition of a variable would print its metadata in any order.
    nodes = [node for node in graphdef.nodes if not isinstance(node, nnx.graphlib.VariableDef)]
    objects = nodes, graphdef.attributes, jax.tree.structure(state)
    dtypes = dtype, [leaf.dtype for leaf in jax.tree.leaves(state)]
    precision = jax.config.jax_default_matmul_precision
    return repr((objects, dtypes, extras, mode, sorted(keywords), precision))


@dataclasses.dataclass
class Call:
    """The next call of the step."""

    model: Model = dataclasses.field(default_factory=Model)
    teacher: Layer = dataclasses.field(default_factory=lambda: Layer(2))
    x: Any = dataclasses.field(default_factory=lambda: normal(8, 4))
    extras: dict = dataclasses.field(default_factory=lambda: {"a": Labeled(0.5), "b": [1]})
    keywords: dict = dataclasses.field(default_factory=lambda: {"mode": "a", "p": 1.0, "q": 2.0})
    precision: str | None = None

    @property
    def args(self):
        return self.model, (self.teacher, 2.0), self.x, self.extras

    def run(self, step):
        with jax.default_matmul_precision(self.precision):
            return step(*self.args, **self.keywords)


def toggle(owner, name, first, second):
    setattr(owner, name, second if getattr(owner, name) == first else first)


def toggle_key(mapping, key, value):
    if mapping.pop(key, None) is None:
        mapping[key] = value


def toggle_item(items, value):
    if len(items) % 2:
        items.append(value)
    else:
        items.pop()


def eval_or_train(call):
    (call.model.train if call.model.dropouts[0].deterministic else call.model.eval)()


def add_attribute(call):
    if hasattr(call.teacher, "note"):
        del call.teacher.note
    else:
        call.teacher.note = "new"


def swap_layers(call):
    call.model.first, call.model.second = call.model.second, call.model.first


def swap_variables(call):
    first, second = call.model.first, call.model.second
    first.kernel, second.kernel = second.kernel, first.kernel


def tie_layers(call):
    call.model.second = Layer(3) if call.model.second is call.model.first else call.model.first


def tie_arguments(call):
    is_tied = call.teacher.kernel is call.model.first.kernel
    call.teacher.kernel = Layer(4).kernel if is_tied else call.model.first.kernel


def share_an_array(call):
    call.teacher.kernel.set_value(call.model.first.kernel.get_value())


def change_variable_class(call):
    kind = nnx.Cache if type(call.model.count) is nnx.BatchStat else nnx.BatchStat
    call.model.count = kind(call.model.count[...])


def change_metadata(call):
    if call.model.count.has_metadata("tag"):
        call.model.count.del_metadata("tag")
    else:
        call.model.count.set_metadata(tag="new")


def change_tuple_class(call):
    kind = OtherMoments if type(call.model.moments) is Moments else Moments
    call.model.moments = kind(*call.model.moments)


def relabel(labeled):
    return labeled.replace(label="b" if labeled.label == "a" else "a")


def change_node_data(call):
    call.model.moments = call.model.moments._replace(second=relabel(call.model.moments.second))


def make_number_an_array(call):
    """The new value is equal to the old one."""
    settings = call.model.settings
    settings.scale = jnp.ones(()) if isinstance(settings.scale, float) else 1.0


def rename_in_variable(call):
    ((key, value),) = call.model.pair.get_value().items()
    call.model.pair.set_value({"b" if key == "a" else "a": value})


def change_variable_dtype(call):
    variable = call.model.moments.first
    dtype = np.int32 if variable.dtype == np.float32 else np.float32
    variable.set_value(np.asarray(variable.get_value(), dtype))


def swap_keywords(call):
    """Each position keeps its value."""
    names = list(call.keywords)
    names[1], names[2] = names[2], names[1]
    call.keywords = dict(zip(names, call.keywords.values(), strict=True))


def change_batch_dtype(call):
    call.x = call.x.astype(np.float16 if call.x.dtype == np.float32 else np.float32)


STRUCTURE_CHANGES = {
    "eval": eval_or_train,
    "attribute": lambda call: toggle(call.teacher, "activation", jnp.tanh, jnp.sin),
    "new attribute": add_attribute,
    "module class": lambda call: toggle(call.teacher, "__class__", Layer, OtherLayer),
    "tied layers": tie_layers,
    "tied arguments": tie_arguments,
    "nnx.List": lambda call: toggle_item(call.model.dropouts, nnx.Dropout(0.5)),
    "list": lambda call: toggle_item(call.model.settings.sizes, 3),
    "list item": lambda call: call.model.settings.sizes.reverse(),
    "dict": lambda call: toggle_key(call.model.by_name, "c", statistic(4)),
    "None": lambda call: call.model.by_name.update(
        b=() if call.model.by_name["b"] is None else None
    ),
    "variable class": change_variable_class,
    "metadata": change_metadata,
    "tuple class": change_tuple_class,
    "node data": change_node_data,
    "number to array": make_number_an_array,
    "pytree in a variable": rename_in_variable,
    "plain dict": lambda call: toggle_key(call.extras, "c", 2.0),
    "plain list": lambda call: toggle_item(call.extras["b"], 3),
    "plain node data": lambda call: call.extras.update(a=relabel(call.extras["a"])),
    "static argument": lambda call: call.keywords.update(mode=call.keywords["mode"].swapcase()),
    "new keyword": lambda call: toggle_key(call.keywords, "r", 3.0),
    "swapped keywords": swap_keywords,
}

OTHER_CHANGES = {
    "swapped layers": swap_layers,
    "swapped variables": swap_variables,
    "replaced layer": lambda call: setattr(call.model, "first", Layer(5)),
    "replaced variable": lambda call: setattr(call.model.second, "kernel", Layer(6).kernel),
    "replaced array": lambda call: setattr(call.model, "table", jnp.asarray(normal(4, seed=7))),
    "cloned model": lambda call: setattr(call, "model", nnx.clone(call.model)),
    "new value": lambda call: call.model.count.set_value(np.float32(7)),
    "shared array": share_an_array,
    "variable dtype": change_variable_dtype,
    "number": lambda call: call.keywords.update(p=call.keywords["p"] + 1),
    "batch size": lambda call: setattr(call, "x", normal(24 - len(call.x), 4)),
    "batch dtype": change_batch_dtype,
    "configuration": lambda call: toggle(call, "precision", None, "highest"),
}

CHANGES = STRUCTURE_CHANGES | OTHER_CHANGES
