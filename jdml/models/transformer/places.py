"""Positions of tokens, and the rotary angles and windows of the layers."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.models.attention import unzigzag, zigzag
from jdml.models.attention.context_parallel import attention_axis_size
from jdml.models.attention.order import places_in_segments, positions
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.rotary import Rotary, rotary
from jdml.sharding import constrain


class TokenPositions(NamedTuple):
    """The result of ``places_of``, and whether the text of each token is long (LongRoPE)."""

    positions: jax.Array
    is_long: jax.Array | bool = False


class LayerForm(NamedTuple):
    """Settings that differ between layers, int32 [num_layers]: kind of angles, and window."""

    angles: jax.Array
    window: jax.Array


def zigzag_size(config: TransformerConfig, start: jax.Array | int) -> int:
    """The number of devices for which tokens are in zig-zag order; 1 with a cache (``start``)."""
    in_order = config.seq_order == "contiguous" or not isinstance(start, int)
    return 1 if in_order else attention_axis_size()


def places_of(
    config: TransformerConfig, seq: int, start: jax.Array | int, segment_ids: jax.Array | None
) -> jax.Array:
    """Positions from ``start`` on, int32 [seq]; with segments, within these, [batch, 1, seq]."""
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
    """``places_of`` in texts of these lengths, int or int32 [batch]; None for the input's."""
    found, scaling = places_of(config, seq, start, segment_ids), config.rope_scaling
    if scaling is None or scaling.kind != "longrope":
        return TokenPositions(found)
    # LongRoPE takes other angles for all of a text that is longer than the original length.
    if lengths is not None and not isinstance(lengths, int):
        lengths = lengths[:, None, None]
    elif lengths is None and segment_ids is not None and seq > scaling.original_seq_len:
        size = zigzag_size(config, start)
        # Counted from the end of its document, a token's place is the number of tokens after it.
        after = places_in_segments(unzigzag(segment_ids, size)[:, ::-1], 1)[:, ::-1]
        lengths = found + 1 + constrain(zigzag(after, size), "batch", None)[:, None]
    return TokenPositions(
        found, (start + seq if lengths is None else lengths) > scaling.original_seq_len
    )


def segments_of_padding(first: jax.Array, start: jax.Array | int, seq: int) -> jax.Array:
    """Segments of the positions from ``start`` on, int32 [batch, seq]: 0 before ``first``, or 1."""
    return (start + jnp.arange(seq) >= first[:, None]).astype(jnp.int32)


def table_of(config: TransformerConfig, places: TokenPositions) -> Rotary | None:
    """The angles of all layers; if layers differ, of those without a window. None for no angles."""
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
    windows, turns = config.has_window, config.of_layers("rope_layers")
    if len(set(zip(windows, turns, strict=True))) == 1:
        return None, None
    # Indices into the stacked angles below: without a window, with one, and no rotation.
    kinds = [(int(has) if turn else 2) for has, turn in zip(windows, turns, strict=True)]
    no_window = jnp.iinfo(jnp.int32).max
    sizes = [config.window if has else no_window for has in windows]
    form = LayerForm(jnp.array(kinds, jnp.int32), jnp.array(sizes, jnp.int32))
    if config.positions != "rotary" or not any(turns):
        return None, form
    wide, local = _angles(config, places, False), _angles(config, places, True)
    still = Rotary(jnp.ones_like(wide.cos), jnp.zeros_like(wide.sin))
    return jax.tree.map(lambda *x: jnp.stack(jnp.broadcast_arrays(*x)), wide, local, still), form
