"""The trained model of a method that keeps it in its own state, as ADMM keeps its consensus."""

import functools
from collections.abc import Collection, Iterable, Mapping

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod, result_trees
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.record import Json
from jdml.train.state import TrainState
from jdml.train.step.offload import fetch_from_host


def find_result_paths(methods: Iterable[PlacedMethod], paths: Collection[str]) -> dict[str, str]:
    """For each parameter among a state's ``paths``, that of its trained value, if a method has it.

    Under a mask, a method has only some of the parameters.
    """
    return _match_param_paths(result_trees(methods), paths)


def find_saved_result_paths(record: Json) -> dict[str, str]:
    """The same for a checkpoint."""
    paths = record["leaves"]
    if (recorded := record.get("inputs", {}).get("results")) is not None:
        return _match_param_paths(recorded, paths)
    # Up to 0.5 a record does not say so, and two methods had a result: each beside such a field.
    beside = {"metrics/admm_rho": "z", "steps": "center"}
    trees = [
        path.removesuffix(field) + result
        for path in paths
        for field, result in beside.items()
        if path.startswith("opt_state/") and path.endswith(f"/{field}")
    ]
    return _match_param_paths(trees, paths)


def _match_param_paths(trees: Iterable[str], paths: Collection[str]) -> dict[str, str]:
    of_params = [path for path in paths if path.split("/")[0] == "params"]
    pairs = ((path, tree + path.removeprefix("params")) for tree in trees for path in of_params)
    return {path: result for path, result in pairs if result in paths}


def with_results(
    results: Mapping[str, str], abstract: TrainState, per_worker: TrainState, state: TrainState
) -> tuple[PyTree, PyTree]:
    """The parameters with copies of their ``results``, and which of these have a worker dim."""
    # A caller may have restored the parameters without the optimizer's state.
    if not results or not jax.tree.leaves(state.opt_state):
        return state.params, per_worker.params
    held, flags, like = (dict(leaves_with_paths(x)) for x in (state, per_worker, abstract))

    def sharding_of(path: str, result: str) -> NamedSharding:
        """The parameter's, which ZeRO and offloading do not give to the optimizer's state."""
        sharding = like[path].sharding
        drops_dim = flags[path] and not flags[result]
        return sharding.update(spec=PartitionSpec(*sharding.spec[1:])) if drops_dim else sharding

    copies = _copy_arrays(
        tuple(held[result] for result in results.values()),
        tuple(like[result].sharding for result in results.values()),
        tuple(sharding_of(*pair) for pair in results.items()),
    )
    held |= dict(zip(results, copies, strict=True))
    paths = [path for path, _ in leaves_with_paths({"params": state.params})]
    structure = jax.tree.structure(state.params)
    return (
        jax.tree.unflatten(structure, [held[path] for path in paths]),
        jax.tree.unflatten(structure, [flags[results.get(path, path)] for path in paths]),
    )


@functools.partial(jax.jit, static_argnums=(1, 2))
def _copy_arrays(arrays: PyTree, stored: PyTree, wanted: PyTree) -> PyTree:
    """New arrays, because the next step reuses the memory of the state."""
    return jax.lax.with_sharding_constraint(
        jax.tree.map(jnp.copy, fetch_from_host(arrays, stored)), wanted
    )
