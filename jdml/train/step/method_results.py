"""Extracts the trained model from the optimizer state, for methods that store it there.

In some distributed training methods, the final model is not the mean of the workers' parameters.
ADMM stores a consensus variable in its Optax state, and elastic averaging stores a center. This
module calls such a value the method's *result*. ``TrainStep.consensus`` uses it in place of the
parameter, for example ``opt_state/1/center/w`` instead of ``params/w``.
"""

import functools

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.aggregate.description import result_trees
from jdml.sharding.paths import leaves_with_paths
from jdml.step.layout.offload import fetch_from_host
from jdml.train.saving.inputs import CheckpointedStep
from jdml.train.saving.method_records import find_worker_weights
from jdml.train.saving.worker_states import describe_step
from jdml.train.state import TrainState
from jdml.train.step.last_round import finish_rounds


def with_results(step: CheckpointedStep, state: TrainState) -> tuple[PyTree, PyTree]:
    """Replaces parameters by copies of their results.

    Returns:
      The new parameters, and a tree with True for each of them that has a leading dim of workers.
    """
    abstract, per_worker = step.abstract_state, step.per_worker
    # A caller may have restored the parameters without the optimizer's state.
    if not result_trees(step.methods) or not jax.tree.leaves(state.opt_state):
        return state.params, per_worker.params
    workers = describe_step(step)
    if not (results := workers.find_results()):
        return state.params, per_worker.params
    arrays, flags, shapes = (dict(leaves_with_paths(x)) for x in (state, per_worker, abstract))
    arrays |= finish_rounds(workers, arrays)

    def get_target_sharding(path: str, result: str) -> NamedSharding:
        """Returns the parameter's sharding; with ZeRO or offloading, the result's differs."""
        sharding = shapes[path].sharding
        drops_dim = flags[path] and not flags[result]
        return sharding.update(spec=PartitionSpec(*sharding.spec[1:])) if drops_dim else sharding

    copies = _copy_arrays(
        tuple(arrays[result] for result in results.values()),
        tuple(shapes[result].sharding for result in results.values()),
        tuple(get_target_sharding(*pair) for pair in results.items()),
    )
    arrays |= dict(zip(results, copies, strict=True))
    paths = [path for path, _ in leaves_with_paths({"params": state.params})]
    structure = jax.tree.structure(state.params)
    return (
        jax.tree.unflatten(structure, [arrays[path] for path in paths]),
        jax.tree.unflatten(structure, [flags[results.get(path, path)] for path in paths]),
    )


def get_worker_weights(step: CheckpointedStep, state: TrainState) -> jax.Array | None:
    """Returns the workers' weights in the mean of the parameters; None if they are equal."""
    if not any(x.description.model_weight for x in step.methods):
        return None
    path = find_worker_weights([method.to_saved() for method in describe_step(step).methods])
    # A caller may have restored the parameters without the optimizer's state.
    if path is None or (weights := dict(leaves_with_paths(state)).get(path)) is None:
        return None
    stored = dict(leaves_with_paths(step.abstract_state))[path].sharding
    on_devices = NamedSharding(stored.mesh, stored.spec)
    return _copy_arrays(weights, stored, on_devices) if weights.ndim else None


@functools.partial(jax.jit, static_argnums=(1, 2))
def _copy_arrays(arrays: PyTree, stored: PyTree, wanted: PyTree) -> PyTree:
    """Copies arrays from the shardings ``stored`` to the shardings ``wanted``.

    A copy is needed because the next step reuses the state's memory.
    """
    return jax.lax.with_sharding_constraint(
        jax.tree.map(jnp.copy, fetch_from_host(arrays, stored)), wanted
    )
