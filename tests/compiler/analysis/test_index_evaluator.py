"""Indices are evaluated element by element, at a cost that follows only their known part."""

import jax
import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.constant_folding import undo_broadcast
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import is_plain_call


def evaluate_gather_indices(function, *shapes):
    arguments = (jax.ShapeDtypeStruct(shape, "int32") for shape in shapes)
    program = InlinedJaxpr(jax.make_jaxpr(function)(*arguments), is_plain_call)
    (gather,) = (x for x in program.equations if x.primitive.name == "gather")
    return IndexEvaluator(program.equations, program.constants).evaluate(gather.invars[1])


def test_row_numbers_are_known_beside_unknown_columns():
    found = evaluate_gather_indices(lambda x, i: x[jnp.arange(3)[:, None], i], (3, 5), (3, 2))
    np.testing.assert_array_equal(found, [[[row, np.nan]] * 2 for row in range(3)])
    assert undo_broadcast(found).shape == (3, 1, 2)


def test_a_permutation_of_the_batch_takes_no_memory():
    found = evaluate_gather_indices(lambda x: x[jnp.argsort(x)], (2**20,))
    assert found.shape == (2**20, 1)
    assert np.isnan(undo_broadcast(found).item())
