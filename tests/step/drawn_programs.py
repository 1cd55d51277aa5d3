"""Draws a tiny program from a seed, and trains it in the Trainer, in ``jdml.jit`` and in JAX.

A program has two options, a loss, an operation in each layer, and perhaps a short last batch.
"""

import functools
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental.custom_partitioning import custom_partitioning
from rich.console import Console

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.partition.pipeline import gpipe
from jdml.sharding import bytes_per_axis, collectives, make_mesh

NUM_LAYERS = 2
WIDTH = 256  # FSDP leaves smaller kernels whole.
NUM_OUTPUTS = 8
BATCH_SIZE = 16
FLOAT32_TOLERANCE = 1e-3  # for sums in another order
# Unlike Adam, momentum shows a gradient's wrong factor. The clipping never acts. It makes a custom
# step compute the norm that the Trainer always reports.
OPTIMIZER = optax.chain(optax.clip_by_global_norm(1e9), optax.sgd(0.01, momentum=0.9))


class Option(NamedTuple):
    """A setting that both entry points have.

    Attributes:
      axis: A mesh axis of size 2, beside ``data``.
      keywords: The keywords for both entry points.
      method: Runs before the optimizer; ``jdml.jit`` needs workers for it.
      codec: Compresses the mean of the gradients.
      tolerance: The error of a loss, and of the weights relative to their change. None if the
        option changes the result on purpose.
    """

    axis: str | None = None
    keywords: dict[str, Any] | None = None
    method: optax.GradientTransformation | None = None
    codec: Any = None
    tolerance: float | None = FLOAT32_TOLERANCE


# bfloat16 and int8 round to about 8 bits, and float16 to 11 bits.
OPTIONS = {
    "fsdp": Option("fsdp"),
    "model": Option("model"),
    "stage": Option("stage"),
    "gpipe": Option("stage", {"schedule": gpipe(), "micro_batches": 2}),
    "accumulate": Option(keywords={"accumulate": 2}),
    "loss_per_part": Option(keywords={"accumulate": 2, "loss_per_part": True}, tolerance=None),
    "remat": Option(keywords={"remat": "full"}),
    "zero1": Option(keywords={"zero": 1}),
    "zero2": Option(keywords={"zero": 2}),
    "zero3": Option(keywords={"zero": 3}),
    "offload": Option(keywords={"optimizer_memory": "pinned_host"}),
    "bfloat16": Option(keywords={"precision": "bfloat16"}, tolerance=5e-2),
    "float16": Option(keywords={"precision": "float16"}, tolerance=1e-2),
    "fsdp_codec": Option("fsdp", {"fsdp_codec": int8()}, tolerance=5e-2),
    "stage_codec": Option("stage", {"stage_codec": int8()}, tolerance=5e-2),
    "codec": Option(codec=int8(), tolerance=5e-2),
    "workers": Option(method=mean_gradients("data")),
    "feedback": Option(method=mean_gradients("data", error_feedback(int8())), tolerance=5e-2),
    "local_sgd": Option(method=average_params("data", every=2), tolerance=None),
}


def center(x, dim):
    """Mixes the examples if ``dim`` is 0. This function is its own transpose."""
    return x - x.mean(dim, keepdims=True)


def with_itself_as_vjp(function):
    wrapped = jax.custom_vjp(lambda x: function(x))
    wrapped.defvjp(lambda x: (function(x), None), lambda _, cotangent: (function(cotangent),))
    return wrapped


def make_plain(dim, mesh):
    return functools.partial(center, dim=dim)


def make_custom_vjp(dim, mesh):
    return with_itself_as_vjp(make_plain(dim, mesh))


def make_shard_map(dim, mesh):
    def center_shard(x):
        mean = x.mean(dim, keepdims=True)
        return x - (jax.lax.pmean(mean, "data") if dim == 0 else mean)

    return jax.shard_map(center_shard, mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))


def make_custom_partitioning(dim, mesh):
    def partition(mesh, arguments, result):
        rows = () if dim == 0 else arguments[0].sharding.spec[:1]
        sharding = jax.NamedSharding(mesh, jax.P(*rows))
        return mesh, make_plain(dim, mesh), sharding, (sharding,)

    kernel = custom_partitioning(lambda x: center(x, dim))
    kernel.def_partition(
        partition, sharding_rule="b d -> b d", need_replication_factors=("bd"[dim],)
    )
    return with_itself_as_vjp(kernel)


def make_pure_callback(dim, mesh):
    def on_host(x):
        return center(np.asarray(x, np.float32), dim).astype(x.dtype)

    def call(x):
        result = jax.ShapeDtypeStruct(x.shape, x.dtype)
        return jax.pure_callback(on_host, result, x, vmap_method="sequential")

    return with_itself_as_vjp(call)


OPERATIONS = {
    "plain": make_plain,
    "custom_vjp": make_custom_vjp,
    "shard_map": make_shard_map,
    "custom_partitioning": make_custom_partitioning,
    "pure_callback": make_pure_callback,
}


def mean_error(outputs, batch):
    return jnp.mean((outputs - batch["y"]) ** 2)


def summed_error(outputs, batch):
    return jnp.sum((outputs - batch["y"]) ** 2) / 100


def masked_error(outputs, batch):
    mask = batch["y"] > 0
    return jnp.sum(mask * (outputs - batch["y"]) ** 2) / mask.sum()


def contrastive_loss(outputs, batch):
    return -jnp.diagonal(jax.nn.log_softmax(outputs @ batch["y"].T)).mean()


LOSSES = {
    "mean": mean_error,
    "sum": summed_error,
    "masked": masked_error,
    "contrastive": contrastive_loss,
}


class Program(NamedTuple):
    """What a seed draws. Each name is a key of one of the tables above."""

    options: tuple[str, ...]
    operation: str = "plain"
    mixes_examples: bool = False
    loss: str = "mean"
    scans: bool = False
    last_batch_size: int = BATCH_SIZE

    def __str__(self):
        operation = f"{'mixing' if self.mixes_examples else 'rowwise'}_{self.operation}"
        layers = "scan" if self.scans else "loop"
        return "-".join([*self.options, operation, self.loss, layers, str(self.last_batch_size)])

    def collect(self, field):
        """Returns the values that the options set for a field of ``Option``."""
        values = [getattr(OPTIONS[name], field) for name in self.options]
        return [value for value in values if value is not None]

    @property
    def keywords(self):
        return functools.reduce(dict.__or__, self.collect("keywords"), {})

    @property
    def mesh(self):
        sizes = dict.fromkeys(["data", *self.collect("axis")], 2)
        return make_mesh(sizes, devices=jax.devices()[: 2 ** len(sizes)])

    @property
    def has_stages(self):
        return "stage" in self.collect("axis")

    @property
    def has_micro_batches(self):
        return self.has_stages or "accumulate" in self.keywords

    @property
    def has_workers(self):
        return bool(self.collect("method"))

    @property
    def has_conflict(self):
        """Whether one option would override the other."""
        num_keywords = sum(map(len, self.collect("keywords")))
        num_exchanges = len(self.collect("method") + self.collect("codec"))
        return num_keywords > len(self.keywords) or num_exchanges > 1


def draw_program(seed):
    generator = random.Random(seed)
    while True:
        program = Program(
            options=tuple(generator.sample(list(OPTIONS), 2)),
            operation=generator.choice(["plain", *OPERATIONS]),
            mixes_examples=generator.random() < 0.3,
            loss=generator.choice(["mean", "mean", *LOSSES]),
            scans=generator.random() < 0.5,
            last_batch_size=generator.choice([BATCH_SIZE] * 3 + [12, 6, 5]),
        )
        if not program.has_conflict:
            return program


def draw_array(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def make_weights(program):
    kernels = draw_array(0, NUM_LAYERS, WIDTH, WIDTH) / WIDTH**0.5
    return {
        "layers": kernels if program.scans else list(kernels),
        "head": draw_array(1, WIDTH, NUM_OUTPUTS) / WIDTH**0.5,
    }


def make_batches(program):
    batches = []
    for seed, size in (2, BATCH_SIZE), (4, program.last_batch_size):
        batches.append(
            {"x": draw_array(seed, size, WIDTH), "y": draw_array(seed + 1, size, NUM_OUTPUTS)}
        )
    return batches


def make_loss(program, mesh):
    operation = OPERATIONS[program.operation](0 if program.mixes_examples else 1, mesh)

    def apply_layer(x, kernel):
        return x + jnp.tanh(operation(x @ kernel))

    def loss_fn(weights, batch):
        x = batch["x"]
        if program.scans:
            x, _ = jax.lax.scan(lambda *inputs: (apply_layer(*inputs), None), x, weights["layers"])
        else:
            x = functools.reduce(apply_layer, weights["layers"], x)
        return LOSSES[program.loss](x @ weights["head"], batch)

    return loss_fn


def make_optimizer(program):
    methods = program.collect("method")
    if "local_sgd" in program.options:
        return optax.chain(OPTIMIZER, *methods)
    return optax.chain(*methods, OPTIMIZER)


def make_train_step(value_and_grad, loss_fn, optimizer):
    def train_step(weights, opt_state, batch):
        loss, grads = value_and_grad(loss_fn)(weights, batch)
        updates, opt_state = optimizer.update(grads, opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state, loss

    return train_step


def flatten(tree):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(tree))])


class StepResult(NamedTuple):
    loss: float
    weights: np.ndarray


class Training(NamedTuple):
    """The steps that have run, and the refusal of the next one.

    Attributes:
      sent_bytes: What a device sends in the first step, apart from ``restacked_bytes``.
      restacked_bytes: What it sends to move layers to their stages, and their gradients back.
    """

    steps: list[StepResult]
    refusal: str = ""
    sent_bytes: int = 0
    restacked_bytes: int = 0


class InTrainer:
    def __init__(self, program, batch):
        optimizer = make_optimizer(program)
        for codec in program.collect("codec"):
            optimizer = optax.chain(mean_gradients("data", codec), optimizer)
        self._trainer = jdml.Trainer(
            make_weights(program),
            make_loss(program, program.mesh),
            optimizer,
            batch,
            mesh=program.mesh,
            console=Console(quiet=True),
            **program.keywords,
        )
        self.lowered = self._trainer.lower()

    def train(self, batch):
        loss = self._trainer.step(batch)["loss"]
        return StepResult(float(loss), flatten(self._trainer.model))


class InJit:
    def __init__(self, program, batch):
        optimizer = make_optimizer(program)
        weights = make_weights(program)
        self._step = jdml.jit(
            make_train_step(jdml.value_and_grad, make_loss(program, program.mesh), optimizer),
            mesh=program.mesh,
            workers="data" if program.has_workers else None,
            codec=next(iter(program.collect("codec")), None),
            # The Trainer's default. The trace cannot tell paired examples from classes.
            sample_dims={"batch": 0} if program.loss == "contrastive" else None,
            donate_argnums=(0, 1),
            console=Console(quiet=True),
            **program.keywords,
        )
        self._state = self._step.init(lambda: (weights, optimizer.init(weights)), batch)
        self.lowered = self._step.lower(*self._state, batch)

    def train(self, batch):
        *self._state, loss = self._step(*self._state, batch)
        weights, _ = self._step.consensus(tuple(self._state))
        return StepResult(float(np.mean(loss)), flatten(weights))  # Workers have a loss each.


def count_bytes(listed):
    return sum(bytes_per_axis(listed, unknown_count=1).values())


def train(entry_point: Callable[..., Any], program: Program) -> Training:
    """Trains until the batches end, or until ``InTrainer`` or ``InJit`` refuses one."""
    batches = make_batches(program)
    training = Training([])
    try:
        entry = entry_point(program, batches[0])
        listed = collectives(entry.lowered.compile(), program.mesh)
        restacked = count_bytes(x for x in listed if (x.kind, x.axes) == ("all-to-all", ("stage",)))
        training = Training([], "", count_bytes(listed) - restacked, restacked)
        for batch in batches:
            training.steps.append(entry.train(batch))
    except (ValueError, NotImplementedError) as error:  # JAX raises the second for some callbacks.
        return training._replace(refusal=str(error))
    return training


def train_on_one_device(program: Program) -> Training:
    loss_fn = make_loss(program._replace(operation="plain"), None)
    step = jax.jit(make_train_step(jax.value_and_grad, loss_fn, OPTIMIZER))
    weights = make_weights(program)
    opt_state = OPTIMIZER.init(weights)
    steps = []
    for batch in make_batches(program):
        weights, opt_state, loss = step(weights, opt_state, batch)
        steps.append(StepResult(float(loss), flatten(weights)))
    return Training(steps)
