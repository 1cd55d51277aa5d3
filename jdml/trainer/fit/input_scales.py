"""Warns if a codec will lose gradients because the columns of the data differ widely in scale.

A *codec* is the lossy format, such as int8 with a scale per block, in which data-parallel replicas
send their gradients. ``Trainer.fit`` runs this check on its first batch.

If a matmul multiplies a weight with the data, the gradient of each entry is proportional to the
scale of its input column. So the first batch tells which entries a codec rounds to nothing beside a
large neighbor, without a second training step and for any optimizer.

The optimizer's state would not reveal them: Adam's moments are just as small for a word or a class
that has not occurred. Only ``verify`` finds harm in later layers, as it has the exact gradient.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.verify.exchange_errors import compute_limits, find_lost
from jdml.step.verify.result import advise_on_harm
from jdml.tracing.dataflow import collect_inputs, find_needed_equations
from jdml.tracing.dim_links import dim_links, get_aligned_dims
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import run_equations
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_dtype, get_shape, get_size
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.debug.exchange_errors import find_compressed_means, has_compressed_mean

_MAX_SIZE = 2**22
"""Weights and inputs with more elements are not checked, to bound the check's time and memory."""

_MIN_RATIO = 10
"""Columns whose scales differ by less than this factor need no closer look."""

_CHEAP_KINDS = frozenset(
    {OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.REARRANGE, OpKind.GATHER, OpKind.REDUCTION}
)
"""The operations with which a loss may prepare its data, such as slicing or standardizing them."""


class _InputLayer(NamedTuple):
    """A matmul of a weight with an array that depends only on the batch.

    Attributes:
      path, shape: The weight's path and shape.
      inputs: The other operand.
      equations: The equations that compute it from the batch.
      dims: Maps each dim of ``inputs`` that the matmul pairs with a dim of the weight to that dim.
    """

    path: str
    shape: tuple[int, ...]
    inputs: Var
    equations: list[JaxprEqn]
    dims: dict[int, int]


def warn_about_input_scales(planned: BuiltStep, batch: PyTree) -> None:
    """Warns if the scales in a batch make the step's codec lose much of a gradient.

    It does not communicate, so each process may call it at any time with its own rows.
    """
    if not has_compressed_mean(planned):
        return
    task = planned.task
    uneven = []  # (layer, scales of its input columns, largest over smallest scale)
    program = InlinedJaxpr(task.jaxpr, lambda x: get_op_kind(x) is OpKind.CALL)
    # The loss's arguments are the parameters, the state, the batch and the key.
    weights = dict(zip(program.inputs, dict(leaves_with_paths(task.params)), strict=False))
    data = program.inputs[-1 - len(jax.tree.leaves(task.batch)) : -1]
    if len(leaves := jax.tree.leaves(batch)) != len(data):
        return
    sample_dims = resolve_sample_dims("fit", task.batch, task.sample_dims)
    given = dict(zip(data, zip(leaves, sample_dims, strict=True), strict=True))
    for layer in _find_input_layers(program, weights, data):
        scales = _measure_columns(layer, program, given)
        if scales is not None and (ratio := scales.max() / scales[scales > 0].min()) > _MIN_RATIO:
            uneven.append((layer, scales, ratio))
    means = find_compressed_means(planned) if uneven else []
    codecs = {path: x.codec for x in means for path in x.compressed}
    specs = dict(planned.step.program.chain.wire_specs)  # How each gradient is sharded when sent.
    findings = {}
    for (path, shape, *_), scales, ratio in uneven:
        counts = [count_shards(axes, planned.mesh) for axes in specs.get(path, ())]
        if path in codecs and (lost := _predict_harm(codecs[path], _split(scales, shape, counts))):
            findings[path] = (
                f"the input columns of {path} differ in scale by a factor of {ratio:,.0f}, so the "
                f"workers' codec loses about {lost:.0%} of its gradient's entries"
            )
    if findings:
        advice = advise_on_harm([*(path for x in means for path in x.uncompressed), *findings])
        warn_once_per_job(f"fit: {'; '.join(findings.values())}; {advice}", NumericalWarning)


def _find_input_layers(
    program: InlinedJaxpr, weights: dict[Var, str], data: list[Var]
) -> Iterator[_InputLayer]:
    """Yields the weights whose only matmul is one with the data."""
    # Maps each cast or transposed weight to the weight, and to its dims in their new order.
    views: dict[Any, Any] = {x: (x, range(len(get_shape(x)))) for x in weights}
    matmuls: dict[Var, list[tuple[JaxprEqn, int]]] = {}
    for equation in program.equations:
        name, kind = get_primitive_name(equation), get_op_kind(equation)
        for side, x in enumerate(equation.invars):
            if not isinstance(x, Var) or x not in views:
                continue
            weight, dims = views[x]
            if name == "transpose":
                order = get_aligned_dims(equation).values()
                views[equation.outvars[0]] = weight, [dims[i] for i in order]
            elif name == "convert_element_type" or kind is OpKind.ANNOTATION:
                views[equation.outvars[side]] = weight, dims
            elif name == "dot_general":
                matmuls.setdefault(weight, []).append((equation, side))
    for weight, ((matmul, side), *others) in matmuls.items():
        inputs = matmul.invars[1 - side]
        if others or not isinstance(inputs, Var):
            continue
        equations = _find_cheap_origin(program, inputs, data)
        if equations is not None and get_size(weight) <= _MAX_SIZE:
            _, weight_dims = views[matmul.invars[side]]
            pairs = ((link.dims[1 - side], link.dims[side]) for link in dim_links(matmul))
            dims = {i: weight_dims[j] for i, j in pairs if i is not None and j is not None}
            yield _InputLayer(weights[weight], get_shape(weight), inputs, equations, dims)


def _find_cheap_origin(program: InlinedJaxpr, x: Var, data: list[Var]) -> list[JaxprEqn] | None:
    """Returns the equations that compute ``x`` from the batch, unless it needs more than that."""
    equations = find_needed_equations(program.equations, [x])
    sources = set(collect_inputs(equations, [x])) - program.constants.keys()
    arrays = [*sources, *(y for equation in equations for y in equation.outvars)]
    is_cheap = all(get_op_kind(y) in _CHEAP_KINDS for y in equations)
    is_small = all(0 < get_size(y) <= _MAX_SIZE for y in arrays)
    return equations if sources and sources <= set(data) and is_cheap and is_small else None


def _measure_columns(
    layer: _InputLayer, program: InlinedJaxpr, batch: dict[Var, tuple[Any, int | None]]
) -> np.ndarray | None:
    """Returns the scale of each weight's input, shaped to broadcast; None if it is unknown.

    The scale is the root mean square of the nonzero values, so a rare feature is not a small one.
    """
    values = dict(program.constants)
    for variable in set(collect_inputs(layer.equations, [layer.inputs])) - values.keys():
        (x, dim), shape = batch.get(variable, (None, None)), get_shape(variable)
        if x is None or not getattr(x, "is_fully_addressable", True):
            return None
        x = np.asarray(x)
        if dim is not None and x.ndim == len(shape) and x.size:
            # The trace is for the global batch, so this process's rows are repeated to fill it.
            x = x.take(np.arange(shape[dim]), dim, mode="wrap")
        if x.shape != shape:
            return None
        values[variable] = x.astype(get_dtype(variable))

    def skip_annotations(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        return operands if get_op_kind(equation) is OpKind.ANNOTATION else None

    with jax.set_mesh(None), jax.debug_nans(False):
        inputs = run_equations(layer.equations, values, skip_annotations)[layer.inputs]
    # Entries that are not finite count as zero. The step itself reports them.
    inputs = np.nan_to_num(np.abs(np.asarray(inputs)).astype(float), nan=0, posinf=0)
    paired = sorted(layer.dims, key=layer.dims.__getitem__)
    rows = np.moveaxis(inputs, paired, range(len(paired)))
    rows = rows.reshape(*rows.shape[: len(paired)], -1)
    scales = np.sqrt(np.sum(rows**2, -1) / np.maximum(np.count_nonzero(rows, -1), 1))
    shape = tuple(n if i in layer.dims.values() else 1 for i, n in enumerate(layer.shape))
    return scales.reshape(shape) if scales.any() else None


def _split(scales: np.ndarray, shape: tuple[int, ...], counts: list[int]) -> np.ndarray:
    """Returns a row with the entries' scales for each shard, since shards are encoded apart."""
    shards = [np.broadcast_to(scales, shape)]
    for dim, count in enumerate(counts):
        shards = [part for x in shards for part in np.split(x, count, dim)]
    return np.stack([x.ravel() for x in shards]).astype(np.float32)


def _predict_harm(codec: Codec, scales: np.ndarray) -> float:
    """Returns the share of a gradient's entries that the codec loses; 0 if that is harmless.

    The gradient has these magnitudes, and random signs. A lost entry's error is about its own size.
    """
    random = np.random.default_rng(0)
    gradient = scales * random.choice(np.array([-1, 1], np.float32), scales.shape)
    normal = random.standard_normal(2**14, np.float32)

    def round_trip(x: jax.Array) -> jax.Array:
        return codec.decode(codec.encode(x, jax.random.key(0)))

    with jax.set_mesh(None):  # A user's codec need not support vmap.
        both = jax.jit(lambda x, y: (jax.lax.map(round_trip, x), round_trip(y)))(gradient, normal)
    received, rounded = map(np.asarray, both)
    # An all-reduce usually rounds twice.
    usual = np.sqrt(2) * np.linalg.norm(rounded - normal) / np.linalg.norm(normal)
    lost = np.sum(find_lost(gradient, received, 0)) / max(np.count_nonzero(gradient), 1)
    return float(lost) if lost > compute_limits(codec, float(usual))[1] else 0.0
