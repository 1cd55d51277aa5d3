"""Generates text with a pretrained model, token by token."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jdml.models.pretrained.tokenizer import Tokenizer
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.generation import stream

_STEP = 64  # prompts are padded to a multiple of this, so that few lengths are compiled
_TORN = "\ufffd"  # decoding gives this for an incomplete UTF-8 character


def write_text(
    model: Transformer,
    tokenizer: Tokenizer,
    prompts: Sequence[str | Sequence[Mapping[str, Any]]],
    num_tokens: int,
    key: jax.Array | int = 0,
    *,
    temperature: float = 1.0,
    top_k: int | None = None,
    top_p: float | None = None,
) -> Iterator[list[str]]:
    """Continues each prompt until the model ends the text, or for ``num_tokens`` tokens.

    Call it inside ``use_rules`` or ``no_mesh``, like the model.

    Args:
      model: the decoder.
      tokenizer: the tokenizer of the model, from ``load_tokenizer``.
      prompts: texts to continue, or conversations (``messages``) to answer.
      num_tokens: largest number of new tokens per prompt.
      key: typed key or seed.
      temperature, top_k, top_p: as for ``generate``.

    Yields:
      The new part of each text. It is ``""`` if a token ends within a character, or if the text has
      ended.

    Raises:
      ValueError: there are no prompts, or a prompt is empty; also as for ``generate`` and
        ``Tokenizer.prompt``.
    """
    if isinstance(prompts, str) or any(isinstance(p, Mapping) for p in prompts):
        raise ValueError("write_text: expected a list of prompts, got a string; put it into a list")
    ids = [tokenizer.encode(p) if isinstance(p, str) else tokenizer.prompt(p) for p in prompts]
    if not ids or min(map(len, ids)) == 0:
        raise ValueError("write_text: expected one or more prompts, none of them empty")
    lengths = [len(prompt_ids) for prompt_ids in ids]
    max_prompt_len = model.config.max_seq_len - num_tokens
    size = max(max(lengths), min(-(-max(lengths) // _STEP) * _STEP, max_prompt_len))
    batch = np.stack([np.pad(prompt_ids, (0, size - len(prompt_ids))) for prompt_ids in ids])
    key = jax.random.key(key) if isinstance(key, int) else key
    generated: list[list[int]] = [[] for _ in ids]
    written = [""] * len(ids)
    ended = [False] * len(ids)
    tokens = stream(
        model,
        jax.numpy.asarray(batch),
        num_tokens,
        key,
        temperature,
        top_k,
        top_p=top_p,
        stop=tokenizer.stop,
        lengths=lengths,
    )
    for row in tokens:
        new_texts = []
        for n, token in enumerate(row.tolist()):
            ended[n] = ended[n] or token in tokenizer.stop
            if not ended[n]:
                generated[n].append(token)
            text = tokenizer.decode(generated[n])
            is_incomplete = text.endswith(_TORN) and not ended[n]
            new_texts.append("" if is_incomplete else text[len(written[n]) :])
            written[n] = written[n] if is_incomplete else text
        yield new_texts
