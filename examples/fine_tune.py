"""Fine-tunes timm's ResNet-18 on handwritten digits, and exports it for PyTorch.

pip install scikit-learn huggingface_hub
python fine_tune.py                      # on all devices; run it again to resume
jdml launch -n 2 -- fine_tune.py         # in two processes
"""

import sys
from functools import partial

import jax
import numpy as np
import optax
import tyro
from flax import nnx
from sklearn.datasets import load_digits

import jdml

WIDTHS = (64, 128, 256, 512)
NUM_CLASSES = 10
SAVE_EVERY = 25

# These patterns, applied in order, turn layer1.0.bn1.weight into stages/1/0/bn1/scale.
FROM_TORCH = {
    r"^layer(\d)": r"stages.\1",
    r"downsample\.0": "conv3",
    r"downsample\.1": "bn3",
    r"(bn\d)\.weight": r"\1.scale",
    "weight": "kernel",
    "running_": "",
    r"\.": "/",
}
# The head, fc, is new, and Flax's BatchNorm does not count batches.
CONVERSION = {"rename": FROM_TORCH, "transpose": "kernel", "skip": "^fc/|num_batches"}

Batch = dict[str, np.ndarray]


def conv_and_norm(
    inputs: int, outputs: int, size: int, stride: int, rngs: nnx.Rngs
) -> tuple[nnx.Conv, nnx.BatchNorm]:
    # With a stride, Flax's "SAME" pads differently from PyTorch.
    conv = nnx.Conv(
        inputs, outputs, (size, size), stride, padding=size // 2, use_bias=False, rngs=rngs
    )
    return conv, nnx.BatchNorm(outputs, momentum=0.9, rngs=rngs)


class Block(nnx.Module):
    def __init__(self, inputs: int, outputs: int, rngs: nnx.Rngs) -> None:
        self.stride = outputs // inputs
        self.conv1, self.bn1 = conv_and_norm(inputs, outputs, 3, self.stride, rngs)
        self.conv2, self.bn2 = conv_and_norm(outputs, outputs, 3, 1, rngs)
        if self.stride > 1:
            self.conv3, self.bn3 = conv_and_norm(inputs, outputs, 1, self.stride, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        shortcut = self.bn3(self.conv3(x)) if self.stride > 1 else x
        x = nnx.relu(self.bn1(self.conv1(x)))
        return nnx.relu(self.bn2(self.conv2(x)) + shortcut)


class ResNet(nnx.Module):
    """ResNet-18 (He et al., 2015), which maps images ``[batch, height, width, 3]`` to logits."""

    def __init__(self, num_classes: int = NUM_CLASSES, seed: int = 0) -> None:
        rngs = nnx.Rngs(seed)
        inputs = WIDTHS[0]
        self.conv1, self.bn1 = conv_and_norm(3, inputs, 7, 2, rngs)
        self.stages = nnx.Dict()
        for number, width in enumerate(WIDTHS, 1):
            blocks = [Block(inputs, width, rngs), Block(width, width, rngs)]
            self.stages[str(number)] = nnx.List(blocks)
            inputs = width
        self.fc = nnx.Linear(inputs, num_classes, rngs=rngs)

    def __call__(self, images: jax.Array) -> jax.Array:
        x = nnx.relu(self.bn1(self.conv1(images)))
        x = nnx.max_pool(x, (3, 3), (2, 2), ((1, 1), (1, 1)))
        for number in sorted(self.stages):
            for block in self.stages[number]:
                x = block(x)
        return self.fc(x.mean((1, 2)))


def read_data() -> list[Batch]:
    """Returns 1,285 images for training and 512 for validation, enlarged to 32 × 32 × 3."""
    digits = load_digits()
    images = np.kron(digits.images[..., None] / 8 - 1, np.ones((1, 4, 4, 3))).astype(np.float32)
    parts = np.split(np.random.default_rng(0).permutation(len(images)), [-512])
    return [{"image": images[rows], "label": digits.target[rows]} for rows in parts]


def get_batch(data: Batch, size: int, step: int) -> Batch:
    """Draws examples. The step is the seed, so a resumed run sees the same data."""
    rows = np.random.default_rng(step).integers(len(data["label"]), size=size)
    return {name: array[rows] for name, array in data.items()}


def create(weights: str, steps: int) -> tuple[ResNet, nnx.Optimizer]:
    model = jdml.load(ResNet, weights, **CONVERSION)
    tx = optax.adamw(optax.cosine_decay_schedule(3e-3, steps))
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def loss_fn(model: ResNet, batch: Batch) -> jax.Array:
    logits = model(batch["image"])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()


@jdml.jit(donate_argnums=(0, 1))
def train_step(model: ResNet, optimizer: nnx.Optimizer, batch: Batch) -> jax.Array:
    loss, grads = jdml.value_and_grad(loss_fn)(model, batch)
    optimizer.update(model, grads)
    return loss


@jdml.jit
def eval_step(model: ResNet, batch: Batch) -> jax.Array:
    return (model(batch["image"]).argmax(-1) == batch["label"]).mean()


def main(
    out: str = "runs/resnet",
    steps: int = 100,
    batch_size: int = 32,
    weights: str = "timm/resnet18.a1_in1k",
) -> None:
    """Fine-tunes a ResNet-18, or resumes its training.

    Args:
      out: Folder or gs:// path of the run. All hosts must see it.
      steps: Total number of steps, over which the learning rate decays.
      batch_size: Images per step, over all devices.
      weights: Name on the Hugging Face Hub, or folder, of the weights that a new run starts from.
    """
    if min(steps, batch_size) < 1:
        sys.exit(f"--steps and --batch-size must be at least 1, got {steps} and {batch_size}.")
    rank, _ = jdml.initialize()  # before any other use of JAX
    training, validation = read_data()
    example_batch = get_batch(training, batch_size, 0)
    create_state = partial(create, weights, steps)

    with jdml.train.Checkpointer(f"{out}/checkpoints") as saver:
        (model, optimizer), _, done = train_step.restore(saver, create_state, example_batch)
        if rank == 0 and done > 0:
            print(f"resumed at step {done}")
        eval_model = nnx.view(model, use_running_average=True)  # shares the model's variables
        for step in range(done + 1, steps + 1):
            loss = train_step(model, optimizer, get_batch(training, batch_size, step))
            stop = saver.reached_preemption(step)  # true on all hosts after a SIGTERM
            if stop or step % SAVE_EVERY == 0 or step == steps:
                saver.save(step, (model, optimizer))
                accuracy = eval_step(eval_model, validation)
                if rank == 0:
                    print(f"step {step}  loss {loss:.3f}  validation accuracy {accuracy:.1%}")
            if stop:
                print(f"preempted at step {step}; the same command resumes the run")
                sys.exit(jdml.train.STOPPED)  # leaving the block waits for the save

    config = {"num_classes": NUM_CLASSES}
    jdml.export(model, f"{out}/model", like=weights, config=config, **CONVERSION)


if __name__ == "__main__":
    tyro.cli(main)
