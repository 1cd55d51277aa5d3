"""Compiles a single-device training step to run sharded on a mesh.

    state = init(create_train_state, mesh, rules, key)
    step = jit_step(train_step, mesh, rules)
    for batch in batches:
        state, metrics = step(state, batch)

``jax.jit`` needs the shardings of parameters, optimizer state, batch and results. Here the rules
provide them. State consists of NNX modules and optimizers, which the function changes in place, and
of arguments that it returns with the same structure and shapes, unless these could be a batch.
Weights that are only read follow the rules too. The batch is found among the other arguments, as by
``jdml.jit``. Gradients are computed over the global batch; for other ways to exchange gradients see
``jdml.train.make_step``.
"""

import dataclasses
import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import read_step_memory
from jdml.custom_step.arguments import flatten_call
from jdml.custom_step.calling import StepCaller
from jdml.custom_step.jit_step.roles import ManuallyShardedStep, ManualOptions
from jdml.custom_step.jit_step.shardings import ManualSignature, make_signature
from jdml.custom_step.meshes import hiding_callers_mesh
from jdml.custom_step.options import read_selectors
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.runner_cache import RunnerMatch
from jdml.custom_step.step_layout import lay_out
from jdml.runtime.console import print_message
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.constrain import use_rules
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.batches import HostBatch, default_batch_axes
from jdml.sharding.operations.gathered import warn_of_unused_codec
from jdml.sharding.programs.memory import peak_bytes
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.sharding.rules import Axis, Rules
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.build.program import StepProgram
from jdml.step.build.unused_axes import warn_of_unused_axes
from jdml.step.call.planner import StepPlanner
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.reader import CallStructure
from jdml.step.capture.tracebacks import with_short_tracebacks
from jdml.tracing.walk import walk_equations

_log = logging.getLogger("jdml.sharding")

_MAX_UNDONATED_SHARE = 0.75
"""Beyond this share of a device's memory, the state is donated. The rest is for other arrays."""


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
) -> ShardedCaller:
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
      constrain_activations: as in ``make_step``, including its warning about excess communication.
      static_argnums: positions of further static arguments, as in ``jax.jit``.
      static_argnames: names of further static arguments.
      sample_dims: maps the name of a data argument to the batch dim of each of its leaves, or None
        for a leaf that all samples share, as in ``make_step``: ``{"batch": {"frames": 1, "priors":
        None}}``. By default it is the first dim that no scan runs over.
      host_batch: what each of several processes passes as data, as in ``make_step``. State that
        differs between the processes gets the values of the first, with a warning.
      donate_argnums: positions of the arguments to donate, as in ``jax.jit``, instead of
        ``donate``. Only state is donated, so a batch among them stays valid.
      donate_argnames: names of further arguments to donate.

    Returns:
      A function with the same arguments. Its ``lower(...)`` works like that of ``jax.jit``, for
      ``check_compiled``, ``collectives`` and the memory use of the step. The outputs of this
      program are a tuple of the new state (the variables of all modules first) and a tuple of the
      other results. A variable that the step leaves unchanged is None there.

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
    donated = read_selectors("donate", donate_argnums, donate_argnames)
    if donated and donate is not None:
        raise ValueError(
            f"jit_step: got both donate={donate} and donate_argnums or donate_argnames; leave out "
            "one of the two."
        )
    options = ManualOptions(
        mesh=mesh,
        rules=rules,
        param_specs=param_specs,
        batch_axes=axes,
        constrain_activations=constrain_activations,
        static=read_selectors("static", static_argnums, static_argnames),
        donated=donated,
        donates_state=False if donated else donate,
        argument_dims={} if sample_dims is None else sample_dims,
        host_batch=host_batch,
    )
    return ShardedCaller(function, options, StepLog(functools.partial(print_message, None)))


class ShardedCaller(StepCaller):
    """The result of :func:`jit_step`: a function with the arguments and the results of the step."""

    _options: ManualOptions

    @property
    def mesh(self) -> Mesh:
        """The mesh of the step, with Auto axes."""
        return with_auto_axes(self._options.mesh)

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Returns the lowered program for a call with these arguments, which are not changed.

        Any array may be a ``jax.ShapeDtypeStruct``, as from ``jax.eval_shape`` or
        ``nnx.eval_shape``. The mesh may consist of compile-only devices, as from ``gpu_devices``.
        """
        with hiding_callers_mesh(self._options):
            runner, compiled = self._compile(self._plans.parse(args, kwargs))
            lowered = compiled.step.lower()
        assert isinstance(runner.signature, ManualSignature)
        lowered.out_tree = jax.tree.structure(runner.signature.output_tree)
        return lowered

    @with_short_tracebacks
    @collecting_rarely()
    def _plan_call(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch:
        """The user has chosen the layout, so the only decision is whether to donate the state."""
        options = self._options
        # Once the processes have passed different examples, assume that they always do.
        if self._runners.has_seen_local_batches():
            options = dataclasses.replace(options, host_batch="local")
        step = ManuallyShardedStep(self._function, options, call).on_mesh(
            UserMesh(options.mesh, self.mesh)
        )
        signature = make_signature(step, leaves)
        step.pure.warn_of_shared_variables("use the module itself instead of its State")
        planner = StepPlanner(lay_out(signature))
        if options.donates_state is None and _nearly_fills_memory(planner.program):
            log_once_per_job(
                _log,
                "jit_step: two copies of the state do not fit in a device's memory, so each step "
                "deletes the old arrays. Copy those that you keep (jnp.copy), and pass "
                "donate=True.",
            )
            signature = dataclasses.replace(signature, donates_state=True)
            planner = StepPlanner(lay_out(signature))
        program = planner.compile().step
        traced = program.traced  # Tracing records what the check of the traffic needs.
        if not any(isinstance(leaf, jax.core.Tracer) for leaf in leaves):  # Tracers lack shardings.
            warn_of_unused_axes(
                "jit_step",
                UserMesh(self.mesh, self.mesh),
                options.batch_axes,
                (signature.abstract_leaves, signature.layout.result_specs),
                lambda: walk_equations(traced.jaxpr),
                lambda axis: f"batch={(*options.batch_axes, axis)}",
            )
        if (codec := options.rules.fsdp_codec) is not None:
            warn_of_unused_codec("jit_step", codec, self.mesh, traced.jaxpr)
        runner = StepRunner(signature, leaves, planner)
        self._runners.add(runner, call, leaves, structure)
        return runner, runner.find_misplaced(leaves)

    def _call_in_trace(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Calls the program like a nested ``jax.jit``, so that the shardings still apply."""
        call = self._plans.parse(args, kwargs)
        with hiding_callers_mesh(self._options):
            runner, compiled = self._compile(call)
            signature = runner.signature
            leaves, _ = flatten_call(call)
            leaves = jax.device_put(leaves, signature.shardings)
            computed = compiled.step.jitted(*signature.group_leaves(leaves))
        return runner.finish(call, runner.collect_results(computed, leaves))

    def _call_directly(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        with use_rules(self.mesh, self._options.rules):
            return super()._call_directly(args, kwargs)


def _nearly_fills_memory(program: StepProgram[Any]) -> bool:
    """Compiles the program to check this, unless the devices report no limit, as CPUs do."""
    attached = [device for device in jax.local_devices() if device in program.mesh.devices.flat]
    if attached and (limit := read_step_memory(attached[0])):
        compiled = program.lower().compile()
        with skipped_if_unreadable("jit_step assumes that two copies of the state fit in memory"):
            return peak_bytes(compiled) > _MAX_UNDONATED_SHARE * limit
    return False
