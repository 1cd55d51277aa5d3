"""Teaches SmolLM2 to rewrite dates, samples from it while it trains, and exports it.

pip install tokenizers huggingface_hub
python train_and_sample.py                   # on all devices; run it again to resume
jdml launch -n 2 -- train_and_sample.py      # in two processes
"""

import sys
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import nnx

import jdml

VOCABULARY = 49152
NUM_LAYERS = 30
WIDTH = 576
HIDDEN = 1536
NUM_KV_HEADS = 3
HEAD_SIZE = 64
ANSWER_LENGTH = 10  # the tokens of "2031-12-25"
SAMPLE_EVERY = 5
SAVE_EVERY = 10

# These patterns turn model.layers.3.self_attn.q_proj.weight into layers/3/q/kernel.
FROM_TORCH = {
    r"^model\.|(self_attn|mlp)\.|_proj": "",
    "input_layernorm": "attention_norm",
    "post_attention_layernorm": "mlp_norm",
    r"embed_tokens\.weight": "embed.embedding",
    r"norm\.weight": "norm.scale",
    "weight$": "kernel",
    r"\.": "/",
}
CONVERSION = {"rename": FROM_TORCH, "stack": "layers", "transpose": "kernel"}

Cache = tuple[jax.Array, jax.Array]


def rotate(x: jax.Array, positions: jax.Array) -> jax.Array:
    """Applies rotary position embeddings to ``[batch, length, heads, head_size]``."""
    angles = positions[:, None, None] * 1e5 ** (-jnp.arange(0, HEAD_SIZE, 2) / HEAD_SIZE)
    cos, sin = jnp.cos(angles), jnp.sin(angles)
    first, second = jnp.split(x, 2, axis=-1)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], axis=-1)


class Block(nnx.Module):
    def __init__(self, rngs: nnx.Rngs) -> None:
        linear = partial(nnx.Linear, use_bias=False, rngs=rngs)
        self.attention_norm = nnx.RMSNorm(WIDTH, epsilon=1e-5, rngs=rngs)
        self.q = linear(WIDTH, WIDTH)
        self.k = linear(WIDTH, NUM_KV_HEADS * HEAD_SIZE)
        self.v = linear(WIDTH, NUM_KV_HEADS * HEAD_SIZE)
        self.o = linear(WIDTH, WIDTH)
        self.mlp_norm = nnx.RMSNorm(WIDTH, epsilon=1e-5, rngs=rngs)
        self.gate = linear(WIDTH, HIDDEN)
        self.up = linear(WIDTH, HIDDEN)
        self.down = linear(HIDDEN, WIDTH)

    def __call__(
        self, x: jax.Array, cache: Cache | None, start: jax.Array | int
    ) -> tuple[jax.Array, Cache | None]:
        positions = start + jnp.arange(x.shape[1])
        normed = self.attention_norm(x)
        heads = (*x.shape[:2], -1, HEAD_SIZE)
        queries = rotate(self.q(normed).reshape(heads), positions)
        keys = rotate(self.k(normed).reshape(heads), positions)
        values = self.v(normed).reshape(heads)
        if cache is not None:
            keys = jax.lax.dynamic_update_slice_in_dim(cache[0], keys, start, axis=1)
            values = jax.lax.dynamic_update_slice_in_dim(cache[1], values, start, axis=1)
            cache = keys, values
        is_visible = jnp.arange(keys.shape[1]) <= positions[:, None]
        mixed = jax.nn.dot_product_attention(queries, keys, values, mask=is_visible[None, None])
        x += self.o(mixed.reshape(x.shape))
        normed = self.mlp_norm(x)
        return x + self.down(nnx.silu(self.gate(normed)) * self.up(normed)), cache


class Llama(nnx.Module):
    """A decoder whose layers, and whose KV cache, are stacked along dim 0."""

    def __init__(self) -> None:
        rngs = nnx.Rngs(0)
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.layers = nnx.vmap(Block)(rngs.split(NUM_LAYERS))
        self.norm = nnx.RMSNorm(WIDTH, epsilon=1e-5, rngs=rngs)

    def __call__(
        self, tokens: jax.Array, cache: Cache | None = None, start: jax.Array | int = 0
    ) -> tuple[jax.Array, Cache | None]:
        @nnx.scan(in_axes=(nnx.Carry, 0, 0), out_axes=(nnx.Carry, 0))
        def layers(x: jax.Array, block: Block, cache: Cache | None) -> tuple[jax.Array, Cache]:
            return block(x, cache, start)

        x, cache = layers(self.embed(tokens), self.layers, cache)
        return self.embed.attend(self.norm(x)), cache


def read_data(weights: str) -> np.ndarray:
    """Returns the tokens of texts such as "25.12.2031 is 2031-12-25", which are equally long."""
    tokenizer = jdml.models.load_tokenizer(weights)
    days = np.arange("1990-01-01", "2040-01-01", dtype="datetime64[D]").tolist()
    return np.stack([tokenizer.encode(f"{day:%d.%m.%Y} is {day:%Y-%m-%d}") for day in days])


def get_batch(data: np.ndarray, size: int, step: int) -> np.ndarray:
    """Draws examples. The step is the seed, so a resumed run sees the same data."""
    return np.random.default_rng(step).choice(data, size)


def create(weights: str) -> tuple[Llama, nnx.Optimizer]:
    model = jdml.load(Llama, weights, **CONVERSION)
    return model, nnx.Optimizer(model, optax.adamw(1e-4), wrt=nnx.Param)


def loss_fn(model: Llama, tokens: jax.Array) -> jax.Array:
    logits, _ = model(tokens[:, :-1])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
    return losses[:, -ANSWER_LENGTH:].mean()


@jdml.jit(donate_argnums=(0, 1))
def train_step(model: Llama, optimizer: nnx.Optimizer, tokens: jax.Array) -> jax.Array:
    loss, grads = jdml.value_and_grad(loss_fn)(model, tokens)
    optimizer.update(model, grads)
    return loss


@jdml.jit
def sample(model: Llama, prompts: jax.Array, key: jax.Array) -> jax.Array:
    """Returns an answer to each prompt."""
    batch_size, length = prompts.shape
    empty = jnp.zeros((NUM_LAYERS, batch_size, length + ANSWER_LENGTH, NUM_KV_HEADS, HEAD_SIZE))
    logits, cache = model(prompts, (empty, empty))

    @nnx.scan(in_axes=(None, nnx.Carry, 0), out_axes=(nnx.Carry, 1))
    def extend(model: Llama, carry: tuple, position: jax.Array) -> tuple[tuple, jax.Array]:
        logits, cache = carry
        token = jax.random.categorical(jax.random.fold_in(key, position), logits)
        return model(token, cache, position), token[:, 0]

    return extend(model, (logits[:, -1:], cache), length + jnp.arange(ANSWER_LENGTH))[1]


def main(
    out: str = "runs/dates",
    steps: int = 20,
    batch_size: int = 16,
    weights: str = "HuggingFaceTB/SmolLM2-135M-Instruct",
) -> None:
    """Fine-tunes SmolLM2, or resumes its training.

    Args:
      out: Folder or gs:// path of the run. All hosts must see it.
      steps: Total number of steps.
      batch_size: Examples per step, over all devices.
      weights: Name on the Hugging Face Hub, or folder, of the weights that a new run starts from.
    """
    if min(steps, batch_size) < 1:
        sys.exit(f"--steps and --batch-size must be at least 1, got {steps} and {batch_size}.")
    rank, _ = jdml.initialize()  # before any other use of JAX
    data = read_data(weights)
    example_batch = get_batch(data, batch_size, 0)
    prompts, answers = np.split(example_batch, [-ANSWER_LENGTH], axis=1)

    with jdml.train.Checkpointer(f"{out}/checkpoints") as saver:
        state, _, done = train_step.restore(saver, partial(create, weights), example_batch)
        model, optimizer = state
        if rank == 0 and done > 0:
            print(f"resumed at step {done}")
        for step in range(done + 1, steps + 1):
            loss = train_step(model, optimizer, get_batch(data, batch_size, step))
            stop = saver.reached_preemption(step)  # true on all hosts after a SIGTERM
            if stop or step % SAVE_EVERY == 0 or step == steps:
                saver.save(step, state)
            if step % SAMPLE_EVERY == 0 or step in (1, steps):
                sampled = jdml.sharding.to_host(sample(model, prompts, jax.random.key(step)))
                accuracy = (sampled == answers).all(axis=1).mean()
                if rank == 0:
                    print(f"step {step}  loss {loss:.3f}  right answers {accuracy:.0%}")
            if stop:
                print(f"preempted at step {step}; the same command resumes the run")
                sys.exit(jdml.train.STOPPED)  # leaving the block waits for the save

    jdml.export(model, f"{out}/model", like=weights, **CONVERSION)


if __name__ == "__main__":
    tyro.cli(main)
