"""Groups a decoder's layers by shape, so that each group can be run with a scan.

Windows and rotary angles may differ within a stack. The parameters of a decoder with one stack are
``layers/…``, and otherwise ``layers/NAME/…``.

The example below has sliding-window (w) and full (f) attention. A capital marks a layer that reuses
earlier keys and values::

    layers    w w w f   w w w f   W W W F
    stacks    w: 0 1 2 4 5 6     f: 3 7     W: 8 9 10     F: 11
    periods   2 × (3 w, 1 f),   3 W,   1 F
"""

import dataclasses
import functools
import itertools
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

Config = Any
"""A ``TransformerConfig``, whose module imports this one."""
Mixer = Literal["attention", "delta"]


class Stack(NamedTuple):
    """Layers with the same submodules and shapes.

    Attributes:
      name: its entry below ``layers``; ``""`` if it is the only stack.
      layers: the indices of its layers in the model.
      config: the model's configuration, as if all layers had the sizes of this stack.
      mixer: the kind of sequence mixer, which is also its attribute name in ``Block``.
      keys_as_values: whether one projection gives both keys and values (``GlobalHeads``).
      lender: the stack whose last layer provides this stack's keys and values (``SharedKeys``).
      lends: whether it is the lender of another stack.
    """

    name: str
    layers: tuple[int, ...]
    config: Config
    mixer: Mixer = "attention"
    keys_as_values: bool = False
    lender: str | None = None
    lends: bool = False

    @property
    def path(self) -> tuple[str, ...]:
        """The path of its ``Block`` in the decoder."""
        return ("layers", self.name) if self.name else ("layers",)


class LayerRun(NamedTuple):
    """``length`` consecutive layers of a stack; ``start`` is the index of the first one in it."""

    stack: Stack
    start: int
    length: int


class Period(NamedTuple):
    """A repeated pattern of runs; each run's ``start`` refers to the first repetition."""

    repeats: int
    runs: tuple[LayerRun, ...]


@functools.lru_cache(maxsize=256)
def stacks_of(config: Config) -> tuple[Stack, ...]:
    """The stacks, in the order of their first layers."""
    names = [_name(config, layer) for layer in range(config.num_layers)]
    stacks = [
        _stack(config, name, tuple(n for n, own in enumerate(names) if own == name))
        for name in dict.fromkeys(names)
    ]
    lenders = {stack.lender for stack in stacks}
    if lenders - {None, *names}:
        raise ValueError(
            f"shared_keys={config.shared_keys} leaves no earlier layer of the same kind, with or "
            "without a window, from which to take keys and values; share fewer layers"
        )
    if len(stacks) == 1:
        return (stacks[0]._replace(name=""),)
    return tuple(stack._replace(lends=stack.name in lenders) for stack in stacks)


def _name(c: Config, layer: int) -> str:
    """The name of the stack to which a layer belongs."""
    if c.has_delta[layer]:
        return "linear"
    if c.global_heads is None and c.shared_keys is None:
        return "full"
    shares = c.shared_keys is not None and layer >= c.num_layers - c.shared_keys.num_layers
    return ("window" if c.has_window[layer] else "full") + ("_shared" if shares else "")


def _stack(c: Config, name: str, layers: tuple[int, ...]) -> Stack:
    """Builds the stack of these layers, with a configuration specialized to their sizes."""
    if c.global_heads is None and c.shared_keys is None:
        return Stack(name, layers, c, "delta" if name == "linear" else "attention")
    # All layers of this stack have a window or none has, so its configuration needs no pattern.
    has_window, lender = c.has_window[layers[0]], None
    changes: dict[str, Any] = {"global_heads": None, "shared_keys": None, "window_layers": (True,)}
    heads = None if has_window else c.global_heads
    if not has_window:
        changes["window"] = None
    if heads is not None:
        changes |= {"head_dim": heads.head_dim, "num_kv_heads": heads.num_kv_heads}
    if c.shared_keys is not None and name.endswith("_shared"):
        lender, factor = name.removesuffix("_shared"), c.shared_keys.mlp_factor
        if dense := c.parts.dense_mlp_dim:
            changes["parts"] = dataclasses.replace(c.parts, dense_mlp_dim=factor * dense)
        else:
            changes["mlp_dim"] = factor * c.mlp_dim
    as_values = heads is not None and heads.keys_as_values
    config = dataclasses.replace(c, **changes)
    return Stack(name, layers, config, keys_as_values=as_values, lender=lender)


def periods_of(stacks: Sequence[Stack]) -> list[Period]:
    """Partitions the layers, in order, into few periods; each of their runs is compiled once."""
    owners = sorted((layer, n) for n, stack in enumerate(stacks) for layer in stack.layers)
    # The runs that are not yet in a period, as (stack index, number of layers), in model order.
    remaining = [(n, len(list(run))) for n, run in itertools.groupby(n for _, n in owners)]
    # layers_used maps a stack's index to the number of its layers in earlier periods.
    periods, layers_used = [], Counter[int]()
    while remaining:
        # A period ends where its first stack comes again.
        num_runs = next(
            (n for n in range(1, len(remaining)) if remaining[n][0] == remaining[0][0]), 1
        )
        repeats = 1
        while remaining[repeats * num_runs : (repeats + 1) * num_runs] == remaining[:num_runs]:
            repeats += 1
        # A stack that has two runs in a period could not be sliced by repetition, so the first run
        # then stands alone.
        if repeats == 1 or len(dict(remaining[:num_runs])) < num_runs:
            num_runs = repeats = 1
        runs = tuple(
            LayerRun(stacks[n], layers_used[n], length) for n, length in remaining[:num_runs]
        )
        periods.append(Period(repeats, runs))
        layers_used.update({n: repeats * length for n, length in remaining[:num_runs]})
        remaining = remaining[repeats * num_runs :]
    return periods
