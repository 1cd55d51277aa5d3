"""Trains a small GPT on the bytes of a text, and lets it continue a prompt.

python language_model.py                      # on all devices; run it again to resume
jdml launch -n 2 -- language_model.py         # in two processes
"""

import sys
from pydoc_data.topics import topics

import jax
import numpy as np
import optax
import tyro
from etils import epath
from flax import nnx

import jdml

VOCAB_SIZE = 256
WIDTH = 128
NUM_HEADS = 4
NUM_LAYERS = 2
LENGTH = 64
SAVE_EVERY = 250


class Layer(nnx.Module):
    """Causal attention and an MLP, each after a norm."""

    def __init__(self, width: int, rngs: nnx.Rngs) -> None:
        self.attention_norm = nnx.LayerNorm(width, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(NUM_HEADS, width, decode=False, rngs=rngs)
        self.mlp_norm = nnx.LayerNorm(width, rngs=rngs)
        self.up = nnx.Linear(width, 4 * width, rngs=rngs)
        self.down = nnx.Linear(4 * width, width, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.attention(self.attention_norm(x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.dropout(self.down(nnx.gelu(self.up(self.mlp_norm(x)))))


class Decoder(nnx.Module):
    """Maps tokens ``[batch, length]`` to the logits of each next token."""

    def __init__(self, width: int, length: int, rngs: nnx.Rngs) -> None:
        self.embed = nnx.Embed(VOCAB_SIZE, width, rngs=rngs)
        self.positions = nnx.Embed(length, width, rngs=rngs)
        self.layers = nnx.List([Layer(width, rngs) for _ in range(NUM_LAYERS)])
        self.norm = nnx.LayerNorm(width, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens) + self.positions.embedding[...]
        for layer in self.layers:
            x = layer(x)
        return self.embed.attend(self.norm(x))


def read_data(file: str | None) -> list[np.ndarray]:
    """Returns 95% of the text's bytes for training, and the rest for validation."""
    if file is None:
        paragraphs = "\n".join(topics.values()).split("\n\n")
        text = "\n\n".join(dict.fromkeys(paragraphs)).encode()  # without repeated paragraphs
    elif epath.Path(file).exists():
        text = epath.Path(file).read_bytes()
    else:
        sys.exit(f"--text: {file} does not exist; give the path of a text file.")
    num_held_out = len(text) // 20
    if num_held_out <= LENGTH:
        sys.exit(f"{file} has {len(text)} bytes; give a text of at least {20 * (LENGTH + 1)}.")
    return np.split(np.frombuffer(text, np.uint8), [-num_held_out])


def get_batch(tokens: np.ndarray, size: int, step: int) -> np.ndarray:
    """Draws windows of the text. The step is the seed, so a resumed run sees the same data."""
    starts = np.random.default_rng(step).integers(len(tokens) - LENGTH, size=(size, 1))
    return tokens[starts + np.arange(LENGTH + 1)].astype(np.int32)


def create() -> tuple[Decoder, nnx.Optimizer]:
    model = Decoder(WIDTH, LENGTH, nnx.Rngs(0))
    schedule = optax.warmup_constant_schedule(0.0, 3e-3, warmup_steps=100)
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule))
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param)


def loss_fn(model: Decoder, batch: jax.Array) -> jax.Array:
    logits = model(batch[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:]).mean()


@jdml.jit(donate_argnums=(0, 1))
def train_step(model: Decoder, optimizer: nnx.Optimizer, batch: jax.Array) -> jax.Array:
    loss, grads = jdml.value_and_grad(loss_fn)(model, batch)
    optimizer.update(model, grads)
    return loss


@jdml.jit
def eval_step(model: Decoder, batch: jax.Array) -> jax.Array:
    return loss_fn(model, batch)


@jdml.jit
def next_token(model: Decoder, window: jax.Array, key: jax.Array) -> jax.Array:
    logits = model(window)[0, -1]
    return jax.random.categorical(key, logits / 0.5)  # a low temperature makes fewer typos


def generate(model: Decoder, prompt: np.ndarray, num_tokens: int = 200) -> str:
    """Continues a prompt of at least ``LENGTH`` tokens."""
    tokens = prompt.tolist()
    for key in jax.random.split(jax.random.key(0), num_tokens):
        window = np.array([tokens[-LENGTH:]], np.int32)
        tokens.append(int(next_token(model, window, key)))
    return bytes(tokens[-num_tokens:]).decode(errors="replace")


def main(
    out: str = "runs/language_model",
    steps: int = 1500,
    batch_size: int = 16,
    text: str | None = None,
) -> None:
    """Trains a language model, or resumes its training.

    Args:
      out: Folder or gs:// path of the run. All hosts must see it.
      steps: Total number of steps, including those of earlier starts.
      batch_size: Sequences per step, over all devices.
      text: File or gs:// path of a text. The default is Python's built-in help.
    """
    if min(steps, batch_size) < 1:
        sys.exit(f"--steps and --batch-size must be at least 1, got {steps} and {batch_size}.")
    rank, _ = jdml.initialize()  # before any other use of JAX
    training, validation = read_data(text)
    example_batch = get_batch(training, batch_size, 0)
    validation_batch = get_batch(validation, 8 * batch_size, 0)

    with jdml.train.Checkpointer(f"{out}/checkpoints") as saver:
        (model, optimizer), _, done = train_step.restore(saver, create, example_batch)
        if rank == 0 and done > 0:
            print(f"resumed at step {done}")
        eval_model = nnx.view(model, deterministic=True)  # the same weights, without dropout
        for step in range(done + 1, steps + 1):
            loss = train_step(model, optimizer, get_batch(training, batch_size, step))
            stop = saver.reached_preemption(step)  # true on all hosts after a SIGTERM
            if stop or step % SAVE_EVERY == 0 or step == steps:
                saver.save(step, (model, optimizer))
                validation_loss = eval_step(eval_model, validation_batch)
                if rank == 0:
                    print(f"step {step}  loss {loss:.3f}  validation loss {validation_loss:.3f}")
            if stop:
                print(f"preempted at step {step}; the same command resumes the run")
                sys.exit(jdml.train.STOPPED)  # leaving the block waits for the save

    sample = generate(eval_model, validation[:LENGTH])  # all processes compute, and one prints
    if rank == 0:
        print(f"generated text:\n{sample}")


if __name__ == "__main__":
    tyro.cli(main)
