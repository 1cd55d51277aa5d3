"""Positions of tokens, and the rotary angles and windows of the layers.

A token's position (its *place*) can differ from its index in the array: decoding starts at an
offset, packed documents each start at 0, and context parallelism may use zig-zag order. Scanned
layers share one traced body, so settings that differ between layers are returned as arrays that the
scan indexes (``LayerForm``).
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.kernels.attention.context_parallel import attention_axis_size
from jdml.kernels.attention.order import places_in_segments, positions
from jdml.models.attention import unzigzag, zigzag
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.rotary import Rotary, rotary
from jdml.sharding import constrain


class TokenPositions(NamedTuple):
    """The inputs of the rotary embedding.

    Attributes:
      positions: the result of ``places_of``.
      is_long: for LongRoPE, whether each token's text exceeds the original context length.
    """

    positions: jax.Array
    is_long: jax.Array | bool = False


class LayerForm(NamedTuple):
    """Per-layer settings, int32 [num_layers]: index into the rotary tables, and window size."""

    angles: jax.Array
    window: jax.Array


def zigzag_size(config: TransformerConfig, start: jax.Array | int) -> int:
    """Returns the number of devices of the zig-zag order, or 1 if tokens are in text order.

    ``start`` is an array only in decoding, which always uses text order.
    """
    in_order = config.seq_order == "contiguous" or not isinstance(start, int)
    return 1 if in_order else attention_axis_size()


def places_of(
    config: TransformerConfig, seq: int, start: jax.Array | int, segment_ids: jax.Array | None
) -> jax.Array:
    """Returns the position of each token, int32 [seq], counted from ``start``.

    With ``segment_ids``, positions restart in each segment and have shape [batch, 1, seq].
    """
    size = zigzag_size(config, start)
    if segment_ids is None:
        return start + positions(seq, size, "zigzag")
    return constrain(places_in_segments(segment_ids, size), "batch", None)[:, None]


def places_in_texts(
    config: TransformerConfig,
    seq: int,
    start: jax.Array | int,
    segment_ids: jax.Array | None,
    lengths: jax.Array | int | None = None,
) -> TokenPositions:
    """Returns the tokens' positions, and which tokens get LongRoPE's long-context factors.

    ``lengths`` is the total length of each text, an int or int32 [batch]. If None, it is derived
    from the input.
    """
    token_positions, scaling = places_of(config, seq, start, segment_ids), config.rope_scaling
    if scaling is None or scaling.kind != "longrope":
        return TokenPositions(token_positions)
    # LongRoPE takes other angles for all of a text that is longer than the original length.
    if lengths is not None and not isinstance(lengths, int):
        lengths = lengths[:, None, None]
    elif lengths is None and segment_ids is not None and seq > scaling.original_seq_len:
        size = zigzag_size(config, start)
        # Counted from the end of its document, a token's place is the number of tokens after it.
        after = places_in_segments(unzigzag(segment_ids, size)[:, ::-1], 1)[:, ::-1]
        lengths = token_positions + 1 + constrain(zigzag(after, size), "batch", None)[:, None]
    return TokenPositions(
        token_positions, (start + seq if lengths is None else lengths) > scaling.original_seq_len
    )


def segments_of_padding(first: jax.Array, start: jax.Array | int, seq: int) -> jax.Array:
    """Returns segment ids that mark left padding: 0 before position ``first``, otherwise 1.

    The result is int32 [batch, seq] and covers the positions from ``start`` on.
    """
    return (start + jnp.arange(seq) >= first[:, None]).astype(jnp.int32)


def table_of(config: TransformerConfig, places: TokenPositions) -> Rotary | None:
    """Returns the rotary table, or None if no layer uses rotary positions.

    If layers differ, this is the table of the layers without a sliding window.
    """
    if config.positions != "rotary" or not any(config.of_layers("rope_layers")):
        return None
    return _angles(config, places, all(config.has_window))


def _angles(c: TransformerConfig, places: TokenPositions, has_window: bool) -> Rotary:
    if has_window and c.window_rope_base is not None:
        return rotary(places.positions, c.rope_dim, c.window_rope_base)
    return rotary(places.positions, c.rope_dim, c.rope_base, c.rope_scaling, places.is_long)


def forms_of_layers(
    config: TransformerConfig, places: TokenPositions
) -> tuple[Rotary | None, LayerForm | None]:
    """If layers differ, returns all kinds of angles (along a new first dim) and a ``LayerForm``.

    Returns ``(None, None)`` if all layers are equal.
    """
    windows, uses_rope = config.has_window, config.of_layers("rope_layers")
    if len(set(zip(windows, uses_rope, strict=True))) == 1:
        return None, None
    # Indices into the stacked angles below: without a window, with one, and no rotation.
    kinds = [(int(has) if rope else 2) for has, rope in zip(windows, uses_rope, strict=True)]
    no_window = jnp.iinfo(jnp.int32).max
    sizes = [config.window if has else no_window for has in windows]
    form = LayerForm(jnp.array(kinds, jnp.int32), jnp.array(sizes, jnp.int32))
    if config.positions != "rotary" or not any(uses_rope):
        return None, form
    full, local = _angles(config, places, False), _angles(config, places, True)
    identity = Rotary(jnp.ones_like(full.cos), jnp.zeros_like(full.sin))
    return jax.tree.map(lambda *x: jnp.stack(jnp.broadcast_arrays(*x)), full, local, identity), form
