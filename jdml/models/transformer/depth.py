"""Creates the layers of a decoder, and runs them with scans.

A decoder with one stack is a single scan. Otherwise the layers form periods (``stacks.py``). An
outer scan over the repetitions of a period contains one scan per run, so that compilation time does
not grow with depth.

With KV sharing, the last layer of one stack (the *lender*) provides its keys and values to the
layers of a later stack.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._typing import PyTree
from jdml.kernels.experts import Balance
from jdml.models.transformer.attention import Slot
from jdml.models.transformer.block import Block
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.places import TokenPositions, forms_of_layers, table_of
from jdml.models.transformer.remat import remat
from jdml.models.transformer.stacks import LayerRun, Period, Stack, periods_of
from jdml.sharding import scan_layers

States = dict[str, PyTree]
"""The decoding state, such as the KV cache, by stack name; arrays have a leading layer dim."""


class Inputs(NamedTuple):
    """The inputs of the layers other than the residual stream.

    Attributes:
      places: the positions of the tokens.
      start, first, segment_ids: as for ``Attention``.
      keys: typed keys for dropout, [num_layers].
      embeddings: per-layer token embeddings, [num_layers, batch, seq, layer_embed_dim].
      is_empty: whether the states are known to have no earlier positions.
    """

    places: TokenPositions
    start: jax.Array | int = 0
    first: jax.Array | None = None
    segment_ids: jax.Array | None = None
    keys: jax.Array | None = None
    embeddings: jax.Array | None = None
    is_empty: bool = False


def make_layers(config: TransformerConfig, rngs: nnx.Rngs) -> Any:
    """The stacked ``Block``; if there are several stacks, an ``nnx.Dict`` of them by name."""

    def stacked(stack: Stack) -> Block:
        make = nnx.compat.vmap(
            lambda rngs: Block(stack.config, rngs, stack),
            transform_metadata={nnx.PARTITION_NAME: "layers"},
        )
        return make(rngs.split(len(stack.layers)))

    blocks = {stack.name: stacked(stack) for stack in config.stacks}
    return blocks[""] if len(blocks) == 1 else nnx.Dict(blocks)


def block_of(layers: Any, stack: Stack) -> Block:
    """The stacked ``Block`` of a stack, from the result of ``make_layers``."""
    return layers[stack.name] if stack.name else layers


def run_layers(
    layers: Any, config: TransformerConfig, x: jax.Array, inputs: Inputs, states: States
) -> tuple[jax.Array, States, Balance | None]:
    """The output of the last layer, the new states, and the mean ``Balance`` over the layers.

    Args:
      layers: from ``make_layers``.
      config: the model's configuration.
      x: [batch, seq, embed].
      inputs: see ``Inputs``.
      states: the decoding states; empty in training.
    """
    # The scans read ``lent`` when they are traced, which is after the period of their lender.
    lent: States = {}  # by the name of a lender, its keys and values
    scans = {
        stack.name: _build_scan(block_of(layers, stack), stack, inputs, bool(states), lent)
        for stack in config.stacks
    }
    balances = []
    for period in periods_of(config.stacks):
        period_states = (
            {run.stack.name: states[run.stack.name] for run in period.runs} if states else {}
        )
        (x, period_states), results = _run_period(period, scans, (x, period_states), config.unroll)
        states = states | period_states
        for run, (balance, keys_and_values) in zip(period.runs, results, strict=True):
            balances.append(balance)
            if run.stack.lends:
                last = jax.tree.map(lambda x: x[-1], keys_and_values)
                lent[run.stack.name] = states[run.stack.name] if states else last
    return x, states, jax.tree.map(lambda *x: jnp.concatenate(x).mean(), *balances)


class _Scan(NamedTuple):
    """The arguments of ``scan_layers`` for all layers of a stack."""

    layer: Callable[..., Any]
    params: PyTree
    xs: PyTree


def _build_scan(block: Block, stack: Stack, inputs: Inputs, decodes: bool, lent: States) -> _Scan:
    """Builds the scan body of a stack, with its stacked parameters and per-layer inputs.

    The body carries ``(x, states)``. For each layer it outputs the expert load statistics
    (``Balance``) and, for a lender in training, the keys and values. ``lent`` maps each lender's
    name to its keys and values; the caller fills it before the body is traced.
    """
    c, layer_ids = stack.config, jnp.array(stack.layers)
    # If all layers are alike, they share the rotary angles in ``table``. Otherwise each layer's
    # *form* gives its attention window and the index of its angles in ``tables``.
    table = table_of(c, inputs.places)
    tables, forms = forms_of_layers(c, inputs.places)
    if c.unroll:  # XLA would compute the sines and cosines again for each head of each layer
        table, tables = jax.lax.optimization_barrier((table, tables))
    graphdef, state = nnx.split(block)
    # Each layer casts its own kernels. If all were cast here, XLA would stack their gradients with
    # asynchronous copies on GPUs, and overlap reduce-scatters with these copies instead of matmuls.
    stacked = nnx.to_pure_dict(state)

    # The states are in the carry: as an input and an output of the scan they would be copied.
    def layer(carry: Any, params: PyTree, xs: Any) -> tuple[Any, Any]:
        x, states = carry
        (key, embedding, form), number = xs  # number: the index within the stack, in decoding
        angles = table if tables is None else jax.tree.map(lambda t: t[form.angles], tables)
        window = None if form is None else form.window
        cache = lent[stack.lender] if stack.lender else states.get(stack.name)
        # A borrower reads the last layer of its lender's state.
        slot = Slot(-1 if stack.lender else number, inputs.is_empty) if decodes else None
        x, cache, balance = nnx.merge(graphdef, params).run(
            *(x, angles, key, cache, inputs.start, window, inputs.first, inputs.segment_ids),
            slot=slot,
            embedding=embedding,
        )
        if decodes and not stack.lender:
            states = states | {stack.name: cache}
        return (x, states), (balance, cache if stack.lends and not decodes else None)

    per_layer = (inputs.keys, inputs.embeddings, forms)
    # Stacks have names only if there are several; each then takes the inputs of its own layers.
    if stack.name:
        per_layer = jax.tree.map(lambda x: x[layer_ids], per_layer)
    numbers = jnp.arange(len(layer_ids)) if decodes else None
    return _Scan(remat(layer, c), stacked, (per_layer, numbers))


def _run_period(
    period: Period, scans: dict[str, _Scan], carry: Any, unroll: bool
) -> tuple[Any, list[PyTree]]:
    """The last carry, and for each run the stacked results of its layers."""

    def layers_of(run: LayerRun) -> PyTree:
        _, params, xs = scans[run.stack.name]
        size = period.repeats * run.length
        if size == len(run.stack.layers):  # ``scan_layers`` may need the parameters as they are
            return params, xs
        return jax.tree.map(lambda x: x[run.start : run.start + size], (params, xs))

    def once(carry: Any, run_inputs: list[PyTree]) -> tuple[Any, list[PyTree]]:
        results = []
        for run, (params, xs) in zip(period.runs, run_inputs, strict=True):
            layer = scans[run.stack.name].layer
            unroll_factor = run.length if unroll else 1
            carry, result = scan_layers(layer, carry, params, xs, unroll=unroll_factor)
            results.append(result)
        return carry, results

    run_inputs = [layers_of(run) for run in period.runs]
    if period.repeats == 1:
        return once(carry, run_inputs)
    repeated = jax.tree.map(lambda x: x.reshape(period.repeats, -1, *x.shape[1:]), run_inputs)
    carry, results = jax.lax.scan(once, carry, repeated, unroll=unroll)
    return carry, jax.tree.map(lambda x: x.reshape(-1, *x.shape[2:]), results)
