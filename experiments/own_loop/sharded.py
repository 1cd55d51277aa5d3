"""Trains a small decoder with a custom training loop, as Flax's examples do."""

import jax
import optax
import tyro
from flax import nnx

import jdml
from experiments.own_loop.model import Decoder, create_model, get_batch


def create() -> tuple[Decoder, nnx.Optimizer]:
    model = create_model()
    schedule = optax.warmup_constant_schedule(0.0, 1e-3, warmup_steps=20)
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule))
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def loss_fn(model: Decoder, batch: jax.Array) -> jax.Array:
    logits = model(batch[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()


def train_step(model: Decoder, optimizer: nnx.Optimizer, batch: jax.Array) -> jax.Array:
    loss, grads = jdml.value_and_grad(loss_fn)(model, batch)
    optimizer.update(model, grads)
    return loss


def main(num_steps: int, folder: str, mesh: dict[str, int] | None = None) -> None:
    jdml.initialize()
    train = jdml.jit(train_step, mesh, donate_argnums=(0, 1))
    saver = jdml.train.Checkpointer(folder)
    (model, optimizer), _, done = train.restore(saver, create, get_batch(0))
    weights = jax.tree.leaves(nnx.state(model, nnx.Param))
    print(f"a device holds {sum(x.addressable_data(0).nbytes for x in weights)} bytes of weights")
    for step in range(done + 1, num_steps + 1):
        loss = train(model, optimizer, get_batch(step))
        print(f"step {step} loss {loss:.7f}", flush=True)
        stop = saver.reached_preemption(step)
        if stop or step % 10 == 0:
            saver.save(step, (model, optimizer))
        if stop:
            raise SystemExit(jdml.train.STOPPED)


if __name__ == "__main__":
    tyro.cli(main)
