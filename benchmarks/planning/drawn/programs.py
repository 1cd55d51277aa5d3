"""Draws a training program from a seed: a kind of input, a stem, two or three blocks and a head.

    program = draw(7, large=False)
    loss, _ = program.model.loss_fn(program.model.create(), program.model.batch, None)

Both versions of a seed have the same layers and number of examples. The small one has float32
values, and 8 divides its first position dim in every layer. The large one has only shapes. Its
positions grow until a rough formula predicts a drawn step time on eight H100s or, for a fifth of
the seeds, until data parallelism needs about all of their memory.
"""

import bisect
import dataclasses
import math
import random
from typing import NamedTuple

import jax
import jax.numpy as jnp

from benchmarks.planning.drawn import blocks, heads
from benchmarks.planning.drawn.blocks import BLOCKS, Layer, Shape, Site
from benchmarks.zoo.model import Data, Model, Pin, assemble
from jdml._typing import PyTree

# These only size the programs. They are independent of jdml's rates, so that a seed keeps its
# program when those change.
_NUM_DEVICES = 8
_MEMORY_BYTES = 58e9
_MULTIPLY_ADDS_PER_SECOND = {"bfloat16": 3e14, "float32": 1.5e14}
_BYTES_PER_SECOND = 2.9e12
_TRANSFERS_PER_SAVED_BYTE = 5


class Program(NamedTuple):
    """A drawn program.

    Attributes:
      model: The loss, the shapes of the parameters and the batch, which is a dict of arrays.
      description: One line with the input, the layers and the dtype.
      position_dims: The dims of ``batch["inputs"]`` between the examples and the features.
    """

    model: Model
    description: str
    position_dims: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class Kind:
    """A kind of input, and the choices that suit it.

    Attributes:
      num_spatial_dims: See ``blocks.py``. A graph has none.
      features: Choices for the features of the input, or for the size of the vocabulary.
      widths: Choices for the features after the stem.
      stems: Choices for the first layer.
      mixers: Blocks that mix positions. Each program has at least one.
      patch: The side of a patch in the stem.
      window: The side of an attention window.
    """

    num_spatial_dims: int
    features: tuple[int, ...]
    widths: tuple[int, ...]
    stems: tuple[str, ...]
    mixers: tuple[str, ...]
    patch: int = 1
    window: int = 8


_CONVOLUTIONS = ("conv", "strided_conv", "depthwise_conv")
_VISION = (*_CONVOLUTIONS, "window_attention", "patch_merging", "max_pool", "mean_pool")
_SEQUENCE = ("attention", "causal_attention", "window_attention", "depthwise_conv", "recurrence")
_VISION_STEMS = ("patch_embedding", "patch_conv", "conv")

KINDS = {
    "tokens": Kind(
        num_spatial_dims=1,
        features=(256, 8192, 32000, 50257),
        widths=(512, 768, 1024, 2048, 4096, 1500),
        stems=("embedding",),
        mixers=(*_SEQUENCE, "causal_attention", "roll", "cumsum"),
        window=256,
    ),
    "sequences": Kind(
        num_spatial_dims=1,
        features=(7, 80, 128),
        widths=(256, 512, 1024, 2048, 500),
        stems=("linear", "conv"),
        mixers=(*_SEQUENCE, "conv", "strided_conv", "mean_pool", "cumsum", "fourier"),
        window=128,
    ),
    "images": Kind(
        num_spatial_dims=2,
        features=(3,),
        widths=(64, 96, 192, 256, 512, 768, 100),
        stems=_VISION_STEMS,
        mixers=(*_VISION, "attention", "window_attention", "roll", "global_mean"),
        patch=4,
    ),
    "volumes": Kind(
        num_spatial_dims=3,
        features=(1, 4),
        widths=(32, 48, 64, 128, 60),
        stems=_VISION_STEMS,
        mixers=(*_VISION, "conv", "fourier"),
        patch=2,
        window=4,
    ),
    "clips": Kind(
        num_spatial_dims=2,
        features=(3, 16),
        widths=(128, 256, 384, 512, 1024, 300),
        stems=_VISION_STEMS,
        mixers=(*_VISION, *["frame_attention", "time_attention"] * 3, "recurrence"),
        patch=4,
    ),
    "points": Kind(
        num_spatial_dims=1,
        features=(3, 6),
        widths=(64, 128, 256, 512, 100),
        stems=("linear",),
        mixers=("global_max", "global_mean", "neighbor_mean", "attention", "window_attention"),
        window=128,
    ),
    "graphs": Kind(
        num_spatial_dims=0,
        features=(9, 100, 128),
        widths=(64, 128, 256, 512, 300),
        stems=("linear",),
        mixers=("message_passing",),
    ),
    "grids": Kind(
        num_spatial_dims=2,
        features=(1, 5, 69),
        widths=(32, 64, 128, 256, 20),
        stems=("linear", "conv"),
        mixers=("fourier", "fourier", "conv", "depthwise_conv", "roll", "window_attention"),
    ),
}


@dataclasses.dataclass(frozen=True)
class Design:
    """All choices of a program except the sizes of its spatial dims.

    Attributes:
      is_ragged: Whether the spatial dims, or a graph's nodes, avoid round sizes.
      seconds: The intended step time.
      memory_share: The share of a device's memory that data parallelism may need.
    """

    kind: str
    stem: str
    blocks: tuple[str, ...]
    head: str
    num_examples: int
    num_frames: int
    features: int
    width: int
    num_classes: int
    patch: int
    window: int
    head_dim: int
    edges_per_node: int
    dtype: str
    is_ragged: bool
    seconds: float
    memory_share: float


def draw(seed: int, large: bool) -> Program:
    """Returns the program of a seed, with shapes for eight H100s or with tiny arrays."""
    design = _draw_design(random.Random(seed))
    if large:
        spatial = _find_large_sizes(design)
    else:
        design = _shrink(design)
        spatial = _get_small_sizes(design)
    layers, data = _build(design, spatial)

    def loss(params: PyTree, batch: PyTree, pin: Pin) -> jax.Array:
        params = jax.tree.map(lambda w: w.astype(design.dtype), params)
        x = batch["inputs"]
        if design.stem != "embedding":
            x = x.astype(design.dtype)
        for layer, weights in zip(layers, params, strict=True):
            x = layer.apply(weights, x, batch)
        return x

    weights = [layer.weights for layer in layers]
    mixes_samples = design.kind == "graphs" or "batch_norm" in design.blocks
    model = assemble(loss, weights, data, large, mixes_samples=mixes_samples)
    position_dims = tuple(range(1, len(layers[0].shape) - 1))
    return Program(model, _describe(design, data), position_dims)


def _draw_design(generator: random.Random) -> Design:
    choice = generator.choice
    name = choice(list(KINDS))
    kind = KINDS[name]
    pointwise = ("mlp", "mlp", "layer_norm" if name == "tokens" else "batch_norm", "layer_norm")
    names = [choice(kind.mixers)]
    for _ in range(choice((1, 2, 2))):
        names.append(choice(choice((kind.mixers, pointwise))))
    generator.shuffle(names)
    features = choice(kind.features)
    batch_sizes = choice(((1, 2, 4), (3, 5, 7, 9, 31, 63, 65), (8, 16, 32, 64), range(1, 66)))
    is_near_limit = generator.random() < 0.2
    return Design(
        kind=name,
        stem=choice(kind.stems),
        blocks=tuple(names),
        head=choice(("cross_entropy", "regression", "pooled_classifier")),
        num_examples=choice(batch_sizes),
        num_frames=choice((8, 16, 32, 17)),
        features=features,
        width=choice(kind.widths),
        num_classes=features if name == "tokens" else choice((10, 21, 128)),
        patch=kind.patch,
        window=kind.window,
        head_dim=choice((32, 64, 64, 128)),
        edges_per_node=choice((8, 16, 30)),
        dtype=choice(("bfloat16", "bfloat16", "float32")),
        is_ragged=generator.random() < 0.25,
        seconds=math.inf if is_near_limit else 4e-3 * 10 ** generator.random(),
        memory_share=generator.uniform(0.8, 1.05) if is_near_limit else 0.6,
    )


def _shrink(design: Design) -> Design:
    return dataclasses.replace(
        design,
        num_frames=8,
        features=32 if design.stem == "embedding" else min(design.features, 5),
        width=12 if design.width % 8 else 16,
        num_classes=11 if design.num_classes % 8 else 32,
        patch=min(design.patch, 2),
        window=2,
        head_dim=8,
        edges_per_node=3,
        dtype="float32",
        seconds=0,
    )


def _find_spatial_unit(design: Design) -> int:
    """The smallest spatial size of the input that all strides and windows divide."""
    unit = 1
    for name in reversed(design.blocks):
        unit *= BLOCKS[name].stride
        if BLOCKS[name].has_windows:
            unit = math.lcm(unit, design.window)
    return unit * design.patch if design.stem.startswith("patch") else unit


def _get_small_sizes(design: Design) -> Shape:
    unit = _find_spatial_unit(design)
    other_size = unit * (3 if design.is_ragged else 2)
    num_other_dims = max(KINDS[design.kind].num_spatial_dims - 1, 0)
    return (_NUM_DEVICES * unit, *[other_size] * num_other_dims)


def _find_large_sizes(design: Design) -> Shape:
    """The largest spatial sizes within the design's time and memory."""
    num_dims = max(KINDS[design.kind].num_spatial_dims, 1)
    unit = _find_spatial_unit(design)
    if not design.is_ragged:
        unit = math.lcm(unit, 128 if num_dims == 1 else 8)

    def get_sizes(growth: int) -> Shape:
        """The dims grow in turn, which gives finer steps than a cube does."""
        return tuple(unit * (1 + (growth + dim) // num_dims) for dim in range(num_dims))

    def is_too_large(growth: int) -> bool:
        layers, _ = _build(design, get_sizes(growth))
        seconds, num_bytes = _estimate_costs(design, layers)
        return seconds > design.seconds or num_bytes > design.memory_share * _MEMORY_BYTES

    first_too_large = bisect.bisect_left(range(2**26), True, key=is_too_large)
    return get_sizes(max(first_too_large - 1, 0))


def _estimate_costs(design: Design, layers: list[Layer]) -> tuple[float, float]:
    """The time of an evenly divided step, and a device's memory under padded data parallelism."""
    saved_bytes = sum(layer.saved_bytes for layer in layers)
    multiply_adds = 3 * sum(layer.multiply_adds for layer in layers)  # with the backward pass
    seconds = multiply_adds / _MULTIPLY_ADDS_PER_SECOND[design.dtype]
    seconds += _TRANSFERS_PER_SAVED_BYTE * saved_bytes / _BYTES_PER_SECOND
    weights = jax.tree.leaves([layer.weights for layer in layers])
    state_bytes = 16 * sum(math.prod(weight.shape) for weight in weights)  # with Adam's moments
    share = math.ceil(design.num_examples / _NUM_DEVICES) / design.num_examples
    if design.kind == "graphs":
        share = 1 / _NUM_DEVICES  # The devices divide the edges, whatever the number of graphs.
    return seconds / _NUM_DEVICES, state_bytes + share * saved_bytes


def _build(design: Design, spatial: Shape) -> tuple[list[Layer], dict[str, Data]]:
    """Returns the layers, of which the last computes the loss, and the arrays of the batch."""
    data = _describe_inputs(design, spatial)
    shape = data["inputs"].shape
    site = Site(
        shape=(*shape, 1) if design.stem == "embedding" else shape,
        num_spatial_dims=KINDS[design.kind].num_spatial_dims,
        itemsize=jnp.dtype(design.dtype).itemsize,
        window=design.window,
        head_dim=design.head_dim,
        edges_per_node=design.edges_per_node,
    )
    layers = [_build_stem(design, site)]
    for name in design.blocks:
        site = dataclasses.replace(site, shape=layers[-1].shape)
        layers.append(BLOCKS[name].build(site))
    site = dataclasses.replace(site, shape=layers[-1].shape)
    head, data["targets"] = _build_head(design, site)
    return [*layers, head], data


def _describe_inputs(design: Design, spatial: Shape) -> dict[str, Data]:
    if design.kind == "graphs":
        return _describe_graphs(design, nodes_per_graph=spatial[0])
    if design.kind == "tokens":
        return {"inputs": Data((design.num_examples, *spatial), design.features)}
    positions = (design.num_frames, *spatial) if design.kind == "clips" else spatial
    data = {"inputs": Data((design.num_examples, *positions, design.features))}
    if "neighbor_mean" in design.blocks:
        shape = (design.num_examples, *spatial, design.edges_per_node)
        data["neighbors"] = Data(shape, spatial[0])
    return data


def _describe_graphs(design: Design, nodes_per_graph: int) -> dict[str, Data]:
    """The examples are joined into one graph, as in Jraph. A ragged one has a padding node."""
    num_nodes = design.num_examples * nodes_per_graph
    num_edges = design.edges_per_node * num_nodes
    if design.is_ragged:
        num_nodes += 1
    data = {"inputs": Data((num_nodes, design.features))}
    data["senders"] = Data((num_edges,), num_nodes)
    data["receivers"] = Data((num_edges,), num_nodes)
    if design.head == "pooled_classifier":
        data["graph_ids"] = Data((num_nodes,), design.num_examples)
    return data


def _build_stem(design: Design, site: Site) -> Layer:
    match design.stem:
        case "embedding":
            return blocks.embedding(site, design.features, design.width)
        case "patch_embedding":
            return blocks.merge_patches(site, design.patch, design.width)
        case "patch_conv":
            return blocks.convolution(site, design.width, design.patch, stride=design.patch)
        case "conv":
            return blocks.convolution(site, design.width)
        case _:
            return blocks.linear(site, design.width)


def _build_head(design: Design, site: Site) -> tuple[Layer, Data]:
    match design.head:
        case "cross_entropy":
            return heads.cross_entropy(site, design.num_classes)
        case "regression":
            return heads.regression(site)
        case _:
            return heads.pooled_classifier(site, design.num_classes, design.num_examples)


def _describe(design: Design, data: dict[str, Data]) -> str:
    inputs = "×".join(map(str, data["inputs"].shape))
    if design.kind == "graphs":
        inputs += f" with {data['senders'].shape[0]} edges"
    layers = " > ".join((f"{design.stem}({design.width})", *design.blocks, design.head))
    description = f"{design.kind} {inputs}, {design.dtype}: {layers}"
    if design.seconds == math.inf:
        description += ", near the memory limit"
    return description
