"""Gives the workers of ``jdml.jit(workers=)`` the whole batch's loss.

The loss is traced on the whole batch. Each worker runs the per-example equations of that trace on
its own rows, with the splits of ``batch_splitting``. Collectives supply all other operands::

    z = embed(w, x)                  z = embed(w, own rows of x)
    logits = z @ z.T           ->    logits = z @ all_gather(z).T
    losses(logits).sum() / N         psum(losses(logits).sum()) / N

An equation without a split, such as a callback, runs on the gathered arrays on every worker.

Under ``check_vma=False``, a collective in the loss sums the cotangents of all K workers. Their
gradients therefore add up to K times the whole batch's, and their mean is right as it is.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal

from jdml.compiler.analysis.batch_splitting.analysis import SplitAnalysis
from jdml.compiler.analysis.batch_splitting.derivatives import split_with_derivatives
from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.program import get_operand_forms, get_result_forms
from jdml.custom_step.gradient_call import TracedLoss
from jdml.sharding.mesh import WORKERS
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import bind, is_plain_call, trace_replacement, use_source_info
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.walk import Atom, get_shape, rewrite_jaxpr

_EXTREMES = {PartialReduction.MAX, PartialReduction.MIN}


class SharedLoss(NamedTuple):
    """How a worker's operands and results of a loss relate to those of the whole batch.

    Attributes:
      forms: What the worker holds of each operand.
      sums: The positions of the auxiliary results that are sums over the examples. Each worker
        returns one term of them, because the step may add them up.
    """

    forms: Sequence[ChunkForm]
    sums: Sequence[int]

    def apply(self, own: TracedLoss, whole: TracedLoss, num_workers: int) -> TracedLoss:
        """Returns a loss with the signature of a worker's ``own``, which computes ``whole``."""
        program = InlinedJaxpr(rewrite_jaxpr(whole.jaxpr, _run_on_one_worker), is_plain_call)
        input_forms = dict(zip(program.inputs, self.forms, strict=True))
        evaluator = IndexEvaluator(program.equations, program.constants)
        analysis = SplitAnalysis(
            program.equations, input_forms, num_workers, evaluator, split_with_derivatives
        )
        analysis.propagate({})

        def loss(*operands: Any) -> list[Any]:
            values = _WorkerValues(BatchChunk(jax.lax.axis_index(WORKERS), num_workers))
            values.write([(x, None) for x in program.constants], program.constants.values())
            values.write(input_forms.items(), operands)
            for equation in program.equations:
                split = analysis.splits.get(equation)
                # The examples that tie for a maximum share its gradient, even across workers.
                if split and not _EXTREMES.isdisjoint(split.results):
                    split = None
                with use_source_info(equation):
                    inputs = [values.read(*x) for x in get_operand_forms(equation, split)]
                results = split.run(values.chunk, inputs) if split else bind(equation, inputs)
                values.write(get_result_forms(equation, split), results)
            outputs = []
            for position, result in enumerate(program.outputs):
                if position in self.sums:
                    outputs.append(values.read(result, PartialReduction.SUM))
                else:
                    outputs.append(values.read_block(result, own.jaxpr.out_avals[position].shape))
            return outputs

        return dataclasses.replace(own, jaxpr=jax.make_jaxpr(loss)(*own.jaxpr.in_avals))


class _WorkerValues:
    """The arrays of one worker, in all forms in which they were computed or read."""

    def __init__(self, chunk: BatchChunk) -> None:
        self.chunk = chunk
        self._values: dict[Atom, dict[ChunkForm, Any]] = {}

    def write(self, variables: Any, arrays: Any) -> None:
        """Stores an array for each pair of a variable and a form."""
        for (variable, form), array in zip(variables, arrays, strict=True):
            self._values[variable] = {form: array}

    def read(self, atom: Atom, form: ChunkForm) -> Any:
        """Returns an array in the given form, and communicates if the worker lacks a part of it."""
        if isinstance(atom, Literal):
            return self.chunk.extract(atom.val, form)
        known = self._values[atom]
        if form not in known and None not in known:
            own_form, own = next(iter(known.items()))
            if isinstance(own_form, SplitDim):
                known[None] = own_form.join(jax.lax.all_gather(own, WORKERS))
            else:
                known[None] = jax.lax.psum(own, WORKERS)
        if form not in known:
            known[form] = self.chunk.extract(known[None], form)
        return known[form]

    def read_block(self, atom: Atom, shape: Sequence[int]) -> Any:
        """Returns the worker's block of an array, in the dims in which ``shape`` is smaller."""
        dims = [dim for dim, size in enumerate(get_shape(atom)) if size != shape[dim]]
        if len(dims) == 1 and get_shape(atom)[dims[0]] == shape[dims[0]] * self.chunk.count:
            return self.read(atom, SplitDim(dims[0], shape[dims[0]]))
        block = jnp.asarray(self.read(atom, None))
        for dim in dims:
            start = self.chunk.number * shape[dim]
            block = jax.lax.dynamic_slice_in_dim(block, start, shape[dim], dim)
        return block


def _run_on_one_worker(equation: JaxprEqn) -> list[JaxprEqn]:
    """Replaces a collective of the whole batch's trace, in which there is a single worker."""
    if WORKERS not in get_named_axes(equation):
        return [equation]

    def run(*operands: Any) -> list[Any]:
        mapped = jax.vmap(lambda *xs: bind(equation, xs), axis_name=WORKERS, axis_size=1)
        return [result[0] for result in mapped(*(jnp.asarray(x)[None] for x in operands))]

    return trace_replacement(run, equation)
