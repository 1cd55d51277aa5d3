"""Builds the jitted program of a custom step, for a layout and a memory policy.

The step is traced again, now on the mesh. Its jaxpr then passes through these stages:

1. Gradient calls without a plan become JAX's ordinary gradients.
2. The optimizer's matrix operations are divided among the devices.
3. The rest of the step, such as a target network's forward pass, gets fused attention, sharding
   constraints and XLA's workarounds. The remaining gradient calls are opaque to these passes.
4. Each of those calls is replaced with its ``ShardedGradient``.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.passes import apply_forward_rewrites
from jdml.compiler.planned_step import get_compile_context, get_compiler_options
from jdml.compiler.planning.attention import MIN_LENGTH
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.custom_step.layout import CustomStepLayout
from jdml.custom_step.optimizer_matrices import distribute_optimizer
from jdml.custom_step.options import CALLER
from jdml.custom_step.sharded_gradient import ShardedGradient
from jdml.custom_step.tasks import list_updated_leaves
from jdml.custom_step.worker_draws import with_independent_draws
from jdml.custom_step.workers import WorkerMapping
from jdml.plan.step_plan import Decision, FusedAttention, MemoryPolicy
from jdml.rewrite.attention.report import AttentionReport
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.host_arrays import spans_all_processes
from jdml.sharding.host_programs import check_same_program
from jdml.sharding.mesh import SEQ
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate
from jdml.tracing.walk import get_shape
from jdml.train.step.assembly import WORKERS, get_step_axes
from jdml.train.step.compiler_options import CompilerOptions


@dataclasses.dataclass(frozen=True, eq=False)
class ProgramSignature:
    """The inputs and outputs of a step's program, which no memory policy changes.

    Attributes:
      layout: The plan of the step, or with ``workers`` that of one worker.
      types: The global type of each leaf.
      workers: The map over the workers, if there are any.
      sets_mesh: Whether the model is traced with a current mesh, for its own constraints.
    """

    layout: CustomStepLayout
    types: Sequence[jax.ShapeDtypeStruct]
    workers: WorkerMapping | None
    sets_mesh: bool

    @property
    def mesh(self) -> Decision[Mesh]:
        """The mesh of the whole step."""
        return (self.workers or self.layout).mesh

    @property
    def batch_dims(self) -> dict[int, int]:
        """Leaf index → batch dim, for the leaves of the global batch."""
        return dict(self.workers.split_dims) if self.workers else self.layout.analysis.batch_dims

    @functools.cached_property
    def shardings(self) -> list[NamedSharding]:
        """The sharding of each leaf."""
        if self.workers:
            return list(map(self.workers.get_sharding, range(len(self.types))))
        return [NamedSharding(self.mesh.value, spec) for spec in self.layout.specs]

    @functools.cached_property
    def abstract_leaves(self) -> list[jax.ShapeDtypeStruct]:
        """The type of each leaf, with its sharding."""
        return [x.update(sharding=s) for x, s in zip(self.types, self.shardings, strict=True)]

    @functools.cached_property
    def donated(self) -> list[int]:
        """The leaves whose memory the program reuses."""
        analysis = self.layout.analysis
        updated = (i for i in list_updated_leaves(analysis) if self._keeps_type(i))
        return [i for i in updated if analysis.step.infos[i].is_donated]

    @functools.cached_property
    def retained(self) -> list[int]:
        """The other leaves."""
        return sorted(set(range(len(self.types))) - set(self.donated))

    @functools.cached_property
    def result_shardings(self) -> dict[int, NamedSharding | None]:
        """Result index → sharding, or None if XLA chooses. Reused leaves are not returned."""
        analysis = self.layout.analysis
        chosen = {}
        for result, spec in self.layout.result_specs.items():
            if self.workers:
                spec = P(WORKERS, *spec)
            chosen[result] = NamedSharding(self.mesh.value, spec)
        for leaf, result in analysis.successors.items():
            if self._keeps_type(leaf):
                chosen[result] = self.shardings[leaf]
        results = range(len(analysis.graph.results))
        return {j: chosen.get(j) for j in results if j not in analysis.reused}

    def group_leaves(self, leaves: Sequence[Any]) -> tuple[list[Any], list[Any]]:
        """Returns the program's two arguments: the donated leaves, and the others."""
        return [leaves[i] for i in self.donated], [leaves[i] for i in self.retained]

    def _keeps_type(self, index: int) -> bool:
        """Checks that the successor of a leaf does not gain a worker dim."""
        return self.workers is None or index in self.workers.stacked


class CustomProgram:
    """The jitted step, as a function of :meth:`ProgramSignature.group_leaves`.

    Attributes:
      gradients: The planned gradient of each loss, in the order of the layout.
    """

    def __init__(self, signature: ProgramSignature, policy: MemoryPolicy) -> None:
        self.signature, self.mesh = signature, signature.mesh.value
        self._analysis = signature.layout.analysis
        self._options = options = self._analysis.step.options
        self.gradients = [
            ShardedGradient(task, plan.with_policy(policy), self.mesh, options)
            for task, plan, _ in signature.layout.losses
        ]
        batch_axes = get_step_axes(self.mesh, bool(options.workers))[1]
        self._activations = ActivationPass(self.mesh, batch_axes, options.rules)
        given = get_compiler_options(options, self.mesh, policy.remat)
        self.compiler_options = CompilerOptions(given, self.mesh)

    @functools.cached_property
    def jitted(self) -> Any:
        """The function that returns the results in ``signature.result_shardings``, as a list."""
        signature = self.signature
        results = list(signature.result_shardings)

        def step(donated: list[Any], retained: list[Any]) -> list[Any]:
            by_index = dict(
                zip(signature.donated + signature.retained, donated + retained, strict=True)
            )
            leaves, workers = [by_index[i] for i in range(len(by_index))], signature.workers
            outputs = workers.run(self._run, leaves, results) if workers else self._run(leaves)
            return [outputs[j] for j in results]

        return jax.jit(
            step,
            out_shardings=list(signature.result_shardings.values()),
            donate_argnums=0,
            compiler_options=self.compiler_options.passed or None,
        )

    @functools.cached_property
    def traced(self) -> jax.stages.Traced:
        """The trace for the signature's types. Calls reuse it, and its compiled program."""
        with get_compile_context(self.mesh):
            return self.jitted.trace(*self.signature.group_leaves(self.signature.abstract_leaves))

    def lower(self) -> jax.stages.Lowered:
        """Lowers the step for the signature's types."""
        with get_compile_context(self.mesh):
            return self.traced.lower()

    def check_hosts(self) -> None:
        """Raises ``ValueError`` in every process unless all would compile this program."""
        if spans_all_processes(self.mesh):
            self.compiler_options.drop_in_all()
            check_same_program(CALLER, self.lower())
            self.compiler_options.check_same(CALLER)

    def check_traffic(self) -> None:
        """Warns of excessive communication, if a single pass has seen all of the step's matmuls."""
        if self.signature.workers:
            return
        if not self.gradients:
            self._activations.check(lambda: self.lower().compile())
        elif len(self._analysis.calls) == 1 and not self._analysis.outer_contractions:
            (gradient,) = self.gradients
            if not gradient.task.site.is_in_loop:
                count = gradient.num_micro_batches
                gradient.activations.check(lambda: self.lower().compile(), micro_batches=count)

    def _run(self, leaves: list[Any]) -> dict[int, Any]:
        """Evaluates the rewritten step, or one worker's, and returns its results by index."""
        analysis, workers = self._analysis, self.signature.workers
        with workers.connect_methods(leaves) if workers else contextlib.nullcontext():
            jaxpr = analysis.step.trace(
                leaves, self.mesh if self.signature.sets_mesh else None
            ).jaxpr
        self._check_same_trace(jaxpr)
        if workers:
            jaxpr = with_independent_draws(jaxpr, analysis)
        planned = self._match_losses(jaxpr)
        jaxpr = replace_gradient_calls(jaxpr, lambda x: None if x in planned else x.differentiate)
        jaxpr, distributed = distribute_optimizer(jaxpr, self.signature.layout, self.mesh)
        traced = trace_call(functools.partial(self._evaluate_on_mesh, jaxpr), leaves)
        jaxpr = replace_gradient_calls(traced.jaxpr, (planned | distributed).get)
        results = traced.rebuild(evaluate(jaxpr, traced.inputs))
        return {j: results[j] for j in self.signature.result_shardings}

    def _check_same_trace(self, jaxpr: ClosedJaxpr) -> None:

        def describe(jaxpr: ClosedJaxpr) -> list[Any]:
            operands = [call.invars for call in find_gradient_calls(jaxpr)]
            return [list(map(get_shape, xs)) for xs in (*operands, jaxpr.jaxpr.outvars)]

        if describe(jaxpr) != describe(self._analysis.trace.jaxpr):
            raise ValueError(
                f"{CALLER}: two traces of the step have different losses or results. Let its "
                "Python code depend only on its arguments, and pass settings that change as "
                "static ones."
            )

    def _match_losses(self, jaxpr: ClosedJaxpr) -> dict[TracedLoss, FlatFunction]:
        """Returns the replacement for each loss in a new trace that has a plan."""
        by_site = {x.task.site: x for x in self.gradients}
        planned: dict[TracedLoss, FlatFunction] = {}
        for call, site in zip(find_gradient_calls(jaxpr), self._analysis.calls, strict=True):
            loss = call.params["loss"]
            if site is not None:
                planned[loss] = functools.partial(by_site[site], loss)
        return planned

    def _evaluate_on_mesh(self, jaxpr: ClosedJaxpr, leaves: list[Any]) -> list[Any]:
        """Evaluates the step with the rewrites for the code outside of its planned losses."""
        analysis, options = self._analysis, self._options
        # The forward rewrites take the weights first, and the activation pass takes the batch
        # second.
        weights, batch = sorted(analysis.weights), sorted(analysis.batch_dims)
        others = sorted(set(range(len(leaves))) - {*weights, *batch})

        def step(*groups: dict[int, Any]) -> list[Any]:
            by_index = {i: x for group in groups for i, x in group.items()}
            return evaluate(jaxpr, [by_index[i] for i in range(len(leaves))])

        rewritten = step
        if analysis.outer_contractions and not analysis.plain_gradient_lines:
            min_length = 0 if self.mesh.shape.get(SEQ, 1) > 1 else MIN_LENGTH
            fusion = FusedAttention(
                min_length if options.fuse_attention else None, AttentionReport()
            )
            # A training step has matmuls that must keep their precision, such as Muon's.
            precision = None if analysis.is_training else options.precision
            rewritten = apply_forward_rewrites(step, precision, fusion, self.mesh)
        return self._activations.call(
            rewritten,
            *({i: leaves[i] for i in group} for group in (weights, batch, others)),
            specs=[self.signature.layout.specs[i] for i in weights],
            sample_dims=[analysis.batch_dims[i] for i in batch],
        )
