"""Classifies JAX's primitives by what they do with the elements of their operands.

The jaxpr analyses dispatch on the kind of an operation, so the first step in supporting a new
primitive is to add its name to ``_PRIMITIVES_BY_KIND``. The kind must be accurate: for example, an
``ELEMENTWISE`` primitive may be split into micro-batches along any dim.

A primitive that is not listed has the kind ``UNKNOWN``. It still runs, but the passes treat it as a
black box that needs its full operands.
"""

import enum
from collections.abc import Mapping

import jax
from jax.extend.core import JaxprEqn

from jdml._internals.equations import get_equation_params as get_equation_params
from jdml._internals.equations import get_primitive_name as get_primitive_name
from jdml._internals.equations import has_effects as has_effects


class OpKind(enum.Enum):
    """A category of primitives. Each value describes its category."""

    ELEMENTWISE = "each element of the result comes from the same position of the operands"
    ANNOTATION = "returns each operand as it is, with another layout, type or order of execution"
    SOURCE = "creates an array from no array"
    RANDOM = "derives keys or random numbers from each key"
    REARRANGE = "moves, repeats or drops elements, and computes none"
    GATHER = "reads at indices"
    SCATTER = "writes at indices"
    MATMUL = "contracts dims of two arrays"
    CONVOLUTION = "contracts a window of one array with another"
    REDUCTION = "combines all elements along some dims"
    ALONG_DIM = "mixes the positions along some dims, as a cumulative sum, a sort or an FFT does"
    WINDOW = "combines neighboring elements, as pooling does"
    LINEAR_ALGEBRA = "factorizes or solves each matrix of a batch"
    COLLECTIVE = "exchanges arrays between devices"
    KERNEL = "a kernel of jdml, which treats each index of its leading dims separately"
    CALL = "runs its body once"
    SCAN = "runs its body for each row of some operands"
    WHILE = "runs its body while a condition holds"
    COND = "runs one of its branches"
    SHARD_MAP = "runs its body on each device's shards"
    OPAQUE = "a kernel, a callback or an effect, of which the trace says nothing"
    UNKNOWN = "not in the table"

    __hash__ = object.__hash__  # Enum's own is Python code, and would run for each equation.


# Capitalized names are the classes of JAX's high-level primitives (``jax.experimental.hijax``).
_PRIMITIVES_BY_KIND = {
    OpKind.ELEMENTWISE: """
        abs acos acosh acospi add add_any and asin asinh asinpi atan atan2 atan2pi atanh atanpi
        bessel_i0e bessel_i1e cbrt ceil clamp clz complex conj convert_element_type copy cos cosh
        cospi digamma div eq eq_to erf erf_inv erfc exp exp2 exp2m1 expm1 floor fma fmuladd ge gt
        igamma igamma_grad_a igammac imag integer_pow is_finite le le_to lgamma log log1p log2
        log2p1 logistic lt lt_to max min mul mulhi ne neg nextafter not one_minus_square or
        philox2x32 philox4x32 polygamma polynomial population_count pow random_gamma_grad real
        reduce_precision regularized_incomplete_beta rem round rsqrt select_n shift_left
        shift_right_arithmetic shift_right_logical sign sin sinh sinpi sqrt square stop_gradient
        sub tan tanh tanpi threefry2x32 threefry4x32 xor zeta Frexp Ldexp jdml_fsdp_mark
    """,
    OpKind.ANNOTATION: """
        device_put layout_constraint name optimization_barrier preduced pvary reduced_vary_cast
        relayout reshard sharding_constraint stage vary_unreduced_cast
        with_memory_space_constraint CheckpointName CheckpointNameFwd
    """,
    OpKind.SOURCE: """
        axis_index create_token dim_as_value dimension_size empty empty2 iota iota_2x32_shape
        platform_index rng_bit_generator rng_uniform zeros_like
    """,
    OpKind.RANDOM: """
        random_bits random_clone random_fold_in random_gamma random_poisson random_seed
        random_split random_unwrap random_wrap
    """,
    OpKind.REARRANGE: """
        bitcast_convert_type broadcast_in_dim concatenate dynamic_slice dynamic_update_slice pad
        reshape rev slice split squeeze stack tile transpose unstack
    """,
    OpKind.GATHER: "gather",
    OpKind.SCATTER: "scatter scatter-add scatter-max scatter-min scatter-mul scatter-sub",
    OpKind.MATMUL: "dot_general ragged_dot_general jdml_grouped_dot",
    OpKind.CONVOLUTION: "conv_general_dilated",
    OpKind.REDUCTION: """
        argmax argmin reduce reduce_and reduce_max reduce_min reduce_or reduce_prod reduce_sum
        reduce_xor
    """,
    OpKind.ALONG_DIM: "approx_top_k cumlogsumexp cummax cummin cumprod cumsum fft sort top_k",
    OpKind.WINDOW: """
        reduce_window reduce_window_max reduce_window_min reduce_window_sum select_and_gather_add
        select_and_scatter select_and_scatter_add
    """,
    OpKind.LINEAR_ALGEBRA: """
        cholesky cholesky_update custom_linear_solve eig eigh geqp3 geqrf hessenberg
        householder_product lu lu_pivots_to_permutation ormqr qr schur svd symmetric_product
        triangular_solve tridiagonal tridiagonal_solve
    """,
    OpKind.COLLECTIVE: """
        all_gather all_gather_invariant all_gather_reduced all_to_all pbroadcast pbroadcast_dynamic
        pmax pmax_scatter pmin pmin_scatter ppermute precv psend psum psum_invariant pxor
        ragged_all_to_all reduce_scatter unreduced_pmax unreduced_pmin unreduced_psum
        unreduced_reduce_scatter
        all_gather_done all_gather_reduced_start all_gather_start all_to_all_done all_to_all_start
        pbroadcast_done pbroadcast_start ppermute_done ppermute_start psum_done
        psum_invariant_start psum_start reduce_scatter_done reduce_scatter_start
        unreduced_psum_start unreduced_reduce_scatter_start
    """,
    OpKind.KERNEL: "jdml_kernel",
    OpKind.CALL: """
        composite custom_jvp_call custom_vjp_call custom_vmap_call eval_jaxpr jit remat2 RematTraced
    """,
    OpKind.SCAN: "scan",
    OpKind.WHILE: "while",
    OpKind.COND: "cond",
    OpKind.SHARD_MAP: "shard_map",
    OpKind.OPAQUE: """
        after_all call_exported check cudnn_fusion custom_partitioning dce_sink debug_callback
        debug_print ffi_call inspect_sharding io_callback pallas_call pure_callback scaled_dot
        scaled_matmul scaled_matmul_wrapper
        dot_product_attention_bwd dot_product_attention_bwd_wrapper dot_product_attention_fp8_bwd
        dot_product_attention_fp8_bwd_wrapper dot_product_attention_fp8_fwd
        dot_product_attention_fp8_fwd_wrapper dot_product_attention_fwd
        dot_product_attention_fwd_wrapper Nonzero SearchSorted
    """,
}

PRIMITIVE_KINDS: Mapping[str, OpKind] = {
    name: kind for kind, names in _PRIMITIVES_BY_KIND.items() for name in names.split()
}
"""The kind of each primitive, by its name."""

CONTROL_FLOW = frozenset({OpKind.CALL, OpKind.SCAN, OpKind.WHILE, OpKind.COND, OpKind.SHARD_MAP})
"""The kinds whose results are fully determined by their nested jaxprs."""

GRADIENT_CALL = "jdml_gradient"
"""The primitive in which ``jdml.jit`` records a loss, whose gradient is sharded separately."""

CUSTOM_PARTITIONING = "custom_partitioning"
"""The call of a user's kernel, whose ``sharding_rule`` may declare its dims."""

CUSTOM_DERIVATIVES = ("custom_jvp_call", "custom_vjp_call")
"""The calls whose derivative may differ from the derivative of their body."""


def get_op_kind(equation: JaxprEqn) -> OpKind:
    """Returns the kind of the equation's primitive, or ``UNKNOWN`` if it is not listed."""
    return PRIMITIVE_KINDS.get(get_primitive_name(equation), OpKind.UNKNOWN)


def has_custom_rules(equation: JaxprEqn) -> bool:
    """Checks for a call whose user-defined rules JAX's transformations use instead of its body."""
    return get_primitive_name(equation) in (*CUSTOM_DERIVATIVES, "custom_vmap_call")


def is_checkpoint(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a ``jax.checkpoint``, with any policy."""
    return get_primitive_name(equation) in ("remat2", "RematTraced")


def is_full_remat(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a ``jax.checkpoint`` that saves only its arguments."""
    saves_nothing = (None, jax.checkpoint_policies.nothing_saveable)
    return is_checkpoint(equation) and get_equation_params(equation)["policy"] in saves_nothing


def get_named_axes(equation: JaxprEqn) -> set[str]:
    """Returns the axis names of a collective or ``axis_index``; empty for other primitives."""
    if (
        get_op_kind(equation) is not OpKind.COLLECTIVE
        and get_primitive_name(equation) != "axis_index"
    ):
        return set()
    values = [equation.params.get(name) for name in ("axes", "axis_name")]
    named = jax.tree.leaves([list(x) if isinstance(x, frozenset) else x for x in values])
    # Under vmap, an axis can also be an integer, which refers to an array dim.
    return {axis for axis in named if isinstance(axis, str)}


def is_contraction(equation: JaxprEqn) -> bool:
    """Checks for a matmul or a convolution."""
    return get_op_kind(equation) in (OpKind.MATMUL, OpKind.CONVOLUTION)
