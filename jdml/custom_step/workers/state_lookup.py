"""Finds the workers' state among the arguments of a ``jdml.jit(workers="data")`` step.

``step.init`` gives each worker its own copy of the state, along the worker dim, and records each
array in a ``StateArray``. A call that needs a new trace, such as for another batch size, must find
these arrays among its flattened arguments.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from jdml.compiler.step_plan import Decision
from jdml.custom_step.arguments import FlatUserStep
from jdml.custom_step.meshes import find_given_mesh
from jdml.custom_step.options import CALLER
from jdml.custom_step.workers.state_variation import StateArray, get_state_array
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.capture.arguments import CallArguments, join_arguments
from jdml.train.saving.worker_states import find_worker_state


def find_state_in_call(
    step: FlatUserStep,
    call: CallArguments,
    leaves: Sequence[Any],
    mesh: Decision[UserMesh] | None,
    array_by_path: dict[str, StateArray],
) -> tuple[Decision[UserMesh], dict[int, StateArray]]:
    """Returns the mesh of the state, and leaf index → array for all of its arrays.

    Args:
      step, call, leaves: The step, its arguments, and their arrays.
      mesh: The step's current mesh, if any. Its ``planner_mesh`` has jdml's own axis names.
      array_by_path: The state from this step's ``init``; empty if that has not been called.

    Raises:
      ValueError: an array of the state is missing, or has no worker dim.
    """
    if not array_by_path:
        mesh, array_by_path = _find_state_of_other_step(step, call, leaves)
    found = {}
    for index, info in enumerate(step.infos):
        array = array_by_path.get(info.path)
        if array and array.type.shape == np.shape(leaves[index]):
            found[index] = array
    is_complete = len(found) >= len(array_by_path)
    worker_dim_sizes = {array.type.shape[0] for array in found.values()}
    if (
        mesh is None
        or not is_complete
        or worker_dim_sizes != {mesh.value.planner_mesh.shape.get(WORKERS)}
    ):
        raise ValueError(
            f"{CALLER}: with workers=, each worker needs its own copy of the state. Create it "
            "with state = step.init(create, batch), and pass that state, not its consensus."
        )
    return mesh, found


def _find_state_of_other_step(
    step: FlatUserStep, call: CallArguments, leaves: Sequence[Any]
) -> tuple[Decision[UserMesh] | None, dict[str, StateArray]]:
    """Returns the mesh, and path → array, of a state from another step's ``init``, as in a GAN."""
    args = dict(zip(call.names, join_arguments(call.modules, call.args), strict=True))
    state = find_worker_state(args, None)
    if state is None:
        return None, {}
    # The paths of the step's leaves may differ from those in `args`, as for tied variables.
    array_by_leaf_id = {}
    for path, leaf in leaves_with_paths(args):
        if path in state.types:
            array_by_leaf_id[id(leaf)] = get_state_array(state.types[path])
    arrays = {}
    for info, leaf in zip(step.infos, leaves, strict=True):
        if id(leaf) in array_by_leaf_id:
            arrays[info.path] = array_by_leaf_id[id(leaf)]
    given = find_given_mesh(step.options)  # from this step's options or from jax.set_mesh
    return given or Decision(state.user_mesh, "user", "the state is already on it"), arrays
