"""Small samplers as users write them, each with a training step for the same model."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from benchmarks.sampling import programs
from jdml.sharding.multihost.arrays import put_local_shards

VOCABULARY, WIDTH, LENGTH, NEW = 64, 32, 4, 6
PROMPTS = np.random.default_rng(0).integers(0, VOCABULARY, (8, LENGTH), np.int32)
LLAMA = programs.Llama(2, WIDTH, 64, 4, 4, 8, VOCABULARY, "float32")


class Sampler(NamedTuple):
    create: Callable[[], Any]
    sample: Callable[..., Any]
    batch: Any = PROMPTS


def draw(shapes):
    generator = np.random.default_rng(1)
    return jax.tree.map(lambda x: jnp.asarray(generator.normal(0, 0.3, x.shape), x.dtype), shapes)


def shard(tree, mesh):
    """Shards each array's last dim over `fsdp`, in place for an NNX model."""

    def place(array):
        is_even = array.ndim > 1 and array.shape[-1] % mesh.shape["fsdp"] == 0
        spec = jax.P(*[None] * (array.ndim - 1), "fsdp") if is_even else jax.P()
        return put_local_shards(array, jax.NamedSharding(mesh, spec))

    if isinstance(tree, nnx.Module):
        nnx.update(tree, jax.tree.map(place, nnx.state(tree)))
        return tree
    return jax.tree.map(lambda leaf: place(leaf) if eqx.is_array(leaf) else leaf, tree)


def llama():
    return Sampler(lambda: draw(LLAMA.shapes()), lambda w, x: LLAMA.generate(w, x, NEW))


def until_done():
    """A while loop, which passes the weights in its carry and skips finished batches."""

    def sample(weights, prompts):
        cache = LLAMA.empty_cache(len(prompts), LENGTH + NEW)
        token, cache = LLAMA.next_token(weights, prompts, cache, 0)
        tokens = jnp.zeros((len(prompts), NEW), jnp.int32)

        def extend(state):
            weights, number, token, cache, tokens = state
            tokens = tokens.at[:, number].set(token[:, 0])
            token, cache = jax.lax.cond(
                number < NEW - 2,
                lambda: LLAMA.next_token(weights, token, cache, LENGTH + number),
                lambda: (token, cache),
            )
            return weights, number + 1, token, cache, tokens

        def goes_on(state):
            return (state[1] < NEW) & (state[2] != 0).any()

        return jax.lax.while_loop(goes_on, extend, (weights, 0, token, cache, tokens))[-1]

    return llama()._replace(sample=sample)


class Block(nnx.Module):
    def __init__(self, rngs):
        self.norm = nnx.LayerNorm(WIDTH, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(4, WIDTH, decode=False, keep_rngs=False, rngs=rngs)
        self.up = nnx.LoRALinear(WIDTH, 64, lora_rank=2, rngs=rngs)
        self.down = nnx.Linear(64, WIDTH, rngs=rngs)

    def __call__(self, x, decode):
        mask = None if decode else nnx.make_causal_mask(x[..., 0])
        x += self.attention(self.norm(x), mask=mask, decode=decode)
        return x + self.down(nnx.gelu(self.up(x)))


class Decoder(nnx.Module):
    """Scanned layers with Flax's own cache, tied embeddings and a random stream."""

    def __init__(self):
        rngs = nnx.Rngs(0)
        self.embed = nnx.Embed(VOCABULARY, WIDTH, rngs=rngs)
        self.layers = nnx.vmap(Block)(rngs.split(2))
        self.rngs = nnx.Rngs(sampling=1)

    def __call__(self, tokens, decode=False):
        @nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        @nnx.remat
        def layers(x, block):
            return block(x, decode)

        return self.embed.attend(layers(self.embed(tokens), self.layers))

    def init_cache(self, batch_size):
        nnx.vmap(lambda block: block.attention.init_cache((batch_size, NEW, WIDTH)))(self.layers)

    def next_token(self, token):
        return jax.random.categorical(self.rngs.sampling(), self(token, decode=True))


def nnx_decoder():
    def sample(model, prompts):
        decoder = nnx.clone(model)
        decoder.init_cache(len(prompts))
        decoder.rngs = nnx.Rngs(sampling=model.rngs.sampling())

        @nnx.scan(in_axes=nnx.Carry, out_axes=(nnx.Carry, 1), length=NEW)
        def extend(carry):
            decoder, token = carry
            token = decoder.next_token(token)
            return (decoder, token), token[:, 0]

        return extend((decoder, prompts[:, :1]))[1]

    return Sampler(Decoder, sample)


class LinenBlock(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        x += nn.MultiHeadDotProductAttention(4, decode=True)(nn.RMSNorm()(x))
        return x + nn.Dense(WIDTH)(nn.relu(nn.WeightNorm(nn.Dense(64))(x))), None


class LinenDecoder(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        axes = {"params": 1, "cache": 0}
        layers = nn.scan(LinenBlock, axes, split_rngs={"params": True}, length=2)
        return nn.Dense(VOCABULARY)(layers()(nn.Embed(VOCABULARY, WIDTH)(tokens), None)[0])


def linen_decoder():
    model = LinenDecoder()

    def initialize(batch_size):
        return model.init(jax.random.key(0), jnp.zeros((batch_size, NEW), jnp.int32))

    def sample(params, prompts):
        def extend(carry, _):
            token, cache = carry
            logits, new = model.apply({"params": params, "cache": cache}, token, mutable="cache")
            return (logits.argmax(-1), new["cache"]), token[:, 0]

        shapes = jax.eval_shape(lambda: initialize(len(prompts))["cache"])
        empty = jax.tree.map(jnp.zeros_like, shapes)
        return jax.lax.scan(extend, (prompts[:, :1], empty), length=NEW)[1].T

    return Sampler(lambda: jax.jit(initialize, static_argnums=0)(1)["params"], sample)


def equinox_rollout():
    def sample(policy, observations):
        def act(observation, key):
            action = policy(observation) + jax.random.normal(key, (8,))
            return jnp.tanh(observation + action), action

        keys = jax.random.split(jax.random.key(0), NEW)
        return jax.vmap(lambda observation: jax.lax.scan(act, observation, keys)[1])(observations)

    observations = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)
    return Sampler(lambda: eqx.nn.MLP(8, 8, WIDTH, 2, key=jax.random.key(0)), sample, observations)


def episodes():
    """A mapped while loop, in which each example stops at its own time, and writes to a Ref."""

    def sample(policy, observations):
        def play(observation):
            def act(state):
                number, observation, history = state
                observation = jnp.tanh(observation + policy(observation))
                return number + 1, observation, history.at[number].set(observation)

            start = 0, observation, jnp.zeros((NEW, 8))
            length = 1 + observation.argmax() % NEW
            return jax.lax.while_loop(lambda state: state[0] < length, act, start)[-1]

        total = jax.new_ref(jnp.zeros((len(observations), NEW, 8)))

        def repeat(number, observations):
            total[...] += jax.vmap(play)(observations)
            return -observations

        jax.lax.fori_loop(0, 2, repeat, observations)
        return jax.freeze(total)

    return equinox_rollout()._replace(sample=sample)


def diffusion():
    program = programs.denoise(num_patches=4, num_layers=2, width=48, num_steps=5)

    def create():
        return jax.tree.map(lambda weight: weight / 3, draw(program.weights))

    return Sampler(create, program.function, PROMPTS[:, 0])


def grouped_queries():
    """Fewer key heads than devices, and a batch that they do not divide."""
    model = dataclasses.replace(LLAMA, num_heads=6, num_kv_heads=3)
    return Sampler(
        lambda: draw(model.shapes()), lambda w, x: model.generate(w, x, NEW), PROMPTS[:3]
    )


SAMPLERS = [
    llama,
    until_done,
    nnx_decoder,
    linen_decoder,
    equinox_rollout,
    episodes,
    diffusion,
    grouped_queries,
]
