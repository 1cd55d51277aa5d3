"""Implements ``jdml.load``, which loads a model without needing a loss, optimizer or batch."""

import functools
import os
from collections.abc import Callable, Mapping
from typing import Any

import jax
from jax.sharding import Mesh
from rich.console import Console

from jdml._checks import refuse
from jdml._internals.tracing import is_outside_of_traces
from jdml._typing import PyTree
from jdml.runtime.console import print_message
from jdml.runtime.hosts import initialize
from jdml.sharding.paths import as_pytree
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.sharding.user_mesh.roles import AxisRoles, check_axis_roles
from jdml.step.capture.user_mesh import pair_with_planner_mesh
from jdml.train.saving.reading import retry_if_removed
from jdml.train.saving.worker_states import find_worker_state
from jdml.weights.grouping import Split, Stack
from jdml.weights.initial import InitialWeights
from jdml.weights.loading.deferred import trace_load
from jdml.weights.loading.layout import LoadPlacement, RequestedPlacement, choose_layout
from jdml.weights.loading.loader import LoadOptions, WeightLoader
from jdml.weights.loading.opening import SourceLocation
from jdml.weights.loading.runs import StepChoice
from jdml.weights.loading.step_counters import find_step_counters, with_step_counters
from jdml.weights.loading.uncommitted import uncommit_in_place
from jdml.weights.translation import NameSelector, Rename, TensorTranslation, Transpose


def load(
    create: Any,
    source: SourceLocation,
    *,
    step: StepChoice = None,
    rename: Rename | None = None,
    skip: NameSelector | None = None,
    missing_ok: bool = False,
    stack: Stack | None = None,
    split: Split | None = None,
    transpose: Transpose | None = None,
    reshape: NameSelector | None = None,
    grow: NameSelector | None = None,
    ema: bool | None = None,
    mesh: Mapping[str, int] | Mesh | None = None,
    specs: PyTree = None,
    console: Console | None = None,
    axis_roles: AxisRoles | None = None,
) -> Any:
    """Returns your model with the weights of a run, an Orbax checkpoint, or ``safetensors``.

    Weights have names such as ``layers/0/kernel``, and get the model's dtypes. A pattern is a
    regular expression that is searched for in a name. The model keeps its own random streams and
    its mode, so call an NNX model's ``eval()`` before you predict. Every process of a job makes the
    same call, and reads only its own shards.

    Inside the function that you pass to ``step.init`` or ``step.restore`` of a :func:`jdml.jit`
    step, the weights are read into the planned shards, and only if there is no checkpoint.

    If the names do not match, the error lists them all, and proposes arguments that convert them.
    Where neither equal names nor a unique shape decide, it has ``...``, and lists the candidates.
    :func:`jdml.export` takes the same arguments to convert back.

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
        So does a model from ``step.abstract_state``, which keeps its shardings.
      source: A run's folder, or its ``best``; an Orbax checkpoint, or a folder of its steps; a
        ``safetensors`` file, or a folder or a list of them; each on a disk or in a bucket. Or
        ``"owner/name"`` or ``"owner/name/subfolder"`` on the Hugging Face Hub, or a tree of arrays,
        such as a dict. FP8 weights are multiplied by their scales, unless the model has FP8 arrays
        or arrays for the scales.
      step: ``"last"``, which is the default, the number of a saved step, or ``"best"``, for
        the one that ``fit(best=)`` or ``Checkpointer(best_metric=)`` keeps, or the newest in a
        folder ``best`` to which a loop saves when it improves.
      rename: A function from a tensor's name to the model's, or to None to leave the tensor out;
        or ``{pattern: replacement}``, applied in order by ``re.sub``, where None also leaves it
        out. The following arguments see the new names.
      skip: A pattern, a list of them, or a function of a name. Such tensors are not read, and such
        arrays of the model keep their values.
      missing_ok: Whether all arrays that the source lacks keep their values, as for adapters.
      stack: For scanned layers or stacked experts: a pattern that a number follows in the new
        names. With ``"layers"``, the tensors ``layers/0/kernel``, ``layers/1/kernel``, ... fill the
        array ``layers/kernel`` along dim 0. A list, as ``["layers", "experts"]``, fills the leading
        dims in the order of the numbers in a name, and ``{pattern: dim}`` any dims. The numbers
        must be evenly spaced, and may start anywhere.
      split: For fused tensors: ``{pattern: replacements}``, as in ``{"qkv": ["q", "k", "v"]}``,
        which turns a fused name into those of its parts, in their order. Either the source or the
        model has the fused name; the shapes give the dim and the sizes. If the parts alternate
        for each key head, repeat the list: ``["q", "k", "v"] * num_key_heads``.
      transpose: Patterns for kernels in PyTorch's order, ``[out, in, *window]``, which become
        ``[*window, in, out]``; or ``{pattern: axes}`` as for ``np.transpose``, where the first
        match counts. Like ``reshape``, it applies to each layer of a stacked array.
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
      axis_roles: What the axes of ``mesh`` are for, as in :func:`jdml.jit`.

    Raises:
      ValueError: weights are missing, unused or misshapen, or a run was trained with other frozen
        weights than it holds or the model has. The message names them. Or the source is quantized
        in another format than FP8, a value overflows the model's dtype, or the arguments leave open
        the layout of a kernel or the scales of FP8 weights.
      OSError: there is no such source or step, or it is damaged.
    """
    translation = TensorTranslation(
        rename, skip, transpose, reshape, missing_ok, "load", grow, stack, split
    )
    options = LoadOptions(source, step, ema, translation)
    if isinstance(create, str | os.PathLike):
        refuse("load", "create", create, "the function that creates the model, and then the source")
    if mesh is None and (specs is not None or axis_roles is not None):
        option = "axis_roles" if specs is None else "specs"
        raise ValueError(f"load: {option}= name the axes of a mesh; give mesh= too.")
    check_axis_roles("load", axis_roles)
    initialize()
    log = functools.partial(print_message, console)
    requested = None
    if mesh is not None:
        requested = RequestedPlacement(
            pair_with_planner_mesh("load", mesh, roles=axis_roles), specs
        )
    if not is_outside_of_traces():
        return trace_load(create, options, requested, log)
    # A function that is called with a current mesh needs no other.
    user = requested.user if requested and jax.sharding.get_mesh().empty else None
    initial = InitialWeights(create, log, "load", user)
    layout = choose_layout(initial, requested, log)
    try:
        return retry_if_removed(lambda: _read_model(initial, options, layout, log))
    except ValueError as error:
        if workers := find_worker_state(as_pytree(create), None):
            error.add_note(
                f"The model has a leading dim of {workers.num_workers} workers; call jdml.load "
                "inside the function that you pass to step.init."
            )
        raise


def _read_model(
    initial: InitialWeights, options: LoadOptions, layout: LoadPlacement, log: Callable[[str], None]
) -> Any:
    loader = WeightLoader(
        options,
        initial.form,
        initial.shapes,
        layout.mesh,
        layout.specs,
        widens_state=True,
        abstract=initial.abstract,
    )
    create_leaves = functools.partial(initial.place_leaves, layout.mesh, layout.specs)
    leaves, structure = jax.tree.flatten(loader.read(create_leaves))
    if not layout.is_committed:
        uncommit_in_place(leaves)
    if layout.keeps_types:
        leaves = convert_axis_types(leaves, layout.mesh)
    model = initial.form.merge_for_user(*jax.tree.unflatten(structure, leaves))
    counters = loader.read_step_counters(find_step_counters(model))
    loader.report(log)
    return with_step_counters(model, counters)
