"""Trains a diffusion model on handwritten digits, and draws new ones with its moving average (EMA).

The network predicts the velocity on the straight line from noise to an image (flow matching).

pip install scikit-learn
python diffusion.py                      # on all devices; run it again to resume
jdml launch -n 2 -- diffusion.py         # in two processes
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from etils import epath
from flax import nnx
from matplotlib.image import imsave
from sklearn.datasets import load_digits

import jdml

SIDE = 8
NUM_CLASSES = 10
WIDTH = 256
NUM_LAYERS = 3
EMA_DECAY = 0.995
SAMPLING_STEPS = 32
SAVE_EVERY = 500

Batch = dict[str, np.ndarray]


class Block(nnx.Module):
    def __init__(self, rngs: nnx.Rngs) -> None:
        self.norm = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.up = nnx.Linear(WIDTH, 2 * WIDTH, rngs=rngs)
        self.down = nnx.Linear(2 * WIDTH, WIDTH, rngs=rngs)

    def __call__(self, x: jax.Array, condition: jax.Array) -> jax.Array:
        return x + self.down(nnx.silu(self.up(self.norm(x) + condition)))


class Denoiser(nnx.Module):
    """Maps noisy images ``[batch, pixels]``, times ``[batch, 1]`` and labels to velocities."""

    def __init__(self, rngs: nnx.Rngs) -> None:
        self.embed_image = nnx.Linear(SIDE**2, WIDTH, rngs=rngs)
        self.embed_time = nnx.Linear(16, WIDTH, rngs=rngs)
        self.embed_label = nnx.Embed(NUM_CLASSES, WIDTH, rngs=rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(NUM_LAYERS)])
        self.head = nnx.Linear(WIDTH, SIDE**2, rngs=rngs)

    def __call__(self, images: jax.Array, times: jax.Array, labels: jax.Array) -> jax.Array:
        condition = self.embed_time(jnp.cos(times * jnp.arange(16))) + self.embed_label(labels)
        x = self.embed_image(images)
        for block in self.blocks:
            x = block(x, condition)
        return self.head(x)


def read_data() -> Batch:
    """Returns 1,797 flattened images with values from -1 to 1, and their labels."""
    images, labels = load_digits(return_X_y=True)
    return {"image": images.astype(np.float32) / 8 - 1, "label": labels}


def get_batch(data: Batch, size: int, step: int) -> Batch:
    """Draws examples. The step is the seed, so a resumed run sees the same data."""
    rows = np.random.default_rng(step).integers(len(data["label"]), size=size)
    return {name: array[rows] for name, array in data.items()}


def create() -> tuple[Denoiser, Denoiser, nnx.Optimizer, nnx.Rngs]:
    """Returns everything that a step changes, and that a checkpoint must therefore hold."""
    rngs = nnx.Rngs(0)
    model = Denoiser(rngs)
    ema = jax.tree.map(jnp.copy, model)
    optimizer = nnx.Optimizer(model, optax.adamw(1e-3), wrt=nnx.Param)
    return model, ema, optimizer, rngs


def loss_fn(model: Denoiser, rngs: nnx.Rngs, batch: Batch) -> jax.Array:
    images = batch["image"]
    noise = rngs.normal(images.shape)
    times = rngs.uniform((len(images), 1))
    velocity = images - noise
    predicted = model(noise + times * velocity, times, batch["label"])
    return optax.squared_error(predicted, velocity).mean()


@jdml.jit(donate_argnums=(0, 1, 2))
def train_step(
    model: Denoiser, ema: Denoiser, optimizer: nnx.Optimizer, rngs: nnx.Rngs, batch: Batch
) -> jax.Array:
    loss, grads = jdml.value_and_grad(loss_fn)(model, rngs, batch)
    optimizer.update(model, grads)
    weights = nnx.state(model, nnx.Param)
    average = nnx.state(ema, nnx.Param)
    nnx.update(ema, optax.incremental_update(weights, average, 1 - EMA_DECAY))
    return loss


@jdml.jit
def sample(model: Denoiser, labels: jax.Array, key: jax.Array) -> jax.Array:
    """Follows the predicted velocity from noise to one image per label."""

    def euler_step(number: jax.Array, images: jax.Array) -> jax.Array:
        times = jnp.full((len(labels), 1), number / SAMPLING_STEPS)
        return images + model(images, times, labels) / SAMPLING_STEPS

    noise = jax.random.normal(key, (len(labels), SIDE**2))
    return jax.lax.fori_loop(0, SAMPLING_STEPS, euler_step, noise)


def save_picture(images: np.ndarray, path: str) -> None:
    """Writes a grid with one row per class, enlarged four times."""
    tiles = images.reshape(NUM_CLASSES, -1, SIDE, SIDE)
    tiles = np.pad(tiles, ((0, 0), (0, 0), (1, 1), (1, 1)), constant_values=-1)
    grid = np.vstack([np.hstack(row) for row in tiles])
    with epath.Path(path).open("wb") as file:
        imsave(file, np.kron(grid, np.ones((4, 4))), vmin=-1, vmax=1, cmap="gray_r")


def main(out: str = "runs/diffusion", steps: int = 3000, batch_size: int = 128) -> None:
    """Trains a diffusion model, or resumes its training.

    Args:
      out: Folder or gs:// path of the run. All hosts must see it.
      steps: Total number of steps, including those of earlier starts.
      batch_size: Images per step, over all devices.
    """
    if min(steps, batch_size) < 1:
        sys.exit(f"--steps and --batch-size must be at least 1, got {steps} and {batch_size}.")
    rank, _ = jdml.initialize()  # before any other use of JAX
    data = read_data()
    example_batch = get_batch(data, batch_size, 0)

    with jdml.train.Checkpointer(f"{out}/checkpoints") as saver:
        (model, ema, optimizer, rngs), _, done = train_step.restore(saver, create, example_batch)
        if rank == 0 and done > 0:
            print(f"resumed at step {done}")
        for step in range(done + 1, steps + 1):
            loss = train_step(model, ema, optimizer, rngs, get_batch(data, batch_size, step))
            stop = saver.reached_preemption(step)  # true on all hosts after a SIGTERM
            if stop or step % SAVE_EVERY == 0 or step == steps:
                saver.save(step, (model, ema, optimizer, rngs))
                if rank == 0:
                    print(f"step {step}  loss {loss:.3f}")
            if stop:
                print(f"preempted at step {step}; the same command resumes the run")
                sys.exit(jdml.train.STOPPED)  # leaving the block waits for the save

    labels = np.arange(NUM_CLASSES).repeat(16)
    images = sample(ema, labels, jax.random.key(1))
    images = jdml.sharding.to_host(images)  # all processes gather, and one writes
    if rank == 0:
        save_picture(images, f"{out}/samples.png")
        print(f"wrote {out}/samples.png")


if __name__ == "__main__":
    tyro.cli(main)
