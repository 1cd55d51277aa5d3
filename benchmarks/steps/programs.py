"""The programs. Each uses only public names, and returns the losses of three steps."""

import json
import runpy
import sys
from collections.abc import Callable
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jdml
from benchmarks.steps import models
from jdml.aggregate import average_params, consensus_admm, mean_gradients, parameter_server
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.partition import pipeline

NUM_STEPS = 3
DATA = {"data": 8}
FSDP = {"fsdp": 8}
HYBRID = {"data": 2, "fsdp": 4}
STAGES = {"data": 2, "stage": 4}
SGD = optax.sgd(0.5, momentum=0.9)  # Adam would hide a wrong scale of the gradients.


def batches(rows: int = 64) -> list[dict[str, np.ndarray]]:
    return [models.batch_at(number, rows) for number in range(NUM_STEPS)]


def local_sgd():
    return optax.chain(SGD, average_params("data", every=2))


def quantized_mean():
    return optax.chain(mean_gradients("data", error_feedback(int8())), SGD)


def own_mesh():
    return jax.make_mesh((4, 2), ("x", "y"), (jax.sharding.AxisType.Auto,) * 2)


def trainer(mesh, tx=SGD, loss=models.loss, create=models.weights, rows=64, **options):
    data = batches(rows)
    trainer = jdml.Trainer(create(), loss, tx, data[0], mesh=mesh, **options)
    return [trainer.step(batch)["loss"] for batch in data]


def trainer_fit(tx):
    data = batches()
    jdml.Trainer(models.weights, models.loss, tx, data[0], mesh=DATA).fit(data, "run", NUM_STEPS)
    return logged_losses()


def trainer_private():
    data = models.batch_at(0, 256)
    sampler = jdml.train.PoissonSampler(data, 32, multiple_of=8, insecure_seed=0)
    samples = [next(sampler) for _ in range(NUM_STEPS)]
    privacy = jdml.train.Privacy(0.1, 1.0, 32, insecure_seed=0)
    trainer = jdml.Trainer(models.weights, models.loss, SGD, samples[0], mesh=DATA, privacy=privacy)
    return [trainer.step(sample)["loss"] for sample in samples]


def trainer_evaluate():
    data = batches()
    trainer = jdml.Trainer(models.Network, models.network_loss, SGD, data[0], mesh=HYBRID)
    return [trainer.evaluate(batch)["loss"] for batch in data]


def trainer_predict():
    data = batches()
    trainer = jdml.Trainer(models.Network, models.network_loss, SGD, data[0], mesh=HYBRID)
    return [np.square(trainer.predict(batch["x"])) for batch in data]


def train_step(tx, loss, value_and_grad):
    def step(params, opt_state, batch):
        value, grads = value_and_grad(loss)(params, batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, value

    return step


def loop(step, state, data):
    """Runs a step that returns its new state, followed by the loss."""
    losses = []
    for batch in data:
        *state, value = jax.block_until_ready(step(*state, batch))
        losses.append(value)
    return losses


def jit(mesh, tx=SGD, loss=models.loss, rows=64, **options):
    data = batches(rows)
    function = train_step(tx, loss, jdml.value_and_grad)
    step = jdml.jit(function, mesh=mesh, donate_argnums=(0, 1), **options)

    def create():
        params = jax.tree.map(jnp.asarray, models.weights())
        return params, tx.init(params)

    state = step.init(create, data[0]) if "workers" in options else create()
    return loop(step, state, data)


def jit_nnx():
    @jdml.jit(mesh=HYBRID, donate_argnums=(0, 1))
    def step(model, optimizer, batch):
        value, grads = jdml.value_and_grad(models.network_loss)(model, batch)
        optimizer.update(model, grads)
        return value

    model = models.Network()
    optimizer = nnx.Optimizer(model, SGD, wrt=nnx.Param)
    return [jax.block_until_ready(step(model, optimizer, batch)) for batch in batches()]


def jit_two_losses():
    @jdml.jit(mesh=FSDP, donate_argnums=(0, 1))
    def step(teacher, student, batch):
        first, grads = jdml.value_and_grad(models.loss)(teacher, batch)
        teacher = optax.tree.add_scale(teacher, -0.5, grads)
        batch = batch | {"y": models.forward(teacher, batch["y"])}
        second, grads = jdml.value_and_grad(models.loss)(student, batch)
        return teacher, optax.tree.add_scale(student, -0.5, grads), first + second

    return loop(step, (models.weights(), models.weights()), batches())


def jit_evaluate():
    step = jdml.jit(models.loss, mesh=HYBRID)
    return [jax.block_until_ready(step(models.weights(), batch)) for batch in batches()]


def jit_step():
    function = train_step(SGD, models.loss, jax.value_and_grad)
    step = jdml.sharding.jit_step(function, HYBRID, jdml.sharding.infer_fsdp(), donate=True)
    params = models.weights()
    return loop(step, (params, SGD.init(params)), batches())


def make_step(mesh, tx=SGD, loss=models.keyed_loss, create=models.weights, **options):
    init_state, step = jdml.train.make_step(loss, tx, mesh, **options)
    results = loop(step, [init_state(create())], batches())
    return [metrics["loss"] for metrics in results]


def make_step_in_backward():
    exchange = mean_gradients("data", int8())
    return make_step(DATA, SGD, models.scanned_loss, models.stacked_weights, in_backward=exchange)


def make_step_pipeline():
    def head_loss(others, x, batch, key):
        return jnp.mean((models.head(others, x) - batch["y"]) ** 2), {}

    mesh = jdml.make_mesh(STAGES)
    pipe = pipeline.pipeline(
        lambda others, batch, key: batch["x"],
        lambda layer, x, batch, key: models.block(layer, x),
        head_loss,
        mesh,
        num_layers=models.NUM_LAYERS,
        micro_batches=4,
    )
    params = pipe.arrange(models.stacked_weights())
    specs = pipe.specs(jax.tree.map(lambda _: jax.P(), models.stacked_weights()))
    return make_step(mesh, SGD, pipe, lambda: params, specs=specs)


def command(options: str):
    np.save("tokens.npy", np.random.default_rng(0).zipf(1.5, 20_000).astype(np.uint16) % 64)
    common = f"""
        --data tokens.npy --vocab-size 64 --out run --steps {NUM_STEPS} --batch 16 --seq-len 16
        --model.num-layers 2 --model.embed-dim 32 --model.head-dim 8 --model.mlp-dim 64
        --optimizer sgd --learning-rate 0.1 --schedule.warmup-steps 0 --holdout 0
        --sample-tokens 0 --eval-batches 1 --simulate 8
    """
    sys.argv = ["jdml", "train", *common.split(), *options.split()]
    try:
        runpy.run_module("jdml", run_name="__main__")
    except SystemExit as error:
        if error.code:
            raise
    return logged_losses()


def logged_losses() -> list[float]:
    file = next(file for file in Path("run").rglob("metrics.jsonl") if file.parent.name != "report")
    rows = map(json.loads, file.read_text("utf-8").splitlines())
    return [row["loss"] for row in rows if "loss" in row]


# With 64 rows, FSDP exchanges activations; it gathers the weights only for larger batches.
PROGRAMS: dict[str, Callable[[], list]] = {
    "trainer/data": lambda: trainer(DATA),
    "trainer/fsdp": lambda: trainer(FSDP, rows=2048),
    "trainer/tensor": lambda: trainer({"data": 2, "fsdp": 2, "model": 2}),
    "trainer/planned": lambda: trainer(None),
    "trainer/memory": lambda: trainer(None, rows=4096, memory=6e6),
    "trainer/micro_batches": lambda: trainer(DATA, rows=4096, memory=11e6, remat="none"),
    "trainer/accumulate": lambda: trainer(HYBRID, loss=models.masked_loss, accumulate=4),
    "trainer/batch_norm": lambda: trainer(DATA, SGD, models.network_loss, models.Network),
    "trainer/ema": lambda: trainer(FSDP, ema=0.9),
    "trainer/frozen": lambda: trainer(FSDP, frozen="^layers/[01]/"),
    "trainer/float16": lambda: trainer(DATA, precision="float16"),
    "trainer/bfloat16": lambda: trainer(FSDP, precision="bfloat16"),
    "trainer/zero1": lambda: trainer(DATA, zero=1),
    "trainer/zero2": lambda: trainer(DATA, zero=2, accumulate=2),
    "trainer/offload": lambda: trainer(FSDP, optimizer_memory="pinned_host"),
    "trainer/fsdp_codec": lambda: trainer(FSDP, rows=2048, fsdp_codec=int8()),
    "trainer/stages": lambda: trainer(STAGES),
    "trainer/stages_fsdp": lambda: trainer(
        {"fsdp": 4, "stage": 2}, micro_batches=4, schedule=pipeline.gpipe()
    ),
    "trainer/int8": lambda: trainer(HYBRID, quantized_mean()),
    "trainer/int8_contrastive": lambda: trainer(DATA, quantized_mean(), models.contrastive_loss),
    "trainer/local_sgd": lambda: trainer(DATA, local_sgd(), models.network_loss, models.Network),
    "trainer/local_sgd_fit": lambda: trainer_fit(local_sgd()),
    "trainer/admm": lambda: trainer(HYBRID, consensus_admm(SGD, "data", rho=0.1, every=2)),
    "trainer/server": lambda: trainer(DATA, parameter_server(SGD, "data")),
    "trainer/privacy": trainer_private,
    "trainer/skip_not_finite": lambda: trainer(DATA, skip_not_finite=True),
    "trainer/own_mesh": lambda: trainer(own_mesh(), axis_roles={"x": "fsdp", "y": "model"}),
    "trainer/evaluate": trainer_evaluate,
    "trainer/predict": trainer_predict,
    "jit/plain": lambda: jit(None),
    "jit/fsdp": lambda: jit(FSDP, rows=2048),
    "jit/tensor": lambda: jit({"data": 2, "fsdp": 2, "model": 2}),
    "jit/accumulate": lambda: jit(HYBRID, loss=models.masked_loss, accumulate=4),
    "jit/nnx": jit_nnx,
    "jit/codec": lambda: jit(HYBRID, codec=int8()),
    "jit/workers": lambda: jit(HYBRID, local_sgd(), workers="data"),
    "jit/two_losses": jit_two_losses,
    "jit/memory": lambda: jit(None, rows=4096, memory=6e6),
    "jit/micro_batches": lambda: jit(DATA, rows=4096, memory=11e6, remat="none"),
    "jit/evaluate": jit_evaluate,
    "make_step/workers": lambda: make_step(DATA, local_sgd()),
    "make_step/accumulate": lambda: make_step(DATA, accumulate=4),
    "make_step/in_backward": make_step_in_backward,
    "make_step/pipeline": make_step_pipeline,
    "jit_step/fsdp": jit_step,
    "command/sync": lambda: command("--mesh.data 8 --optimizer adamw --learning-rate 0.01"),
    "command/diloco": lambda: command("--mesh.data 8 --method diloco --every 2"),
    "command/fsdp": lambda: command("--mesh.data 2 --mesh.fsdp 4"),
    "command/stages": lambda: command("--mesh.data 4 --mesh.stage 2"),
    "command/memory": lambda: command("--mesh.data 8 --batch 64 --seq-len 64 --mesh.memory 0.002"),
}
