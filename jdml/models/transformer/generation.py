"""Text generation: a single compiled program processes the prompt and samples all tokens."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jdml._typing import PyTree
from jdml.models.transformer.decoder import Cache, Transformer, matrices
from jdml.models.transformer.layers import Dense
from jdml.models.transformer.unstacked import Unstacked, reading, unstack
from jdml.sharding.platforms import platform


def generate(
    model: Transformer,
    prompt: jax.Array,
    num_tokens: int,
    key: jax.Array | None = None,
    temperature: float = 1.0,
    top_k: int | None = None,
    *,
    top_p: float | None = None,
    stop: Sequence[int] = (),
    lengths: Any = None,
) -> jax.Array:
    """Continues prompts, with a cache of keys and values.

    On GPUs and TPUs the float32 kernels of a 16-bit model are converted once, which takes two more
    bytes for each of their elements during the call.

    Args:
      model: the decoder. Call this function inside ``use_rules`` or ``no_mesh``, like the model.
      prompt: int32 [batch, seq] with seq ≥ 1.
      num_tokens: number of tokens to generate.
      key: typed key; may be None at temperature 0.
      temperature: logits are divided by it; 0 selects the most likely token. Other values need no
        new compilation, except when changing between zero and positive.
      top_k: sample only from the ``top_k`` most likely tokens; None for all.
      top_p: sample only from the smallest set of most likely tokens whose total probability is at
        least ``top_p``; None for all.
      stop: ids that end a text. The rest of the text is filled with this id, and generation ends
        when all texts have ended.
      lengths: int [batch], the number of valid ids in each prompt, from the first on; None for all.

    Returns:
      int32 [batch, num_tokens], without the prompt.

    Raises:
      ValueError: an empty prompt, one too long for ``config.max_seq_len`` together with
        ``num_tokens``, a negative temperature, or ``top_k`` outside 1 … vocab_size.
    """
    prompt, first = _right_aligned(model, prompt, num_tokens, lengths)
    sampler, key = _sampler(model.config.vocab_size, key, temperature, top_k, top_p)
    graphdef, params = nnx.split(model)
    ends = jnp.array(list(stop), jnp.int32) if len(stop) else None
    return _generate(
        graphdef, params, prompt, key, sampler, num_tokens, first, ends, unstack(model)
    )


def stream(
    model: Transformer,
    prompt: jax.Array,
    num_tokens: int,
    key: jax.Array | None = None,
    temperature: float = 1.0,
    top_k: int | None = None,
    *,
    top_p: float | None = None,
    stop: Sequence[int] = (),
    lengths: Any = None,
) -> Iterator[np.ndarray]:
    """Yields the tokens of ``generate`` one by one, int32 [batch], until all texts have ended.

    The arguments are those of ``generate``. Each token takes a call of a compiled program.
    """
    prompt, first = _right_aligned(model, prompt, num_tokens, lengths)
    sampler, key = _sampler(model.config.vocab_size, key, temperature, top_k, top_p)
    graphdef, params = nnx.split(_with_narrow_kernels(model))
    unstacked = unstack(model)
    keys = jax.random.split(key, num_tokens)
    capacity = prompt.shape[1] + num_tokens
    token, cache = _prefill(graphdef, params, prompt, first, capacity, keys[0], sampler)
    last, done = np.zeros(prompt.shape[0], np.int32), np.zeros(prompt.shape[0], bool)
    for number, step_key in enumerate(keys):
        if number:
            token, cache = _decode_step(
                graphdef, params, token, cache, step_key, sampler, unstacked
            )
        last = np.where(done, last, np.asarray(token))
        yield last
        done |= np.isin(last, list(stop))
        if done.all():
            return


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class _Sampler:
    """Sampling settings. ``numbers``: temperature and top_p, float32 [2]; the rest are static."""

    numbers: jax.Array
    top_k: int | None = field(metadata={"static": True})
    greedy: bool = field(metadata={"static": True})
    has_top_p: bool = field(metadata={"static": True})

    def __call__(self, logits: jax.Array, key: jax.Array) -> jax.Array:
        """Samples tokens, int32 [batch], from logits, float32 [batch, vocab]."""
        if self.greedy:
            return jnp.argmax(logits, axis=-1).astype(jnp.int32)
        logits = logits / self.numbers[0]
        if self.top_k is None and not self.has_top_p:
            return jax.random.categorical(key, logits).astype(jnp.int32)
        top_logits, ids = jax.lax.top_k(logits, self.top_k or logits.shape[-1])
        if self.has_top_p:
            probs = jax.nn.softmax(top_logits, axis=-1)
            mass_before = jnp.cumsum(probs, axis=-1) - probs  # the most likely token is always kept
            top_logits = jnp.where(mass_before < self.numbers[1], top_logits, -jnp.inf)
        pick = jax.random.categorical(key, top_logits)
        return jnp.take_along_axis(ids, pick[:, None], axis=1)[:, 0].astype(jnp.int32)


def _right_aligned(
    model: Transformer, prompt: jax.Array, num_tokens: int, lengths: Any
) -> tuple[jax.Array, jax.Array | None]:
    """Checks the prompts; returns them aligned at their ends, and the first position of each."""
    config = model.config
    if prompt.ndim != 2 or prompt.shape[1] < 1 or not jnp.issubdtype(prompt.dtype, jnp.integer):
        raise ValueError(
            f"prompt: expected integers [batch, seq ≥ 1], got {prompt.dtype} {prompt.shape}"
        )
    if num_tokens < 1:
        raise ValueError(f"num_tokens must be at least 1, got {num_tokens}")
    length = prompt.shape[1] + num_tokens
    if length > config.max_seq_len:
        raise ValueError(
            f"prompt ({prompt.shape[1]}) + num_tokens ({num_tokens}) = {length} positions, more "
            f"than config.max_seq_len={config.max_seq_len}; shorten one of them"
        )
    if lengths is None:
        return prompt, None
    (batch, seq), is_traced = prompt.shape, isinstance(lengths, jax.core.Tracer)
    counts = lengths if is_traced else np.asarray(lengths)
    if counts.shape != (batch,) or not (is_traced or ((counts >= 1) & (counts <= seq)).all()):
        raise ValueError(f"lengths: expected {batch} integers from 1 to {seq}, got {counts}")
    first = jnp.asarray(seq - counts, jnp.int32)
    return jax.vmap(jnp.roll)(prompt, first), first


def _sampler(
    vocab_size: int,
    key: jax.Array | None,
    temperature: float,
    top_k: int | None,
    top_p: float | None,
) -> tuple[_Sampler, jax.Array]:
    """Checks the settings; returns the sampler and its key."""
    if not temperature >= 0:
        raise ValueError(f"temperature must be at least 0, got {temperature}")
    if top_k is not None and not 1 <= top_k <= vocab_size:
        raise ValueError(f"top_k must lie in 1 … {vocab_size}, got {top_k}")
    if top_p is not None and not 0 < top_p <= 1:
        raise ValueError(f"top_p must lie in (0, 1], got {top_p}")
    greedy = temperature == 0
    if key is None:
        if not greedy:
            raise ValueError(f"key: sampling at temperature {temperature} needs a key")
        key = jax.random.key(0)
    numbers = jnp.array([temperature, 1.0 if top_p is None else top_p], jnp.float32)
    return _Sampler(numbers, top_k, greedy, top_p is not None), key


def _with_narrow_kernels(model: Transformer) -> Transformer:
    """A model with the same results, whose float32 kernels are stored in the compute dtype.

    Otherwise each token would read and convert them again. Frozen kernels that are stored in fewer
    bits stay as they are, and so do those that are used in float32.
    """
    if platform() == "cpu":  # CPUs upcast 16-bit operands in each matmul, so nothing is gained
        return model
    model = nnx.merge(*nnx.split(model), copy=True)
    for _, layer, name, _ in matrices(model):
        kernel = getattr(layer, name)
        # A head with an adapter is merged with the adapter in float32.
        is_merged = layer is model.head and type(layer) is not Dense
        if is_merged or (isinstance(layer, Dense) and layer.matmul != "dtype"):
            continue
        if isinstance(kernel, nnx.Variable) and kernel.dtype == jnp.float32:
            kernel.set_value(kernel.get_value().astype(model.config.compute_dtype))
    return model


def _next_token(
    graphdef: nnx.GraphDef,
    params: PyTree,
    token: jax.Array,
    cache: Cache,
    key: jax.Array,
    sampler: _Sampler,
    unstacked: Unstacked | None,
) -> tuple[jax.Array, Cache]:
    with reading(params, unstacked):
        logits, cache = nnx.merge(graphdef, params).decode(token[:, None], cache)
    return sampler(logits, key), cache


@partial(jax.jit, static_argnames=("graphdef", "capacity"))
def _prefill(
    graphdef: nnx.GraphDef,
    params: PyTree,
    prompt: jax.Array,
    first: jax.Array | None,
    capacity: int,
    key: jax.Array,
    sampler: _Sampler,
) -> tuple[jax.Array, Cache]:
    logits, cache = nnx.merge(graphdef, params).prefill(prompt, capacity, first)
    return sampler(logits, key), cache


_decode_step = jax.jit(_next_token, static_argnames="graphdef", donate_argnames="cache")


@partial(jax.jit, static_argnames=("graphdef", "num_tokens"))
def _generate(
    graphdef: nnx.GraphDef,
    params: PyTree,
    prompt: jax.Array,
    key: jax.Array,
    sampler: _Sampler,
    num_tokens: int,
    first: jax.Array | None,
    ends: jax.Array | None,
    unstacked: Unstacked | None = None,
) -> jax.Array:
    """Prefills the cache and samples the tokens, int32 [batch, num_tokens].

    ``first`` is the position where each right-aligned prompt starts, or None without padding.
    ``ends`` holds the stop ids. Without them a scan samples all tokens; with them a while loop
    exits once all texts have ended. ``unstacked`` optionally has per-layer views of the parameters,
    for decoding on CPUs.
    """
    model = _with_narrow_kernels(nnx.merge(graphdef, params))
    graphdef, params = nnx.split(model)
    keys = jax.random.split(key, num_tokens)
    batch, length = prompt.shape
    logits, cache = model.prefill(prompt, length + num_tokens, first)
    token = sampler(logits, keys[0])

    if ends is None:

        def write(carry: Any, key: jax.Array) -> tuple[Any, jax.Array]:
            token, cache = carry
            token, cache = _next_token(graphdef, params, token, cache, key, sampler, unstacked)
            return (token, cache), token

        _, rest = jax.lax.scan(write, (token, cache), keys[1:])
        return jnp.concatenate([token[:, None], rest.T], axis=1)

    def go_on(carry: Any) -> jax.Array:
        position, _, done, _, _ = carry
        return (position < num_tokens) & ~done.all()

    def add(carry: Any) -> Any:
        position, token, done, cache, text = carry
        new, cache = _next_token(graphdef, params, token, cache, keys[position], sampler, unstacked)
        token = jnp.where(done, token, new)
        # Fill the rest of the text with this token, in case the loop ends here.
        is_remaining = jnp.arange(num_tokens) >= position
        text = jnp.where(is_remaining, token[:, None], text)
        return position + 1, token, done | jnp.isin(token, ends), cache, text

    text = jnp.broadcast_to(token[:, None], (batch, num_tokens))
    carry = (jnp.int32(1), token, jnp.isin(token, ends), cache, text)
    return jax.lax.while_loop(go_on, add, carry)[-1]
