"""Implements ``jdml.load``, which loads a model without needing a loss, optimizer or batch."""

import functools
import math
import os
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding, PartitionSpec
from rich.console import Console

from jdml import sharding
from jdml._checks import refuse
from jdml._typing import PyTree
from jdml.compiler.planning.user_mesh import pair_with_planner_mesh
from jdml.plan.chips.device_memory import get_memory_budget
from jdml.runtime.hosts import initialize
from jdml.sharding.auto.weight_sharding import FSDP_AXES
from jdml.sharding.explicit import convert_axis_types
from jdml.sharding.host_arrays import is_key, is_on_mesh
from jdml.sharding.paths import broadcast_specs
from jdml.sharding.rules import axes_to_entry
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.train.privacy.guarantee import inherit_guarantee
from jdml.train.running.settings import MonitorSettings, default_console
from jdml.train.saving.reading import retry_if_removed
from jdml.weights.initial import InitialWeights
from jdml.weights.loading.loader import LoadOptions, WeightLoader
from jdml.weights.loading.opening import SourceLocation
from jdml.weights.loading.runs import StepChoice
from jdml.weights.translation import NameSelector, Rename, TensorTranslation, Transpose


def load(
    create: Any,
    source: SourceLocation,
    *,
    step: StepChoice = None,
    rename: Rename | None = None,
    skip: NameSelector | None = None,
    missing_ok: bool = False,
    transpose: Transpose | None = None,
    reshape: NameSelector | None = None,
    grow: NameSelector | None = None,
    ema: bool | None = None,
    mesh: Mapping[str, int] | Mesh | None = None,
    specs: PyTree = None,
    console: Console | None = None,
) -> Any:
    """Returns your model with the weights of a run, an Orbax checkpoint, or ``safetensors``.

    Weights have names such as ``layers/0/kernel``, and get the model's dtypes. A pattern is a
    regular expression that is searched for in a name. The model keeps its own random streams and
    its mode, so call an NNX model's ``eval()`` before you predict. Every process of a job makes the
    same call, and reads only its own shards.

    If the names do not match, the error lists them all, and proposes ``rename``, ``transpose``,
    ``reshape`` and ``skip``. :meth:`Trainer.export` takes the same arguments to convert back.

    Examples:
      >>> import numpy as np, jdml
      >>> from flax import nnx
      >>> create = lambda: nnx.Linear(3, 2, rngs=nnx.Rngs(0))
      >>> tensors = {"weight": np.ones((2, 3), np.float32)}
      >>> names = {"weight": "kernel"}
      >>> model = jdml.load(create, tensors, rename=names, transpose="kernel", skip="bias")
      jdml: loaded 1 array from the given dict; skipped bias
      >>> print(model(np.ones(3, np.float32)))
      [3. 3.]

    Args:
      create: As the first argument of :class:`Trainer`: a function that creates the model, of which
        only the arrays that are not loaded are computed; or a model, which stays unchanged. The
        result of ``eval_shape`` takes all its arrays from the source, also its random streams.
      source: A run's folder, or its ``best``; an Orbax checkpoint, or a folder of its steps; a
        ``safetensors`` file, or a folder or a list of them; each on a disk or in a bucket. Or
        ``"owner/name"`` on the Hugging Face Hub, or a tree of arrays, such as a dict.
      step: ``"last"``, which is the default, the number of a saved step, or a run's ``"best"``.
      rename: A function from a tensor's name to the model's, or to None to leave the tensor out;
        or ``{pattern: replacement}``, applied in order by ``re.sub``. The following arguments see
        the new names.
      skip: A pattern, a list of them, or a function of a name. Such tensors are not read, and such
        arrays of the model keep their values.
      missing_ok: Whether all arrays that the source lacks keep their values, as for adapters.
      transpose: Patterns for kernels in PyTorch's order, ``[out, in, *window]``, which become
        ``[*window, in, out]``; or ``{pattern: axes}`` as for ``np.transpose``, where the first
        match counts.
      reshape: Patterns or a function for tensors whose dims are then split to the model's shape,
        as ``[in, out]`` to ``[in, heads, head_dim]``.
      grow: Patterns or a function for arrays that may be larger than the source's, as with a larger
        vocabulary. The source fills the start of each dim, and the rest keeps the model's values.
      ema: Whether to take a run's moving average; by default if it has one, as ``export`` does.
      mesh: Sizes such as ``{"fsdp": -1}``, or a ``Mesh``. By default a sharded model keeps its
        layout, and ``jax.set_mesh`` gives the mesh. Otherwise a model that fits one device of a
        single process gets ordinary arrays there, and any other is sharded over all devices.
      specs: The parameters' specs on ``mesh``, or ``Rules``; by default ``fsdp`` and ``expert``
        together shard the large ones. On a mesh with other axes than these and ``data``, a model's
        own annotations or shardings come first.
      console: Where to print; by default the standard output of process 0.

    Raises:
      ValueError: weights are missing, unused or misshapen, or a run was trained with other frozen
        weights than it holds or the model has. The message names them.
      OSError: there is no such source or step, or it is damaged.

    Warns:
      UserWarning: a kernel fits in a layout that is probably wrong, or a conversion overflows.
    """
    options = LoadOptions(
        source,
        step,
        ema,
        TensorTranslation(rename, skip, transpose, reshape, missing_ok, grow=grow),
    )
    if isinstance(create, str | os.PathLike):
        refuse("load", "create", create, "the function that creates the model, and then the source")
    if mesh is None and specs is not None:
        raise ValueError("load: specs= name the axes of a mesh; give mesh= too.")
    initialize()
    log = MonitorSettings(name="jdml", console=console or default_console()).log
    user = None if mesh is None else pair_with_planner_mesh("load", mesh)
    # A function that is called with a current mesh needs no other.
    initial = InitialWeights(create, log, "load", user if jax.sharding.get_mesh().empty else None)
    keeps_types = False
    if user is None:
        target_mesh, specs = _choose_default_layout(initial, log)
    else:
        target_mesh = user.mesh
        if specs is None:
            specs = _find_own_specs(user, initial)
            keeps_types = specs is not None
        specs = _resolve_specs(user, initial.shapes[0], specs)

    def read() -> tuple[WeightLoader, tuple[list[jax.Array], Any]]:
        loader = WeightLoader(
            options,
            initial.form,
            initial.shapes,
            target_mesh,
            specs,
            widens_state=True,
            abstract=initial.abstract,
        )
        weights = loader.read(functools.partial(initial.place_leaves, target_mesh, specs))
        return loader, jax.tree.flatten(weights)

    loader, (leaves, structure) = retry_if_removed(read)
    if mesh is None and target_mesh.size == 1:
        for index, x in enumerate(leaves):  # in place, so the model is never in memory twice
            leaves[index] = _to_uncommitted(x)
    if keeps_types:
        leaves = convert_axis_types(leaves, target_mesh)
    model = loader.read_steps(initial.form.merge(*jax.tree.unflatten(structure, leaves)))
    for message in loader.get_messages():
        log(message)
    inherit_guarantee(loader.source.is_privacy_void).warn_if_void("load", 0)
    return model


def _choose_default_layout(
    initial: InitialWeights, log: Callable[[str], None]
) -> tuple[Mesh, PyTree]:
    """Returns the mesh and one spec per parameter for a load without ``mesh=``.

    The first that applies wins: the layout of an already sharded model, FSDP on the active mesh,
    one device if there is a single process and the model fits, or FSDP over all devices.
    """
    params, devices = initial.shapes[0], jax.devices()
    for x in initial.on_devices:
        if isinstance(x.sharding, NamedSharding) and x.sharding.num_devices > 1:
            mesh: Any = x.sharding.mesh
            given: list[Any] = [initial.given.get(i) for i in range(len(jax.tree.leaves(params)))]
            return mesh, [
                y.sharding.spec if is_on_mesh(y, mesh) else PartitionSpec() for y in given
            ]
    if not (active_mesh := jax.sharding.get_mesh()).empty:
        own_specs = _find_own_specs(UserMesh.from_roles("load", active_mesh, None), initial)
        return active_mesh, jax.tree.leaves(own_specs) or _make_fsdp_specs(active_mesh, params)
    size = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(initial.shapes))
    if jax.process_count() == 1 and size <= get_memory_budget(devices[:1]).usable:
        devices = devices[:1]
    elif len(devices) > 1:
        log(f"the model's large weights are sharded over all {len(devices)} devices")
    mesh = Mesh(np.array(devices), ("fsdp",))
    return mesh, _make_fsdp_specs(mesh, params)


def _find_own_specs(user: UserMesh, initial: InitialWeights) -> PyTree:
    """Returns the parameters' specs as the model gives them, or None to use the default."""
    # On a mesh for FSDP with jdml's own names, all large weights are sharded.
    if not user.is_renamed and not _find_other_axes(user):
        return None
    specs = initial.layout.read_specs(user.mesh)
    if not specs:
        return None
    structure: Any = jax.tree.structure(initial.shapes[0])
    return structure.unflatten(
        specs.get(index, PartitionSpec()) for index in range(structure.num_leaves)
    )


def _find_other_axes(user: UserMesh) -> list[str]:
    """Returns the axes of several devices that serve neither data parallelism nor FSDP."""
    others = (axis for axis, role in user.planner_names.items() if role not in ("data", *FSDP_AXES))
    return [axis for axis in others if user.mesh.shape[axis] > 1]


def _resolve_specs(user: UserMesh, params: PyTree, specs: PyTree) -> list[PartitionSpec]:
    """Converts the user's ``specs`` (a pytree, ``Rules`` or None) to one spec per parameter."""
    if isinstance(specs, sharding.Rules):
        specs = sharding.specs(params, user.mesh, specs)
    elif specs is None:
        if others := _find_other_axes(user):
            raise ValueError(
                f"load: without a loss, jdml cannot tell what the axis {others[0]!r} shards; give "
                "specs=, or use Trainer.load."
            )
        fsdp_specs = _make_fsdp_specs(user.planner_mesh, params)
        return [rename_spec(spec, user.user_names) for spec in fsdp_specs]
    return [x or PartitionSpec() for x in broadcast_specs(specs, params)]


def _make_fsdp_specs(mesh: Mesh, params: PyTree) -> list[PartitionSpec]:
    shapes = jax.tree.leaves(params)  # without annotations, which may name other axes
    # Only a loss shows which dim holds experts, so `expert` acts as a part of `fsdp`.
    if not (axes := [axis for axis in FSDP_AXES if mesh.shape.get(axis, 1) > 1]):
        return [PartitionSpec()] * len(shapes)
    name = " × ".join(axes)
    merged = AbstractMesh((math.prod(mesh.shape[axis] for axis in axes),), (name,))
    return [
        PartitionSpec(*(entry and axes_to_entry(axes) for entry in spec))
        for spec in sharding.specs(shapes, merged, sharding.infer_fsdp(axis=name))
    ]


def _to_uncommitted(x: jax.Array) -> jax.Array:
    """Returns an uncommitted copy, which JAX moves wherever it is used, like a new array."""
    if is_key(x):
        bits = _to_uncommitted(jax.random.key_data(x))
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(x))
    return jax.device_put(np.asarray(x))
