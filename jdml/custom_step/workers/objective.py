"""Proves that the workers of a step train on the whole batch's gradient.

The proof compares the step of one of K workers with that of a single worker on the whole batch. It
covers the code before a loss, plain ``jax.grad``, and a step that makes up for its loss::

    grads = jax.lax.psum(jdml.grad(summed_loss)(params, batch), "data")

Where it fails, the workers share the losses that ``jdml.grad`` has recorded (see ``shared_loss``).
If that does not help either, the error names the collective that is missing.
"""

from typing import Any, NoReturn

import jax

from jdml._internals.axes import binding_axes
from jdml.compiler.analysis.batch_splitting.forms import ChunkForm, SplitDim
from jdml.compiler.analysis.batch_splitting.parts import (
    LOCAL_INDICES,
    Operation,
    PartsProof,
    assume,
)
from jdml.compiler.analysis.batch_splitting.relations import (
    FROM_WEIGHTS,
    ONE,
    SUM,
    Cause,
    Obstacle,
    Relation,
    inherit,
    select_gravest,
)
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    get_batch_sizes,
    log_skipped_check,
    takes_only_row,
)
from jdml.compiler.loss_passes.ragged_dot.group import choose_for_ragged_dots, find_ragged_dots
from jdml.compiler.loss_passes.ragged_dot.local_routing import route_locally
from jdml.custom_step.gradient_call import find_gradient_calls, gradient_p
from jdml.custom_step.options import CALLER
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.workers.loss_collectives import trace_with_mean_methods
from jdml.custom_step.workers.shared_loss import SharedLoss
from jdml.sharding.mesh import WORKERS
from jdml.step.build.gradients.objective import PER_PART_ADVICE
from jdml.tracing.dataflow import Labels
from jdml.tracing.primitives import CONTROL_FLOW, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape

_FROM_CALL: Labels = frozenset({"results of jdml.grad"})
_FROM_PLAIN_GRAD: Labels = frozenset({"results of jax.grad"})

_REMEDIES = {
    Cause.COUNT: (
        f'Add total, count = jax.lax.psum((total, count), "{WORKERS}") before you clamp the count '
        "or divide by it. For a mean over the batch, as in a normalization, add a pmean."
    ),
    Cause.STATISTIC: (
        f'Add mean = jax.lax.pmean(mean, "{WORKERS}") for each mean over the batch, also inside a '
        f'variance, and a psum or pmax for a sum or maximum. Give BatchNorm axis_name="{WORKERS}".'
    ),
    Cause.SUM: (
        f'Take the mean, or add total = jax.lax.psum(total, "{WORKERS}") directly after that sum.'
    ),
}
_GENERAL_REMEDY = (
    f'Add x = jax.lax.all_gather(x, "{WORKERS}", tiled=True) for each array of examples that this '
    "line reads."
)


def find_losses_to_share(signature: ProgramSignature) -> dict[int, SharedLoss]:
    """Returns the losses that the workers must share, by the number of their gradient call.

    Raises:
      ValueError: the step's gradient is not that of the whole batch, even with shared losses.
    """
    proof = _StepProof(signature)
    as_written = proof.run()
    if proof.outer_callback:
        _refuse(signature, proof.outer_callback, "Call it inside the loss.")
    if as_written is None:
        return {}
    with_sharing = proof.run(shares_losses=True)
    is_plain = bool(signature.layout.analysis.plain_gradient_lines)
    if with_sharing is None or not (with_sharing.is_certain or is_plain):
        return proof.shared
    if not (as_written.is_certain or is_plain):  # The step makes up for a loss with a kernel.
        return {}
    remedy = _REMEDIES.get(with_sharing.cause, _GENERAL_REMEDY)
    if is_plain:
        remedy = f"Use jdml.grad instead of jax.grad, which shares the loss. Or: {remedy}"
    _refuse(signature, as_written if as_written.is_certain else with_sharing, remedy)


def check_no_split_graph(signature: ProgramSignature) -> None:
    """Raises ``ValueError`` if a worker's edges would index the nodes of other workers.

    This concerns a GNN whose batch is one flat graph. Even workers that are meant to have separate
    losses cannot compute one on a part of it.
    """
    for site in signature.layout.analysis.sites:
        types = [site.loss.jaxpr.in_avals[position] for position in site.batch]
        if len(get_batch_sizes(types, list(site.batch.values()))) > 1:  # nodes and edges
            proof = _StepProof(signature)
            proof.run()
            for obstacle in proof.loss_obstacles:
                if obstacle.cause is Cause.INDEX:
                    _refuse(signature, obstacle, "Give each graph its own row of the batch.")
            return


def _refuse(signature: ProgramSignature, obstacle: Obstacle, remedy: str) -> NoReturn:
    raise ValueError(
        f"{CALLER}: {AveragingDifference('loss', obstacle)}, but "
        f"{signature.mesh.value.shape[WORKERS]} workers each compute it on their own part of the "
        f"batch, which is not the objective of one device. {remedy} {PER_PART_ADVICE}"
    )


class _StepProof(PartsProof):
    """Relates the new weights of one worker to those of a single worker on the whole batch.

    Attributes:
      loss_obstacles: Those of the gradient calls in the last run.
      outer_callback: A callback that prepares the examples of a gradient call.
      shared: The losses that the last run has taken to be shared.
    """

    def __init__(self, signature: ProgramSignature) -> None:
        super().__init__(signature.mesh.value.shape[WORKERS], [WORKERS])
        self._signature = signature
        self._analysis = analysis = signature.layout.analysis
        self._shares_losses = False
        self.loss_obstacles: list[Obstacle] = []
        self.outer_callback: Obstacle | None = None
        self.shared: dict[int, SharedLoss] = {}
        types = analysis.trace.jaxpr.in_avals
        sizes = {index: types[index].shape[dim] for index, dim in analysis.batch_dims.items()}
        # JAX treats a dim of size 1 specially, so two examples stand for one.
        self._multiple = 2 if 1 in sizes.values() else 1
        self._arguments = [Relation(labels=FROM_WEIGHTS)] * len(types)
        for index, dim in analysis.batch_dims.items():
            self._arguments[index] = Relation(SplitDim(dim, sizes[index] * self._multiple))
        self._traces = None
        try:
            self._traces = self._trace(self.num_parts, 1), self._trace(1, self.num_parts)
        except Exception as error:  # A step that is written for one size may fail in any way.
            log_skipped_check(type(error).__name__)

    def _trace(self, times: int, num_workers: int) -> Any:
        analysis = self._analysis
        mesh = self._signature.layout.mesh.value if self._signature.sets_mesh else None
        types = analysis.trace.jaxpr.in_avals
        with jax.set_mesh(None), binding_axes({WORKERS: num_workers}):
            return trace_with_mean_methods(
                analysis.step, types, mesh, analysis.batch_dims, times * self._multiple
            )

    def run(self, shares_losses: bool = False) -> Obstacle | None:
        """Returns why the workers' update may differ from that of the whole batch, or None."""
        if self._traces is None:
            return None
        analysis = self._analysis
        self._shares_losses = shares_losses
        self.loss_obstacles = []
        with jax.set_mesh(None), binding_axes({WORKERS: self.num_parts}):
            results = self.relate(*self._traces, self._arguments)
        obstacle = select_gravest(self.loss_obstacles)
        if self.shared or obstacle or analysis.plain_gradient_lines:
            state = analysis.successors.keys()  # Without matmuls, a model shows no weights.
            trained = (analysis.params or analysis.weights or state) & state
            weights = [results[analysis.successors[index]] for index in sorted(trained)]
            # Otherwise the gradients are for another step.
            if inherit(weights).labels & (_FROM_CALL | _FROM_PLAIN_GRAD):
                obstacle = select_gravest([x.find_averaging_obstacle() for x in weights])
        if obstacle and self._multiple > 1 and takes_only_row(obstacle):
            return None
        return obstacle

    def relate_operation(self, operation: Operation, operands: list[Relation]) -> list[Relation]:
        if operation.part.primitive is gradient_p:
            return self._relate_gradient_call(operation, operands)
        if get_primitive_name(operation.part) == "is_finite":  # A guard changes no finite result.
            operands = [operands[0].replace(scale=ONE, obstacle=None)]
            if operands[0].form is SUM:
                return [Relation()]
        results = super().relate_operation(operation, operands)
        if get_op_kind(operation.part) in CONTROL_FLOW:
            return results
        if operation.is_in_scope("jvp("):
            return [x.replace(labels=x.labels | _FROM_PLAIN_GRAD) for x in results]
        # What a step does with right gradients, such as a vote on their signs, is its algorithm.
        labels = inherit(operands).labels
        is_plain = labels >= _FROM_PLAIN_GRAD and any(x.form is SUM for x in operands)
        is_nonlinear = labels >= _FROM_CALL and any(x.obstacle for x in results)
        if (is_plain or is_nonlinear) and not any(x.find_averaging_obstacle() for x in operands):
            return assume(operation.whole.outvars, operation.part.outvars, operands, None)
        return results

    def _relate_gradient_call(self, call: Operation, operands: list[Relation]) -> list[Relation]:
        assert self._traces is not None
        losses = [x.params["loss"] for x in find_gradient_calls(self._traces[1])]
        loss = call.part.params["loss"]
        numbers = [number for number, other in enumerate(losses) if other is loss]
        is_same_step = len(losses) == len(self._analysis.calls)
        site = self._analysis.calls[numbers[0]] if is_same_step else None
        if site is None:  # such as a gradient with respect to the examples
            return [
                result.replace(scale=None)
                for result in assume(call.whole.outvars, call.part.outvars, operands, None)
            ]
        arguments = []
        for position, operand in enumerate(operands):
            if position in site.weights:  # An earlier update is not part of this loss.
                arguments.append(Relation(labels=FROM_WEIGHTS))
            elif operand.obstacle and not operand.obstacle.is_certain:  # such as a shuffle
                if get_primitive_name(operand.obstacle.path[-1]) == "pure_callback":
                    self.outer_callback = operand.obstacle
                arguments.append(operand.replace(obstacle=None))
            else:
                arguments.append(operand)
        whole, part = (self._route_locally(x.params["loss"].jaxpr) for x in (call.whole, call.part))
        value, *aux = self.relate(whole, part, arguments, call.path)
        obstacle = value.find_averaging_obstacle()
        forms = self._find_operand_forms(call, arguments, operands, site.weights)
        if obstacle and self._shares_losses and forms is not None:
            sums = [position for position, x in enumerate(aux, 1) if x.is_sum]
            self.shared |= dict.fromkeys(numbers, SharedLoss(forms, sums))
            value, *aux = assume(call.whole.outvars, call.part.outvars, [], None)[loss.num_params :]
            value = value.replace(scale=ONE)
        elif obstacle:
            self.loss_obstacles.append(obstacle)
        gradient = value.replace(form=SUM) if value.form in (None, SUM) else value
        results = [*[gradient] * loss.num_params, value, *aux]
        return [x.replace(labels=x.labels | FROM_WEIGHTS | _FROM_CALL) for x in results]

    def _route_locally(self, loss: Any) -> Any:
        """Removes a router's sort, if it is proved to only regroup the tokens."""
        if not any(find_ragged_dots(loss)):
            return loss
        device = self._signature.mesh.value.devices.flat[0]
        return route_locally(loss, choose_for_ragged_dots(loss, device).backend)[0]

    def _find_operand_forms(
        self, call: Operation, arguments: list[Relation], operands: list[Relation], weights: Any
    ) -> list[ChunkForm] | None:
        """Returns what a worker holds of the whole batch's operands, or None if it lacks one."""
        forms: list[ChunkForm] = []
        for position, argument in enumerate(arguments):
            form = argument.form
            if argument.obstacle or argument.labels >= LOCAL_INDICES:
                return None
            if isinstance(form, SplitDim) and not argument.is_scaled:
                stride = form.stride or get_shape(call.part.invars[position])[form.dim]
                forms.append(SplitDim(form.dim, max(stride // self._multiple, 1)))
            elif operands[position].obstacle and position not in weights:
                return None
            elif argument.is_sum:  # such as a count from outside of the loss
                forms.append(SUM)
            elif form is None and not argument.is_scaled:
                forms.append(None)
            else:
                return None
        return forms
