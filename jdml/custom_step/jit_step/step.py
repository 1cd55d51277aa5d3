"""Compiles a single-device training step to run sharded on a mesh.

    state = init(create_train_state, mesh, rules, key)
    step = jit_step(train_step, mesh, rules)
    for batch in batches:
        state, metrics = step(state, batch)

``jax.jit`` needs the shardings of parameters, optimizer state, batch and results. Here the rules
provide them. State consists of NNX modules and optimizers, which the function changes in place, and
of arguments that it returns with the same structure and shapes, unless these could be a batch.
Weights that are only read follow the rules too. All other arguments are data, which are sharded
along the first dim. Gradients are computed over the global batch; for other ways to exchange
gradients see ``jdml.train.make_step``.
"""

import dataclasses
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._checks import refuse
from jdml._typing import PyTree
from jdml.custom_step.jit_step.hosts import MultiHostArguments
from jdml.custom_step.jit_step.program import JitProgram, JitSettings
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.arrays import is_on_mesh
from jdml.sharding.multihost.batches import HostBatch, default_batch_axes
from jdml.sharding.multihost.examples import warn_of_plain_evaluation
from jdml.sharding.rules import Axis, Rules, axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh import explicit
from jdml.step.calls.arguments import (
    CallArguments,
    guess_weight_arguments,
    parameter_positions,
)
from jdml.step.calls.leaves import release_flax_cache
from jdml.step.calls.parameters import check_donated

_log = logging.getLogger("jdml.sharding")


def jit_step(
    function: Callable[..., Any],
    mesh: Mesh | Sizes,
    rules: Rules | PyTree = None,
    *,
    batch: Axis = None,
    donate: bool | None = None,
    constrain_activations: bool = True,
    static_argnums: int | Sequence[int] = (),
    static_argnames: str | Sequence[str] = (),
    sample_dims: Mapping[str, PyTree] | None = None,
    host_batch: HostBatch = "auto",
    donate_argnums: int | Sequence[int] = (),
    donate_argnames: str | Sequence[str] = (),
) -> "JittedStep":
    """Compiles ``function`` for the mesh, with state and data sharded according to the rules.

    Args:
      function: ``(state, batch) -> (state, metrics)`` with a Flax train state; ``(model, optimizer,
        batch) -> loss`` with NNX objects, changed in place as under ``nnx.jit``; ``(params,
        opt_state, batch) -> (params, opt_state, loss)``; or a similar function. Calls of
        ``constrain`` in it use the rules. Leaves that are neither arrays nor numbers, such as
        strings and functions, are static: each value is compiled anew.
      mesh: the mesh to run on, with Auto or Explicit axes; or its sizes, such as ``{"fsdp": -1}``.
      rules: logical names → mesh axes, or the specs of the parameters, as from ``infer_specs``.
        State that is already on the mesh, such as the result of ``init``, keeps its sharding and
        needs neither; other state is placed in the first call.
      batch: mesh axes that shard the first dim of the data; by default the axes of ``"batch"`` in
        the rules, otherwise the axes named ``"data"`` and ``"fsdp"``, or the first axis of the
        mesh.
      donate: whether the new state reuses the memory of the old one, whose arrays are then deleted,
        even if you still refer to them. By default this happens, with a warning, only if the step
        does not fit in the devices' memory otherwise. An argument that could be a batch is never
        deleted.
      constrain_activations: as in ``make_step``, including its warning about excess traffic.
      static_argnums: positions of further static arguments, as in ``jax.jit``.
      static_argnames: names of further static arguments.
      sample_dims: maps the name of a data argument to the batch dim of each of its leaves, or None
        for a leaf that all samples share, as in ``make_step``: ``{"batch": {"frames": 1, "priors":
        None}}``. By default it is the first dim.
      host_batch: what each of several processes passes as data, as in ``make_step``. State that
        differs between the processes gets the values of the first, with a warning.
      donate_argnums: positions of the arguments to donate, as in ``jax.jit``, instead of
        ``donate``. Only state is donated, so a batch among them stays valid.
      donate_argnames: names of further arguments to donate.

    Returns:
      A function with the same arguments. Its ``lower(...)`` works like that of ``jax.jit``, for
      ``check_compiled``, ``collectives`` and the memory use of the step. The outputs of this
      program are a tuple of the new state (the variables of all modules first) and a tuple of the
      other results.

    Warns:
      PerformanceWarning: at the first call, if nothing is sharded over a mesh axis longer than 1.
    """
    mesh = as_mesh("jit_step", mesh)
    rules, param_specs = (rules, None) if isinstance(rules, Rules) else (Rules(), rules)
    axes = entry_to_axes(default_batch_axes(mesh, rules) if batch is None else batch)
    for axis in axes:
        if axis not in mesh.shape:
            raise ValueError(
                f"jit_step: batch={batch!r}, but the mesh has axes {mesh.axis_names}; name one of "
                "them, or several"
            )
    static = frozenset(jax.tree.leaves((static_argnums, static_argnames)))
    donated = frozenset(jax.tree.leaves((donate_argnums, donate_argnames)))
    if donated and donate is not None:
        raise ValueError(
            f"jit_step: got both donate={donate} and donate_argnums or donate_argnames; leave out "
            "one of the two."
        )
    check_donated(function, donated)
    if not isinstance(sample_dims, Mapping | None):
        refuse("jit_step", "sample_dims", sample_dims, "a dict by the names of the arguments")
    return JittedStep(
        function,
        mesh,
        rules,
        param_specs,
        axes_to_entry(axes),
        True if donated else donate,
        donated,
        constrain_activations,
        static,
        sample_dims or {},
        host_batch,
    )


@dataclasses.dataclass(eq=False, repr=False)
class JittedStep(JitSettings):
    """The callable returned by :func:`jit_step`; it caches one program per argument structure."""

    def __post_init__(self) -> None:
        self._parameters = parameter_positions(self.function)
        # Both caches are keyed by `CallArguments.cache_key`; `_weights` is for `_find_weights`.
        self._programs: dict[Any, JitProgram] = {}
        self._weights: dict[Any, list[int]] = {}
        self._has_logged_guess = False
        self._hosts = MultiHostArguments(self.mesh, self.batch, self.host_batch, self.sample_dims)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        release_flax_cache()
        call = CallArguments.from_call(args, kwargs, self._parameters, self.static)
        program, results = self._apply(call, JitProgram.run)
        state, others = explicit.restore_axis_types(results, self.given_mesh, program.is_explicit)
        if self._hosts.has_local_batches:
            self._hosts.record_results(others)
            warn_of_plain_evaluation("jit_step", self.mesh, program.state_specs)
        return program.assemble_result(call, state, others)

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        """Binds the step as a method when it is a class attribute, as ``jax.jit`` does."""
        return self if instance is None else functools.partial(self, instance)

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Returns the lowered program for a call with these arguments, which are not changed.

        Any array may be a ``jax.ShapeDtypeStruct``, as from ``jax.eval_shape`` or
        ``nnx.eval_shape``. The mesh may consist of compile-only devices, as from ``gpu_devices``.
        """
        call = CallArguments.from_call(args, kwargs, self._parameters, self.static)
        return self._apply(call, lambda program, *placed: program.jitted.lower(*placed))[1]

    def _apply(self, call: CallArguments, method: Callable[..., Any]) -> tuple[JitProgram, Any]:
        """Places the arguments, and returns ``(program, method(program, state, data))``.

        ``method`` runs or lowers the program. Before that, the arrays are converted to the mesh's
        axis types, the processes' local data is combined into global arrays if necessary, and the
        program for these arguments is looked up or built.
        """
        arrays = call.variables, call.args
        has_explicit = any(map(explicit.has_explicit_axes, jax.tree.leaves(arrays)))
        refs = [x for x in jax.tree.leaves(call.args) if isinstance(x, jax.Ref)]
        if not all(is_on_mesh(x, self.mesh) for x in refs):
            raise ValueError(
                "jit_step: an argument is a jax.Ref that is not on the mesh, and a Ref cannot "
                "move. Create it from a placed array: jax.tree.map(jax.new_ref, init(...))."
            )
        # The axis types of a Ref cannot change either, so the program uses the Refs' mesh.
        mesh = refs[0].sharding.mesh if refs else self.mesh

        def apply(variables: PyTree, args: PyTree) -> Any:
            converted = call._replace(variables=variables, args=args)
            if self._hosts.is_needed(converted):
                weights = self._find_weights(converted, has_explicit)
                converted = self._hosts.make_global(
                    converted, weights, compare=method is JitProgram.run
                )
            if method is not JitProgram.run:
                converted = converted.with_shapes(mesh)
            program = self._program_for(converted, has_explicit)
            program.prepare(converted, mesh)
            return program, method(program, *program.place_arguments(converted))

        call.check_not_deleted()
        if refs:
            with jax.set_mesh(mesh):
                return apply(*explicit.convert_axis_types(arrays, mesh))
        return explicit.call_on_auto_axes(apply, mesh, *arrays, explicit=has_explicit)

    def _program_for(self, call: CallArguments, is_explicit: bool) -> JitProgram:
        if (key := call.cache_key()) not in self._programs:
            self._programs[key] = JitProgram(self, call, is_explicit)
        return self._programs[key]

    def _find_weights(self, call: CallArguments, is_explicit: bool) -> list[int]:
        """Returns the indices of state and weight arguments, given only this process's batch."""
        if (key := call.cache_key()) not in self._weights:
            try:
                self._weights[key] = self._program_for(call, is_explicit).weight_indices
            except Exception as error:
                # Tracing may need the global batch. A real error is raised again in that trace.
                self._weights[key] = guess_weight_arguments(call, self.sample_dims)
                self._log_guess([call.names[index] for index in self._weights[key]], error)
        return self._weights[key]

    def _log_guess(self, weight_names: list[str], error: Exception) -> None:
        if self._has_logged_guess:
            return
        self._has_logged_guess = True
        log_once_per_job(
            _log,
            "jit_step: the step cannot be traced with one process's batch (%s), so it guesses that "
            "the arguments %s, besides NNX objects, are state or weights. If one of them is data, "
            "name it in sample_dims=.",
            f"{type(error).__name__}: {error}".splitlines()[0],
            weight_names,
        )
