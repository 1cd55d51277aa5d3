"""Declares the roles of the arrays in a ``TrainState``, and shards each one like its weight.

``jdml.jit`` discovers in a trace which arrays belong to a weight. Here their paths tell, so
:func:`declare_state` needs only shapes. It separates the frozen parameters, applies ZeRO, and
traces the Optax chain. Leaves that differ between workers get a leading worker dim.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import FSDP_AXES, MIN_SIZE
from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales
from jdml.compiler.gradient_passes.frozen import FrozenSplit, split_frozen, unwrap_lookahead
from jdml.sharding import optimizer_specs
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.paths import leaves_with_paths, leaves_with_specs
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes, fit_spec, log_notes
from jdml.sharding.trees.large_state import choose_large_state_specs
from jdml.sharding.trees.state_specs import extend_specs_to_copies
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.step.build.workers.chain import WireSpecs, get_chain_metrics
from jdml.step.build.workers.errors import explain_chain_errors
from jdml.step.build.workers.region import stack_shapes
from jdml.step.layout.offload import HOST, with_host_memory
from jdml.step.layout.zero import choose_zero_specs
from jdml.train.loss_scale import DynamicLossScaleState, check_outermost
from jdml.train.state import TrainState
from jdml.train.step import validate
from jdml.train.step.config import StepConfig
from jdml.train.step.layers.stacked import StateStacker, make_stacker
from jdml.train.step.schedule_free import ScheduleFreeWeights, find_weights
from jdml.train.step.traced_chain import TracedChain, trace_chain


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StateShardings:
    """The shapes and shardings of a training state. The specs omit the worker dim.

    Attributes:
      abstract: The state's shapes with their shardings.
      flags: The tree of the state, with True for each leaf that has a worker dim.
      traced: The Optax chain, and the results of tracing it.
      param_specs: Specs of the trained parameters.
      zero_specs: ``param_specs`` with the additional sharding that ``zero`` requests.
      opt_specs: Specs of the chain's state.
      large_state_specs: Those of ``opt_specs`` that mirror no parameter but are sharded, by path.
      model_state_specs: Specs of the model's state.
      frozen_split: Which parameters are frozen; None if none is.
      frozen_shapes: The shapes and shardings of the frozen parameters.
      stacking: Converts the state to a form in which a pipeline's layers stay on their stages; None
        if there is no such form.
    """

    abstract: TrainState
    flags: TrainState
    traced: TracedChain
    param_specs: PyTree
    zero_specs: PyTree
    opt_specs: PyTree
    large_state_specs: dict[str, PartitionSpec]
    model_state_specs: PyTree
    frozen_split: FrozenSplit | None
    frozen_shapes: tuple[jax.ShapeDtypeStruct, ...]
    stacking: StateStacker | None

    @property
    def scales_loss(self) -> bool:
        """Whether the chain is a ``dynamic_loss_scale``."""
        return isinstance(self.traced.opt_state, DynamicLossScaleState)

    @property
    def opt_shardings(self) -> PyTree:
        """The shardings of the chain's state."""
        return jax.tree.map(lambda x: x.sharding, self.abstract.opt_state)

    @property
    def weights_differ(self) -> bool:
        """Whether any parameter differs between workers."""
        return any(jax.tree.leaves(self.flags.params))

    @functools.cached_property
    def metric_flags(self) -> dict[str, PyTree]:
        """The flags of the metrics in the chain's state."""
        return get_chain_metrics(self.flags.opt_state)

    @property
    def signature(self) -> Any:
        """A value that is equal for two layouts if they can share a compiled step."""
        return jax.tree.flatten(self.abstract), self.frozen_split, self.frozen_shapes

    @property
    def schedule_free(self) -> ScheduleFreeWeights:
        """The parameters that a schedule-free optimizer trains, with the paths of its state."""
        leaves = zip(leaves_with_paths(self.abstract), jax.tree.leaves(self.flags), strict=True)
        shapes = {path: x.shape[int(flag) :] for (path, x), flag in leaves}
        has_result = any(method.description.result for method in self.traced.methods)
        return find_weights(shapes, self.traced.overridden, has_result)

    @property
    def method_with_rounds(self) -> MethodDescription | None:
        """The method with the shortest rounds, or None if there are no rounds.

        There are none if all workers share their weights, or if a method exchanges in every step.
        Methods without a ``MethodDescription`` are ignored.
        """
        methods = [method.description for method in self.traced.methods]
        if not self.weights_differ or any(method.period == 1 for method in methods):
            return None
        return min(methods, key=lambda method: method.period or 0, default=None)

    def trained(self, params: PyTree) -> PyTree:
        """Returns the parameters with None in place of the frozen ones."""
        return params if self.frozen_split is None else self.frozen_split.trained(params)

    def join(self, params: PyTree, frozen: tuple[Any, ...]) -> PyTree:
        """Merges trained and frozen parameters into one tree."""
        return params if self.frozen_split is None else self.frozen_split.join(params, frozen)


def declare_state(
    config: StepConfig, params: PyTree, key: Any, model_state: PyTree
) -> StateShardings:
    """Validates the inputs, which may be arrays or shapes, and returns the state's layout."""
    split = None if config.frozen is None else split_frozen(params, config.frozen)
    trained = params if split is None else split.trained(params)
    validate.check_params(trained)
    validate.check_model_state(config.model_state, model_state)
    if config.is_pipeline and (scales := get_fp8_scales(model_state)):
        raise ValueError(
            f"step: a pipeline cannot update the scales of fp8 layers ({min(scales)}). Give the "
            "devices of 'stage' to 'fsdp', or use bfloat16."
        )
    given = jax.tree.map(get_array_spec, params) if config.specs is None else config.specs
    specs = validate.check_specs(params, given, config.mesh, config.workers)
    param_specs = specs if split is None else split.trained(specs)
    zero = choose_zero_specs(config.zero, trained, param_specs, config.mesh, config.batch_axes)
    log_notes(zero.notes)
    sharded_specs = zero.optimizer
    param_specs = zero.params

    # result_type maps NumPy's float64 to float32, unless 64-bit mode is enabled.
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, jnp.result_type(x)), trained)
    with explain_chain_errors(config.workers, trained):
        traced = trace_chain(config, shapes, _get_wire_specs(sharded_specs))
    _check_chain(config, traced)

    opt_specs, large_state_specs = _choose_optimizer_specs(config, traced, sharded_specs)
    model_state_specs = _get_model_state_specs(config, model_state, trained, param_specs)
    model_state_flags = jax.tree.map(lambda _: config.model_state == "local", model_state)
    flags = TrainState(False, traced.params_flags, traced.opt_flags, model_state_flags, False)
    on_worker = TrainState(
        jax.ShapeDtypeStruct((), jnp.int32), shapes, traced.opt_state, model_state, key
    )
    state_specs = TrainState(
        step=PartitionSpec(),
        params=param_specs,
        opt_state=opt_specs,
        model_state=model_state_specs,
        key=PartitionSpec(),
    )
    abstract = _make_abstract_state(config, on_worker, state_specs, flags)
    frozen_shapes = []
    if split is not None:
        for param, spec in zip(split.frozen(params), split.frozen(specs), strict=True):
            sharding = NamedSharding(config.mesh, spec)
            frozen_shapes.append(jax.ShapeDtypeStruct(param.shape, param.dtype, sharding=sharding))
    all_specs = param_specs if split is None else split.join(param_specs, split.frozen(specs))
    return StateShardings(
        abstract=abstract,
        flags=flags,
        traced=traced,
        param_specs=param_specs,
        zero_specs=sharded_specs,
        opt_specs=opt_specs,
        large_state_specs=large_state_specs,
        model_state_specs=model_state_specs,
        frozen_split=split,
        frozen_shapes=tuple(frozen_shapes),
        stacking=make_stacker(config, abstract, all_specs),
    )


def _choose_optimizer_specs(
    config: StepConfig, traced: TracedChain, param_specs: PyTree
) -> tuple[PyTree, dict[str, PartitionSpec]]:
    """Returns ``opt_specs`` and ``large_state_specs`` of :class:`StateShardings`."""
    mirrored = optimizer_specs(traced.opt_state, traced.shapes, param_specs, mesh=config.mesh)
    # A method lays out its own state. Without a path, that may be anywhere in the chain's.
    method_paths = tuple(f"{method.path or 'opt_state'}/" for method in traced.methods)
    leaves = leaves_with_specs(traced.opt_state, mirrored)
    large_shapes = {}
    for path, leaf, spec in leaves:
        is_in_method = f"opt_state/{path}/".startswith(method_paths)
        is_replicated = all(count_shards(entry, config.mesh) == 1 for entry in spec)
        if leaf.size >= MIN_SIZE and is_replicated and not is_in_method:
            large_shapes[path] = leaf.shape
    axes = _list_state_axes(config, param_specs)
    chosen = choose_large_state_specs(large_shapes, traced.shapes, param_specs, config.mesh, axes)
    specs = [chosen.get(path, spec) for path, _, spec in leaves]
    return jax.tree.unflatten(jax.tree.structure(mirrored), specs), chosen


def _list_state_axes(config: StepConfig, param_specs: PyTree) -> list[str]:
    """Returns the axes of FSDP and of ZeRO, and the others that shard the dims of a weight."""
    axes = {*FSDP_AXES, *(config.batch_axes if config.zero else ())}
    for spec in jax.tree.leaves(param_specs):
        axes.update(jax.tree.leaves(tuple(spec)))
    # A layer's state belongs on that layer's stage.
    axes -= {"stage", *entry_to_axes(config.workers)}
    return [axis for axis, size in config.mesh.shape.items() if axis in axes and size > 1]


def _get_wire_specs(specs: PyTree) -> WireSpecs:
    """Returns ``(path, spec)`` for each array that the workers may exchange."""
    pairs = tuple(leaves_with_paths(specs))
    if isinstance(specs, optax.LookaheadParams):  # only the fast parameters have gradients
        pairs += tuple(leaves_with_paths(unwrap_lookahead(specs)))
    return pairs


def _check_chain(config: StepConfig, traced: TracedChain) -> None:
    if config.in_backward:
        validate.check_exchange_state(traced.opt_state[0], traced.shapes)
    check_outermost(traced.opt_state)
    scales_loss = isinstance(traced.opt_state, DynamicLossScaleState)
    if scales_loss and config.local_steps:
        validate.reject_local_steps(
            "dynamic_loss_scale, whose scale the workers agree on in every step; use bfloat16"
        )
    if scales_loss and config.is_pipeline:
        raise ValueError(
            "step: float16's dynamic_loss_scale does not work with a pipeline, which computes the "
            "gradients before the loss is scaled, too late for float16. Use bfloat16."
        )


def _get_model_state_specs(
    config: StepConfig, model_state: PyTree, params: PyTree, param_specs: PyTree
) -> PyTree:
    """Returns the specs of the model state.

    A leaf that is already sharded keeps its spec. Otherwise, a leaf that mirrors a parameter, such
    as its moving average, gets that parameter's spec.
    """
    mirrored = extend_specs_to_copies(model_state, params, param_specs)
    # Drop the worker axes, because each worker holds the full model state, and unknown axes,
    # because the state may come from another mesh.
    usable = set(config.mesh.axis_names) - set(entry_to_axes(config.workers))

    def spec(x: Any, param_spec: PartitionSpec) -> PartitionSpec:
        named = set(list_spec_axes(get_array_spec(x)))
        given = remove_spec_axes(get_array_spec(x), frozenset(named - usable))
        given = fit_spec("model_state", x.shape, given, config.mesh, "replicate")
        return given if any(given) else param_spec

    return jax.tree.map(spec, model_state, mirrored)


def _make_abstract_state(
    config: StepConfig, on_worker: TrainState, specs: TrainState, flags: TrainState
) -> TrainState:
    """Adds worker dims, shardings and memory kinds to the shapes of one worker's state."""

    def add_sharding(x: Any, spec: PartitionSpec, per_worker: bool) -> jax.ShapeDtypeStruct:
        spec = PartitionSpec(config.workers, *spec) if per_worker else spec
        return x.update(sharding=NamedSharding(config.mesh, spec))

    leaves, treedef = jax.tree.flatten(stack_shapes(on_worker, flags, config.num_workers))
    leaves = list(map(add_sharding, leaves, jax.tree.leaves(specs), jax.tree.leaves(flags)))
    state = jax.tree.unflatten(treedef, leaves)
    if config.optimizer_memory == HOST:
        opt_state = jax.tree.map(with_host_memory, state.opt_state, on_worker.opt_state)
        state = state._replace(opt_state=opt_state)
    return state
