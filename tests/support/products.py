"""Finds the products of a traced program whose operands GPUs and TPUs would round."""

import jax
from jax.extend import source_info_util
from jax.extend.core import jaxprs_in_params

PRODUCTS = ("dot_general", "ragged_dot_general", "conv_general_dilated")
FULL = (jax.lax.Precision.HIGHEST,) * 2


def rounded_products(function, *args):
    """The source lines of products without full precision, in all loops and branches."""

    def search(jaxpr):
        for equation in jaxpr.eqns:
            if equation.primitive.name in PRODUCTS and equation.params["precision"] != FULL:
                yield source_info_util.summarize(equation.source_info)
            for inner in jaxprs_in_params(equation.params):
                yield from search(inner)

    return sorted(set(search(jax.make_jaxpr(function)(*args).jaxpr)))
