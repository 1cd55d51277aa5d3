"""Finds out how to call the user's Optax chain, and adapts it to the training step.

Chains differ in the keywords that ``update`` accepts: ``value`` is the loss, and ``wire`` holds the
random key and sharding information for communication between workers. Chains also differ in the
parameter tree that their masks expect, with full or with short paths. :func:`find_optimizer_call`
tries the combinations by tracing.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Collection
from typing import Any, Literal, NoReturn

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.extend.core import Jaxpr
from jax.sharding import AbstractMesh, AxisType

from jdml._internals.errors import is_of_unbound_axis, unbound_axis
from jdml._typing import PyTree
from jdml.communicate import Wire
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import path_str
from jdml.step.build.workers.region import (
    UnstableStateError,
    WorkerRegion,
    check_stable,
    strip_weak_type,
)
from jdml.step.capture.model_structure import ModelStructure
from jdml.tracing.pytree_key_usage import ignores_pytree_keys, keyless_trees_to_lists
from jdml.train.loss_scale import dynamic_loss_scale, has_loss_scale
from jdml.train.task.variable_view import VariableView, find_distinct_views

PathStyle = Literal["short", "full"]

_KEYWORD_SETS = (("wire", "value"), ("value",), ())
"""The sets of keywords to try for ``update``, starting with all that the step can supply."""


@dataclasses.dataclass(frozen=True)
class OptimizerCall:
    """An Optax chain with a calling convention.

    Attributes:
      tx: The user's chain.
      structure: The static part of the model, which defines the short paths.
      paths: The style of the paths that the chain sees.
      extras: The keywords that are passed to ``update``.
      variables: The variant of an NNX model's tree that the chain's masks match.
      has_workers: Whether the chain communicates between workers.
      ignores_paths: Whether the chain is known to compute the same for both path styles.
      full_paths_jaxpr: The cached result of :meth:`trace` for full paths, if any.
    """

    tx: optax.GradientTransformationExtraArgs
    structure: ModelStructure
    paths: PathStyle
    extras: tuple[str, ...]
    variables: VariableView
    has_workers: bool = False
    ignores_paths: bool = False
    full_paths_jaxpr: Jaxpr | None = dataclasses.field(default=None, compare=False)

    def optimizer_view(self, params: PyTree) -> PyTree:
        """Converts parameters or gradients to the tree that the chain sees."""
        params = self.variables.apply(params)
        return self.structure.with_short_paths(params)[1] if self.paths == "short" else params

    def keywords(self, wire: Wire, value: jax.Array) -> dict[str, Any]:
        """Returns the keyword arguments for the chain's ``update``."""
        return {name: {"wire": wire, "value": value}[name] for name in self.extras}

    def with_loss_scale(self) -> OptimizerCall:
        """Wraps the chain in a dynamic loss scale, unless it already has one."""
        if has_loss_scale(tx := self.tx):
            return self

        def update(*arguments: PyTree, wire: Wire, value: Any = None) -> tuple[PyTree, PyTree]:
            return tx.update(*arguments, **self.keywords(wire, value))

        scaled = dynamic_loss_scale(optax.GradientTransformationExtraArgs(tx.init, update), WORKERS)
        return dataclasses.replace(self, tx=scaled, extras=_KEYWORD_SETS[0], full_paths_jaxpr=None)

    def first_updates(self, gradients: PyTree, params: PyTree, has_workers: bool = False) -> PyTree:
        """Runs ``init`` and one ``update`` on trees from :meth:`optimizer_view`.

        Raises:
          UnstableStateError: a chain without workers changes the types of its state.
        """
        wire = _make_trial_wire(has_workers)
        state = self.tx.init(params)
        _check_no_scheduled_masks(state)
        state, keywords = strip_weak_type(state), self.keywords(wire, jnp.zeros(()))
        updates, new_state = self.tx.update(gradients, state, params, **keywords)
        if type(params) is nnx.State:
            # Multiplying by a mask for short paths strips the variables, which makes this raise.
            jax.tree.map(lambda param, update: None, params, updates)
        if not has_workers:  # the step checks the state of workers
            check_stable(
                ((), keyless_trees_to_lists(state)),
                ((), keyless_trees_to_lists(strip_weak_type(new_state))),
            )
        return updates

    def trace(self, params: PyTree, num_workers: int | None = None) -> Jaxpr:
        """Returns the jaxpr of :meth:`first_updates`, on one of ``num_workers`` if given."""
        if num_workers is None:
            return jax.make_jaxpr(self.first_updates)(params, params)
        updates = functools.partial(self.first_updates, has_workers=True)
        return _trace_on_worker(jax.make_jaxpr(updates), params, num_workers)

    def for_step(self, hidden: Collection[str] = ()) -> optax.GradientTransformation:
        """Returns a chain that accepts the model's full tree and all of the step's keywords.

        The user's chain neither sees nor updates the parameters at the ``hidden`` paths. The
        optimizer state always has full paths, so checkpoints do not depend on :attr:`paths`.
        """
        tx = self.tx
        sees_same_tree = self.paths == "full" and self.variables == VariableView() and not hidden
        if sees_same_tree and self.extras == _KEYWORD_SETS[0]:
            return tx

        def make_view(tree: PyTree) -> tuple[Any, PyTree]:
            """Returns the stripped root key (or None), and the tree that the chain sees."""
            tree = jax.tree.map_with_path(lambda p, x: None if path_str(p) in hidden else x, tree)
            tree = self.variables.apply(tree)
            return self.structure.with_short_paths(tree) if self.paths == "short" else (None, tree)

        def init(params: PyTree) -> PyTree:
            root, view = make_view(params)
            return _prefix_state(root, view, tx.init(view))

        def update(
            gradients: PyTree, state: PyTree, params: PyTree, *, wire: Wire, value: Any = None
        ) -> tuple[PyTree, PyTree]:
            root, view = make_view(params)
            # Undo _prefix_state, so that the chain gets its state with the paths it created.
            state = jax.tree.map(
                lambda x: x.tree if _is_prefixed(x) else x, state, is_leaf=_is_prefixed
            )
            keywords = self.keywords(_strip_wire_prefix(root, wire), value)
            updates, state = tx.update(make_view(gradients)[1], state, view, **keywords)
            # Put the updates back into the full tree, with zeros for the hidden parameters.
            remaining = iter(jax.tree.leaves(updates))

            def get_update(path: Any, x: jax.Array) -> jax.Array:
                return jnp.zeros(x.shape, x.dtype) if path_str(path) in hidden else next(remaining)

            return jax.tree.map_with_path(get_update, params), _prefix_state(root, view, state)

        return optax.GradientTransformationExtraArgs(init, update)


class ScheduledMaskError(ValueError):
    """``optax.inject_hyperparams`` has called a mask function with the step count."""


def _check_no_scheduled_masks(state: PyTree) -> None:
    """Rejects an initial optimizer state in which a schedule has returned Python bools."""

    def is_injected(x: Any) -> bool:
        return type(x) is optax.InjectStatefulHyperparamsState

    for node in filter(is_injected, jax.tree.leaves(state, is_leaf=is_injected)):
        for name in node.hyperparams_states:
            if any(isinstance(x, bool) for x in jax.tree.leaves(node.hyperparams[name])):
                raise ScheduledMaskError(
                    f"Trainer: Optax treats the function in {name}= as a schedule; use "
                    f'optax.inject_hyperparams(..., static_args="{name}").'
                )


def _make_trial_wire(has_workers: bool) -> Wire:
    """Returns a ``wire`` for trial traces, with which ``uncompressed=`` selects no weight.

    That option of jdml's transformations always refers to full paths, so it must not influence the
    choice of a path style.
    """
    return Wire(jax.random.key(0), has_workers=has_workers, model_paths=())


def _trace_on_worker(
    trace: Callable[[PyTree, PyTree], Jaxpr], params: PyTree, num_workers: int
) -> Jaxpr:
    """Calls ``trace(gradients, params)`` under an abstract worker axis of size ``num_workers``."""
    jaxprs: list[Jaxpr] = []
    mesh: Any = AbstractMesh((num_workers,), (WORKERS,), (AxisType.Auto,))
    # The gradients differ between workers, and the parameters do not.
    varying = True, False
    with jax.set_mesh(None):
        region = WorkerRegion(mesh, WORKERS)
        region.trace(lambda *trees: jaxprs.append(trace(*trees)), (params, params), varying)
    return jaxprs[0]


def find_optimizer_call(
    tx: Any, structure: ModelStructure, trained: PyTree, paths: Collection[PathStyle]
) -> OptimizerCall:
    """Returns the first calling convention with which the chain can be traced.

    No mesh axis is bound here, so an unbound-axis error shows that the chain communicates between
    workers. Such a chain is only checked up to its first collective.

    Raises:
      ValueError: no convention works; the message suggests an alternative.
    """
    if isinstance(tx, nnx.Optimizer):
        raise ValueError(
            "Trainer: it keeps the optimizer's state itself; pass the nnx.Optimizer's tx."
        )
    if not all(callable(getattr(tx, name, None)) for name in ("init", "update")):
        raise ValueError(
            f"Trainer: the optimizer is a {type(tx).__name__}; expected an Optax transformation, "
            "such as optax.adamw(3e-4)."
        )
    if isinstance(trained, optax.LookaheadParams):
        raise ValueError(f"Trainer: {_UNSUPPORTED_OPTIMIZERS[optax.LookaheadState]}")
    tx = optax.with_extra_args_support(tx)
    errors = []
    candidates = (
        OptimizerCall(tx, structure, style, extras, variables)
        for variables in find_distinct_views(trained)
        for extras, style in itertools.product(_KEYWORD_SETS, paths)
    )
    first = next(candidates)
    # Most chains only map over the leaves, which can be checked without tracing the whole model.
    if ignores_pytree_keys(lambda tree: first.first_updates(tree, tree), trained):
        return dataclasses.replace(first, ignores_paths=True)
    for call in itertools.chain([first], candidates):
        try:
            jaxpr = call.trace(call.optimizer_view(trained))
        except UnstableStateError, ScheduledMaskError:
            raise
        except Exception as error:  # a mask that gets another tree may fail in any way
            if not is_of_unbound_axis(error):
                if call.variables == first.variables:  # the tree that the message describes
                    errors.append((call, error))
                continue
            if (axis := unbound_axis(error)) not in (WORKERS, None):  # the step would fail too
                raise ValueError(
                    f"Trainer: the optimizer exchanges over the axis {axis!r}, but a Trainer's "
                    f"workers are the positions of {WORKERS!r}. Name that axis, or use make_step. "
                    f"jdml's own methods also take your mesh's axis with the role {WORKERS!r}."
                ) from None
            if "wire" not in call.extras:  # codecs need it for their keys and shards
                break
            return dataclasses.replace(call, has_workers=True)
        return dataclasses.replace(call, full_paths_jaxpr=jaxpr if call.paths == "full" else None)
    # The last attempt had the fewest keywords, so its error is about the chain itself.
    raise_optimizer_error(*errors[-1], trained)


_LINE_SEARCH = (
    "the optimizer's line search evaluates the loss several times in a step. Leave it out, as in "
    "optax.lbfgs(0.1, linesearch=None), or write the step and use jdml.sharding.jit_step."
)
_UNSUPPORTED_OPTIMIZERS: dict[type, str] = {
    optax.ScaleByZoomLinesearchState: _LINE_SEARCH,
    optax.ScaleByBacktrackingLinesearchState: _LINE_SEARCH,
    optax.LookaheadState: (
        "optax.lookahead trains a pair of models, and a Trainer has one. Pass the model itself "
        "with optax.chain(fast_optimizer, jdml.aggregate.average_params('data', every=sync_period, "
        "outer=optax.sgd(slow_step_size))), which is lookahead on each mesh with data=1."
    ),
    optax.contrib.SAMState: (
        "the Trainer computes one gradient in a step, and passes keywords that SAM rejects. Use "
        "optax.GradientTransformation(*optax.contrib.sam(..., opaque_mode=False))."
    ),
}


def raise_optimizer_error(call: OptimizerCall, error: Exception, trained: PyTree) -> NoReturn:
    """Raises a ``ValueError`` that explains why tracing the chain failed with ``error``."""
    try:
        state = jax.eval_shape(call.tx.init, call.optimizer_view(trained))
    except Exception:  # ``error`` already describes this failure of ``init``.
        state = ()
    for node in jax.tree.leaves(state, is_leaf=lambda x: type(x) in _UNSUPPORTED_OPTIMIZERS):
        if type(node) in _UNSUPPORTED_OPTIMIZERS:
            raise ValueError(f"Trainer: {_UNSUPPORTED_OPTIMIZERS[type(node)]}") from None
    reason = "".join(str(error).splitlines()[:1])[:300].rstrip(".")
    raise ValueError(
        f"Trainer: the optimizer fails for the model's parameters ({type(error).__name__}: "
        f"{reason}). Masks must have the parameters' tree, in which those of frozen= are None; "
        "jax.tree.map skips them. For NNX, build them from nnx.as_pure(params). The optimizer is "
        "called as update(gradients, state, params, value=loss); for other arguments, write the "
        "step and use jdml.sharding.jit_step."
    ) from error


@jax.tree_util.register_pytree_with_keys_class
@dataclasses.dataclass(frozen=True)
class _Below:
    """A pytree node that prefixes all paths of ``tree`` with ``key``."""

    key: Any
    tree: PyTree

    def tree_flatten_with_keys(self) -> tuple[Any, Any]:
        return [(self.key, self.tree)], self.key

    @classmethod
    def tree_unflatten(cls, key: Any, children: Any) -> _Below:
        return cls(key, *children)


def _is_prefixed(x: Any) -> bool:
    return isinstance(x, _Below)


def _prefix_state(root: Any, params: PyTree, state: PyTree) -> PyTree:
    """Restores full paths by nesting each ``params``-like subtree of the state under ``root``."""
    if root is None:
        return state

    def is_like_params(x: Any) -> bool:
        return type(x) is type(params) and (not hasattr(x, "keys") or {*x} == {*params})

    return jax.tree.map(
        lambda x: _Below(root, x) if is_like_params(x) else x, state, is_leaf=is_like_params
    )


def _strip_wire_prefix(root: Any, wire: Wire) -> Wire:
    """Removes the leading key ``root`` from the parameter paths in ``wire``."""
    if root is None:
        return wire
    prefix = f"{path_str((root,))}/"
    return dataclasses.replace(
        wire,
        specs=tuple((path.removeprefix(prefix), spec) for path, spec in wire.specs),
        model_paths=tuple((path.removeprefix(prefix), path) for path, _ in wire.specs),
        ignored=frozenset(path.removeprefix(prefix) for path in wire.ignored),
        probes=wire.probes and {path.removeprefix(prefix): x for path, x in wire.probes.items()},
    )
