"""Common layers of real models, in plain JAX without annotations.

Activations have the shape ``(examples, *positions, features)``, or ``(nodes, features)`` in a
graph. The *spatial dims* are those over which convolutions, pooling and windows extend: all
position dims, except for the frames of a video.

To add a block, write a function from a ``Site`` to a ``Layer``, add it to ``BLOCKS``, and name it
in ``KINDS`` of ``programs.py``. This changes the programs that the seeds of these kinds draw.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from benchmarks.zoo.model import Weight, vector, weight
from jdml._typing import PyTree

Shape = tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Site:
    """The input of a layer, and the sizes that all layers of a program share.

    Attributes:
      shape: The shape of the input.
      num_spatial_dims: The number of spatial dims, which directly precede the features.
      itemsize: The bytes of one element of an activation.
      window: The side of an attention window.
      head_dim: The features of an attention head.
      edges_per_node: The mean degree of a graph, or the number of neighbors of a point.
    """

    shape: Shape
    num_spatial_dims: int
    itemsize: int
    window: int
    head_dim: int
    edges_per_node: int

    @property
    def width(self) -> int:
        return self.shape[-1]

    @property
    def rows(self) -> int:
        """The number of feature vectors in the whole batch."""
        return math.prod(self.shape[:-1])

    @property
    def num_bytes(self) -> int:
        return self.rows * self.width * self.itemsize

    @property
    def leading(self) -> Shape:
        """The sizes of the dims before the spatial ones."""
        return self.shape[: -1 - self.num_spatial_dims]

    @property
    def spatial(self) -> Shape:
        return self.shape[len(self.leading) : -1]

    def downsampled(self, stride: int, width: int) -> Shape:
        return (*self.leading, *(size // stride for size in self.spatial), width)


class Layer(NamedTuple):
    """A layer for one shape of input, with rough costs for the whole batch.

    Attributes:
      weights: A tree of ``Weight``.
      apply: ``(params, x, batch) -> y``.
      shape: The shape of the result.
      saved_bytes: What the layer adds to the peak memory of a step without recomputation.
      multiply_adds: Those of the forward pass.
    """

    weights: PyTree
    apply: Callable[[PyTree, jax.Array, PyTree], jax.Array]
    shape: Shape
    saved_bytes: float
    multiply_adds: float = 0


def embedding(site: Site, vocabulary: int, width: int) -> Layer:
    """Looks up tokens; ``site`` describes them as having one feature."""
    table = weight((vocabulary, width), inputs=1)
    shape = site.downsampled(1, width)
    return Layer(table, lambda w, x, batch: w[x], shape, math.prod(shape) * site.itemsize)


def linear(site: Site, width: int) -> Layer:
    shape = site.downsampled(1, width)
    size = math.prod(shape)
    kernel = weight((site.width, width))
    return Layer(kernel, lambda w, x, batch: x @ w, shape, size * site.itemsize, size * site.width)


def merge_patches(site: Site, patch: int, width: int) -> Layer:
    """Projects the concatenated features of each patch, as ViT and Swin do."""
    shape = site.downsampled(patch, width)
    size = math.prod(shape)
    inputs = patch**site.num_spatial_dims * site.width

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        return _partition(x, site, patch).reshape(*shape[:-1], inputs) @ w

    saved_bytes = site.num_bytes + size * site.itemsize
    return Layer(weight((inputs, width)), apply, shape, saved_bytes, size * inputs)


def convolution(site: Site, width: int, side: int = 3, stride: int = 1, groups: int = 1) -> Layer:
    """A convolution and a GELU. The frames of a video are folded into the examples."""
    shape = site.downsampled(stride, width)
    size = math.prod(shape)
    kernel = weight((*[side] * site.num_spatial_dims, site.width // groups, width))
    letters = "DHW"[-site.num_spatial_dims :]

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        y = jax.lax.conv_general_dilated(
            x.reshape(-1, *site.spatial, site.width),
            w,
            window_strides=(stride,) * site.num_spatial_dims,
            padding="SAME",
            dimension_numbers=(f"N{letters}C", f"{letters}IO", f"N{letters}C"),
            feature_group_count=groups,
        )
        return jax.nn.gelu(y).reshape(shape)

    multiply_adds = size * math.prod(kernel.shape[:-1])
    return Layer(kernel, apply, shape, 3 * size * site.itemsize, multiply_adds)


def mlp(site: Site) -> Layer:
    hidden = 4 * site.width
    weights = {"up": weight((site.width, hidden)), "down": weight((hidden, site.width))}

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        return x + jax.nn.gelu(x @ w["up"]) @ w["down"]

    return Layer(weights, apply, site.shape, 11 * site.num_bytes, _count_dense(site, weights))


def norm(site: Site, over_batch: bool) -> Layer:
    axes = tuple(range(len(site.shape) - 1)) if over_batch else -1

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        normalized = jax.nn.standardize(x.astype(jnp.float32), axes)
        return normalized.astype(x.dtype) * (1 + w)

    return Layer(vector(site.width), apply, site.shape, site.num_bytes)


def attention(site: Site, is_causal: bool = False) -> Layer:
    """Attends over all spatial dims, which in a video is within each frame."""
    length = math.prod(site.spatial)

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        return _attend(w, x.reshape(-1, length, site.width), is_causal).reshape(x.shape)

    return _make_attention_layer(site, apply, length)


def window_attention(site: Site) -> Layer:
    length = site.window**site.num_spatial_dims

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        windows = _partition(x, site, site.window)
        attended = _attend(w, windows.reshape(-1, length, site.width))
        return _join(attended.reshape(windows.shape), site)

    return _make_attention_layer(site, apply, length)


def time_attention(site: Site) -> Layer:
    """Attends across the frames of a video, separately for each position in a frame."""
    num_frames = site.shape[1]

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        tracks = jnp.moveaxis(x, 1, -2)
        attended = _attend(w, tracks.reshape(-1, num_frames, site.width))
        return jnp.moveaxis(attended.reshape(tracks.shape), -2, 1)

    return _make_attention_layer(site, apply, num_frames)


def pool(site: Site, is_max: bool) -> Layer:
    window = (*[1] * len(site.leading), *[2] * site.num_spatial_dims, 1)

    def apply(w: None, x: jax.Array, batch: PyTree) -> jax.Array:
        if is_max:
            return jax.lax.reduce_window(x, -jnp.inf, jax.lax.max, window, window, "VALID")
        sums = jax.lax.reduce_window(x, 0.0, jax.lax.add, window, window, "VALID")
        return sums / math.prod(window)

    return Layer(None, apply, site.downsampled(2, site.width), site.num_bytes / 2)


def roll(site: Site) -> Layer:
    """Mixes each position with a shifted one, as shifted windows and token shifts do."""
    axes = tuple(range(len(site.leading), len(site.shape) - 1))

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        return x + jnp.roll(x, site.window // 2, axes) @ w

    return _make_square_layer(site, apply, copies=2)


def cumsum(site: Site) -> Layer:
    """Adds the running mean of a sequence."""

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        counts = jnp.arange(1, x.shape[1] + 1, dtype=x.dtype)
        return x + (jnp.cumsum(x, axis=1) / counts[:, None]) @ w

    return _make_square_layer(site, apply, copies=3)


def recurrence(site: Site) -> Layer:
    """The gated linear recurrence ``h[t] = a[t] h[t - 1] + (1 - a[t]) x[t]`` along dim 1."""

    def combine(earlier: PyTree, later: PyTree) -> PyTree:
        return earlier[0] * later[0], later[0] * earlier[1] + later[1]

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        decay = jax.nn.sigmoid(x @ w)
        _, states = jax.lax.associative_scan(combine, (decay, (1 - decay) * x), axis=1)
        return x + states

    return _make_square_layer(site, apply, copies=7)


def fourier(site: Site) -> Layer:
    """Filters the lowest frequencies of each feature, beside a pointwise matmul."""
    axes = tuple(range(len(site.leading), len(site.shape) - 1))
    modes = [min(size // 2 + 1, 16) for size in site.spatial]
    low = (..., *map(slice, modes), slice(None))
    local = weight((site.width, site.width))
    weights = {"local": local, "filter": weight((2, *modes, site.width), inputs=2)}

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        spectrum = jnp.fft.rfftn(x.astype(jnp.float32), axes=axes)
        filtered = spectrum[low] * jax.lax.complex(*w["filter"].astype(jnp.float32))
        spectrum = jnp.zeros_like(spectrum).at[low].set(filtered)
        smooth = jnp.fft.irfftn(spectrum, site.spatial, axes=axes)
        return jax.nn.gelu(smooth.astype(x.dtype) + x @ w["local"])

    saved_bytes = 2 * site.num_bytes + 8 * site.rows * site.width
    return Layer(weights, apply, site.shape, saved_bytes, _count_dense(site, local))


def message_passing(site: Site) -> Layer:
    """Computes a message from both ends of each edge, and sums the messages of each receiver."""
    message = weight((2 * site.width, site.width))
    update = weight((site.width, site.width), inputs=site.width * site.edges_per_node)

    def apply(w: PyTree, x: jax.Array, batch: PyTree) -> jax.Array:
        ends = jnp.concatenate([x[batch["senders"]], x[batch["receivers"]]], axis=-1)
        messages = jax.nn.silu(ends @ w["message"])
        return x + jax.ops.segment_sum(messages, batch["receivers"], len(x)) @ w["update"]

    saved_bytes = (2 + 4 * site.edges_per_node) * site.num_bytes
    multiply_adds = site.edges_per_node * _count_dense(site, message)
    weights = {"message": message, "update": update}
    return Layer(weights, apply, site.shape, saved_bytes, multiply_adds)


def neighbor_mean(site: Site) -> Layer:
    """Averages a function of the differences between each point and its given neighbors."""

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        neighbors = jax.vmap(lambda points, indices: points[indices])(x, batch["neighbors"])
        return x + jax.nn.gelu((neighbors - x[:, :, None]) @ w).mean(2)

    layer = _make_square_layer(site, apply, copies=1 + 3 * site.edges_per_node)
    return layer._replace(multiply_adds=site.edges_per_node * layer.multiply_adds)


def global_pool(site: Site, reduce: Callable[..., jax.Array]) -> Layer:
    """Gates each position by a summary of its example, as squeeze-and-excitation does."""
    axes = tuple(range(1, len(site.shape) - 1))

    def apply(w: jax.Array, x: jax.Array, batch: PyTree) -> jax.Array:
        return x * jax.nn.sigmoid(reduce(x, axes, keepdims=True) @ w)

    return Layer(weight((site.width, site.width)), apply, site.shape, site.num_bytes)


class Block(NamedTuple):
    """Builds a layer, whose spatial dims must be multiples of its stride or its window."""

    build: Callable[[Site], Layer]
    stride: int = 1
    has_windows: bool = False


BLOCKS = {
    "mlp": Block(mlp),
    "layer_norm": Block(functools.partial(norm, over_batch=False)),
    "batch_norm": Block(functools.partial(norm, over_batch=True)),
    "attention": Block(attention),
    "causal_attention": Block(functools.partial(attention, is_causal=True)),
    "window_attention": Block(window_attention, has_windows=True),
    "frame_attention": Block(attention),
    "time_attention": Block(time_attention),
    "conv": Block(lambda site: convolution(site, site.width)),
    "strided_conv": Block(lambda site: convolution(site, 2 * site.width, stride=2), stride=2),
    "depthwise_conv": Block(lambda site: convolution(site, site.width, 5, groups=site.width)),
    "max_pool": Block(functools.partial(pool, is_max=True), stride=2),
    "mean_pool": Block(functools.partial(pool, is_max=False), stride=2),
    "patch_merging": Block(lambda site: merge_patches(site, 2, 2 * site.width), stride=2),
    "roll": Block(roll),
    "cumsum": Block(cumsum),
    "recurrence": Block(recurrence),
    "fourier": Block(fourier),
    "message_passing": Block(message_passing),
    "neighbor_mean": Block(neighbor_mean),
    "global_max": Block(functools.partial(global_pool, reduce=jnp.max)),
    "global_mean": Block(functools.partial(global_pool, reduce=jnp.mean)),
}


def _count_dense(site: Site, weights: PyTree) -> int:
    """The multiply-adds of applying each of the weights to each feature vector."""
    return site.rows * sum(math.prod(kernel.shape) for kernel in jax.tree.leaves(weights))


def _make_square_layer(site: Site, apply: Callable[..., jax.Array], copies: int) -> Layer:
    """A layer with one square matrix, which saves ``copies`` arrays of its input's size."""
    kernel = weight((site.width, site.width))
    return Layer(kernel, apply, site.shape, copies * site.num_bytes, _count_dense(site, kernel))


def _make_attention_layer(site: Site, apply: Callable[..., jax.Array], length: int) -> Layer:
    num_heads = max(site.width // site.head_dim, 1)
    projection = weight((site.width, num_heads, site.head_dim), inputs=site.width)
    weights: dict[str, Weight] = dict.fromkeys("qkv", projection)
    weights["out"] = weight((num_heads, site.head_dim, site.width))
    num_scores = site.rows * num_heads * length
    saved_bytes = 7 * site.num_bytes + num_scores * (4 + 2 * site.itemsize)
    multiply_adds = _count_dense(site, weights) + 2 * num_scores * site.head_dim
    return Layer(weights, apply, site.shape, saved_bytes, multiply_adds)


def _attend(w: PyTree, x: jax.Array, is_causal: bool = False) -> jax.Array:
    q, k, v = (jnp.einsum("btd,dhe->bthe", x, w[name]) for name in "qkv")
    heads = jax.nn.dot_product_attention(q, k, v, is_causal=is_causal)
    return x + jnp.einsum("bthe,hed->btd", heads, w["out"])


def _partition(x: jax.Array, site: Site, side: int) -> jax.Array:
    """Reshapes ``(..., H, W, C)`` to ``(..., H / side, W / side, side, side, C)``."""
    sizes = list(site.leading)
    for size in site.spatial:
        sizes += [size // side, side]
    return jnp.moveaxis(x.reshape(*sizes, site.width), *_find_inner_dims(site))


def _join(windows: jax.Array, site: Site) -> jax.Array:
    """The inverse of ``_partition``."""
    interleaved, grouped = _find_inner_dims(site)
    return jnp.moveaxis(windows, grouped, interleaved).reshape(site.shape)


def _find_inner_dims(site: Site) -> tuple[Shape, Shape]:
    """The dims within a window, before and after ``_partition`` transposes them."""
    start = len(site.leading)
    stop = start + 2 * site.num_spatial_dims
    return tuple(range(start + 1, stop, 2)), tuple(range(stop - site.num_spatial_dims, stop))
