"""Refuses a ``jdml.jit(workers=)`` loss whose mean over the workers is not the whole batch's loss.

A *worker* is one data-parallel replica. If each divides by its own token count, for example, the
tokens get unequal weights. The error names the collective that makes the loss global.

A *site* is a loss that ``jdml.value_and_grad`` has recorded in an equation, its *gradient call*.
Each is checked twice: as a function of its own batch, and as a function of the step's, which covers
code before the loss, such as a normalization.

Under ``check_vma=False``, a collective in the loss sums the cotangents of all K workers. The
workers' gradients therefore add up to K times the gradient of their mean loss, and their mean is
right without any further factor.
"""

import functools
from collections.abc import Collection, Sequence
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jdml._internals.axes import binding_axes
from jdml.aggregate.description import standing_in
from jdml.compiler.analysis.batch_size_dependence import DependenceCause
from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.analysis.mixing import SampleMixingKind, find_mixing
from jdml.compiler.analysis.trace import trace_graph
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingDifference,
    AveragingSetup,
    find_differences,
)
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.workers.gradient_factors import find_gradient_factors
from jdml.custom_step.workers.step_slices import (
    compute_operands,
    trace_with_stubs,
)
from jdml.custom_step.workers.variation import is_worker_collective
from jdml.sharding.mesh import WORKERS
from jdml.tracing.dataflow import (
    collect_inputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.interpret import evaluate, read_values, run_equations
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import (
    describe_location,
    get_bodies,
    get_dtype,
    get_shape,
    walk_equation_paths,
    walk_equations,
)

_COUNT = SampleMixingKind.COUNT.value
_SCALES = (DependenceCause.SUM.value, DependenceCause.SIZE.value)

_REMEDIES = {
    _COUNT: (
        f'Add total, count = jax.lax.psum((total, count), "{WORKERS}") before you clamp the count '
        "or divide by it. For a mean over the batch, as in a normalization, add a pmean."
    ),
    SampleMixingKind.STATISTIC.value: (
        f'Add mean = jax.lax.pmean(mean, "{WORKERS}") for each mean over the batch, also inside a '
        f'variance, and a psum or pmax for a sum or maximum. Give BatchNorm axis_name="{WORKERS}".'
    ),
    DependenceCause.SUM.value: (
        f'Take the mean, or add total = jax.lax.psum(total, "{WORKERS}") directly after that sum.'
    ),
}
_GENERAL_REMEDY = (
    f'Add x = jax.lax.all_gather(x, "{WORKERS}", tiled=True) for each array of examples that this '
    "line reads."
)


def check_objective(signature: ProgramSignature) -> None:
    """Raises ``ValueError`` if the workers' losses do not add up to that of the whole batch."""
    for difference in _find_differences(signature, signature.layout.analysis.sites):
        _refuse(signature, difference, _REMEDIES.get(difference.description, _GENERAL_REMEDY))


def check_no_split_graph(signature: ProgramSignature) -> None:
    """Raises ``ValueError`` if a worker's edges would index the nodes of other workers.

    This concerns a GNN whose batch is one flat graph. Even workers that are meant to have separate
    losses cannot compute one on a part of it.
    """
    sites = []
    for site in signature.layout.analysis.sites:
        types = site.loss.jaxpr.in_avals
        sizes = {types[position].shape[dim] for position, dim in site.batch.items()}
        if len(sizes) > 1:  # A graph has both nodes and edges.
            sites.append(site)
    for difference in _find_differences(signature, sites):
        if difference.description == SampleMixingKind.INDEX.value:
            _refuse(signature, difference, "Give each graph its own row of the batch.")


def _find_differences(
    signature: ProgramSignature, sites: Sequence[LossSite]
) -> list[AveragingDifference]:
    check = _ObjectiveCheck(signature)
    with jax.set_mesh(None), binding_axes({WORKERS: signature.mesh.value.shape[WORKERS]}):
        return list(filter(None, map(check.find_difference, sites)))


def _refuse(signature: ProgramSignature, difference: AveragingDifference, remedy: str) -> NoReturn:
    raise ValueError(
        f"{CALLER}: {difference}, but {signature.mesh.value.shape[WORKERS]} workers each compute "
        f"it on their own part of the batch, which is not the objective of one device. {remedy} "
        "If a separate loss for each part is intended, pass loss_per_part=True."
    )


class _ObjectiveCheck:
    """Examines the losses of a step, and retraces it with larger batches to see what changes."""

    def __init__(self, signature: ProgramSignature) -> None:
        self._signature = signature
        self._analysis = signature.layout.analysis
        self._num_workers = signature.mesh.value.shape[WORKERS]
        self._trace_step = functools.cache(self._trace_uncached)

    def find_difference(self, site: LossSite) -> AveragingDifference | None:
        """Returns the first reason why averaging changes the gradient of a loss."""
        if not site.batch or not self._analysis.batch_dims:
            return None
        for find in (self._check_loss, self._check_preparation):
            if (difference := find(site)) and not self._may_be_corrected(difference, site):
                return difference
        return None

    def _check_loss(self, site: LossSite) -> AveragingDifference | None:
        # The step may divide any batch into pieces of a fixed size, or sample so many examples.
        # One device then also computes the loss on such pieces.
        if self._can_double and self._has_fixed_size(site):
            return None

        def loss(weights: list[Any], state: None, batch: list[Any], key: None) -> Any:
            return self._evaluate_loss(site, weights, batch), ({}, None)

        types = site.loss.jaxpr.in_avals
        weights = [types[position] for position in site.weights]
        batch = [types[position] for position in site.batch]
        dims = list(site.batch.values())
        setup = AveragingSetup([WORKERS])
        return next(find_differences(loss, (weights, None, batch, None), dims, setup), None)

    def _check_preparation(self, site: LossSite) -> AveragingDifference | None:
        """Looks for code before the loss that combines examples."""
        batch_dims = self._analysis.batch_dims
        multiple = 2 if self._can_double else 1  # A single example reveals nothing.
        step = self._trace_step(multiple)
        call = self._get_call(step, site)
        if not _has_prepared_operands(step, call, batch_dims):
            return None

        def loss(weights: tuple[list[Any], dict[int, Any]], batch: list[Any]) -> jax.Array:
            site_weights, other_leaves = weights
            leaves = other_leaves | dict(zip(batch_dims, batch, strict=True))
            operands = compute_operands(step, call, [leaves[index] for index in sorted(leaves)])
            for position, weight in zip(site.weights, site_weights, strict=True):
                operands[position] = weight
            return evaluate(call.params["loss"].jaxpr, operands)[0]

        site_weights = [call.invars[position].aval for position in site.weights]
        other_leaves = dict(enumerate(step.in_avals))
        batch = [other_leaves.pop(index) for index in batch_dims]
        dims = list(batch_dims.values())
        graph = trace_graph(loss, (site_weights, other_leaves), batch, sample_dims=dims).graph
        (value,) = graph.results
        if not isinstance(value, GraphArray) or not graph.depends_on_batch(value):
            return None
        mixing = find_mixing(graph, value, worker_axes=[WORKERS], is_contiguous=True)
        return AveragingDifference("loss", mixing.kind.value, mixing.line) if mixing else None

    def _may_be_corrected(self, difference: AveragingDifference, site: LossSite) -> bool:
        """Checks whether the step may make up for a difference, which then proves nothing."""
        is_about_sizes = difference.description in {cause.value for cause in DependenceCause}
        if is_about_sizes and _gathers_batch(site):  # as for the labels of a contrastive loss
            return True
        if is_about_sizes and _slices_dynamically(site, difference.line):  # to a micro-batch
            return True
        if difference.description not in (_COUNT, *_SCALES):
            return False
        # The step may rescale the gradients. Only a factor from the batch can correct a count.
        factors = find_gradient_factors(self._trace_step(1), self._analysis.batch_dims)
        if factors.depend_on_data or difference.description == _COUNT:
            return factors.depend_on_data
        if factors.are_summed and self._num_workers not in factors.constants:
            return True  # It sums the gradients, and does not divide that sum into a mean.
        if not self._can_double:
            return True
        # A constant that changes with the batch size or the number of workers may be a correction.
        doubled = find_gradient_factors(self._trace_step(2), self._analysis.batch_dims)
        return doubled.constants != factors.constants or self._reads_axis_size(site)

    def _reads_axis_size(self, site: LossSite) -> bool:
        """Checks whether a loss has a constant that changes with the number of workers."""
        losses = [self._get_call(self._trace_step(1), site).params["loss"]]
        try:
            with binding_axes({WORKERS: 2 * self._num_workers}):
                losses.append(self._get_call(self._trace_uncached(1), site).params["loss"])
        except Exception:  # A step may be written for one number of workers.
            return True
        first, second = (_list_constants(loss.jaxpr) for loss in losses)
        return first != second

    @functools.cached_property
    def _can_double(self) -> bool:
        """Whether the step traces with twice the batch, and then has as many gradient calls."""
        try:
            calls = find_gradient_calls(self._trace_step(2))
        except Exception:  # A step that is written for one size may fail in any way.
            return False
        return len(calls) == len(self._analysis.calls)

    def _has_fixed_size(self, site: LossSite) -> bool:
        types = site.loss.jaxpr.in_avals
        call = self._get_call(self._trace_step(2), site)
        return all(get_shape(call.invars[i]) == types[i].shape for i in site.batch)

    def _get_call(self, step: Jaxpr, site: LossSite) -> JaxprEqn:
        return find_gradient_calls(step)[self._analysis.calls.index(site)]

    def _evaluate_loss(self, site: LossSite, weights: list[Any], batch: list[Any]) -> jax.Array:
        """Returns the value of a loss, for any multiple of its batch."""
        position, dim = next(iter(site.batch.items()))
        multiple = batch[0].shape[dim] // get_shape(site.loss.jaxpr.invars[position])[dim]
        step = self._analysis.trace.jaxpr if multiple == 1 else self._trace_step(multiple)
        call = self._get_call(step, site)
        traced_shapes = [get_shape(call.invars[position]) for position in site.batch]
        if traced_shapes != [array.shape for array in batch]:
            raise TypeError("the step fixes the size of its batch")
        operands = dict(zip((*site.weights, *site.batch), (*weights, *batch), strict=True))
        operands |= _compute_shared_operands(_find_siblings(step, call), call, site, batch)
        arguments = [operands[position] for position in sorted(operands)]
        return evaluate(call.params["loss"].jaxpr, arguments)[0]

    def _trace_uncached(self, multiple: int) -> Jaxpr:
        types: list[Any] = list(self._analysis.trace.jaxpr.in_avals)
        for index, dim in self._analysis.batch_dims.items():
            shape = list(types[index].shape)
            shape[dim] *= multiple
            types[index] = jax.ShapeDtypeStruct(shape, types[index].dtype)
        # Updates such as mean_gradients are slow to trace, and the checks end at their inputs.
        with standing_in(lambda _, updates: jax.tree.map(jnp.zeros_like, updates)):
            return trace_with_stubs(self._signature, types, "zeros")


def _gathers_batch(site: LossSite) -> bool:
    collectives = filter(is_worker_collective, walk_equations(site.loss.jaxpr))
    return any(get_primitive_name(equation) == "all_gather" for equation in collectives)


def _slices_dynamically(site: LossSite, line: str) -> bool:
    for path in walk_equation_paths(site.loss.jaxpr):
        if get_primitive_name(path[-1]) == "dynamic_slice" and describe_location(*path) == line:
            return True
    return False


def _list_constants(jaxpr: Jaxpr) -> list[str]:
    operands = (atom for equation in walk_equations(jaxpr) for atom in equation.invars)
    return [str(atom.val) for atom in operands if isinstance(atom, Literal)]


def _has_prepared_operands(step: Jaxpr, call: JaxprEqn, batch: Collection[int]) -> bool:
    """Checks whether the step may compute an operand of the call from its batch."""
    if call not in step.eqns:
        return True
    arguments = {step.jaxpr.invars[index] for index in batch}
    computed = find_dependents(step.eqns, arguments) - arguments
    return not computed.isdisjoint(filter_variables(call.invars))


def _find_siblings(step: Jaxpr, call: JaxprEqn) -> list[JaxprEqn]:
    """Returns the equations of the jaxpr that directly contains ``call``."""
    if call in step.eqns:
        return step.eqns
    bodies = (body.jaxpr for equation in walk_equations(step) for body in get_bodies(equation))
    return next(body.eqns for body in bodies if call in body.eqns)


def _compute_shared_operands(
    siblings: list[JaxprEqn], call: JaxprEqn, site: LossSite, batch: list[Any]
) -> dict[int, Any]:
    """Returns position → value, for the operands that are neither weights nor examples.

    What the step computes from the batch before the call, such as ``count = mask.sum()``, is part
    of the objective. All other values are replaced with zeros.
    """
    shared = [call.invars[position] for position in site.shared]
    batch_variables = filter_variables(call.invars[position] for position in site.batch)
    # The results of an earlier gradient call belong to another loss.
    forward = [equation for equation in siblings if equation.primitive is not call.primitive]
    from_batch = find_dependents(forward, batch_variables)
    on_batch = [equation for equation in forward if not from_batch.isdisjoint(equation.outvars)]
    equations = find_needed_equations(on_batch, shared, batch_variables)
    values = dict(zip(batch_variables, batch, strict=True))
    for variable in collect_inputs(equations, shared):
        if variable not in values:
            values[variable] = jnp.zeros(get_shape(variable), get_dtype(variable))
    run_equations(equations, values)
    return dict(zip(site.shared, read_values(values, shared), strict=True))
