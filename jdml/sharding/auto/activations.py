"""Says which arrays of a step are constrained, and to what.

XLA is told only where the weights and the batch lie. Both are split over the axis of FSDP, so each
matmul is a conflict, and XLA often resolves it by exchanging activations that are many times larger
than the weights. The constraints leave it only the exchanges that ``division`` has chosen. With
``fsdp`` on the samples they are, for ``y = x @ kernel``::

    y = constrain(constrain(x, P("fsdp", None)) @ kernel, P("fsdp", None))

so XLA has to gather the kernel. A table that stays split by its columns gets::

    rows = constrain(table, P(None, "fsdp"))[constrain(constrain(ids, P("fsdp")), P(None))]
    rows = constrain(constrain(rows, P(None, "fsdp")), P("fsdp", None))
"""

import functools

from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import BatchAxisLayout
from jdml.tracing.graph import GraphArray, GraphScope, MatmulOp, ScanOp, SliceOp

ArrayConstraints = dict[GraphArray, list[P]]
"""The specs that each array of an operation takes in turn; the last holds while it runs."""


class ActivationConstraints:
    """The constraints around the contractions, cuts and loops of a graph."""

    positions_axis: str | None = None
    """The axis that splits the positions of a kernel's arrays; see ``sequence``."""

    def __init__(self, partitioning: ContractionPartitioning) -> None:
        self.partitioning = partitioning
        self.placement = partitioning.placement
        self.dim_groups = partitioning.dim_groups

    def for_contraction(self, contraction: MatmulOp) -> ArrayConstraints:
        """Activations move between rest and work; weights only where XLA would not move them."""
        if self._is_left_to_xla(contraction):
            return {}
        constraints = {}
        for array in contraction.arrays:
            working = self.partitioning.get_array_layout(array, contraction)
            if self.dim_groups.has_batch_dim(array):
                layouts = [self.get_default_layout(array), working]
                if self._is_small_batch and contraction.kind != "lookup":
                    layouts = [working]
                elif self._is_reduce_scattered(array, contraction):
                    layouts.pop()
                constraints[array] = self._make_specs(array, *layouts)
            elif (
                working
                or contraction.kind == "lookup"
                or self.partitioning.has_hoisted_weights(contraction)
            ):
                constraints[array] = self._make_specs(array, working)
        return constraints

    def get_kernel_spec(self, contraction: MatmulOp) -> P | None:
        """The spec for a call of ``jdml.sharding.kernel``: that of its first operand at rest.

        Where the samples are lost it is None, because the compiler may still find them.
        """
        first = contraction.operands[0]
        if self.placement.batch_axes and not self.dim_groups.has_batch_dim(first):
            return None
        return self.placement.make_spec(first, self.get_default_layout(first))

    def for_slice(self, slice_op: SliceOp) -> ArrayConstraints:
        """Parts that lack a split dim of the whole are kept from being split in its place.

        XLA would split them, and all that they are added to: the scales of a conditioned layer
        would divide the width of the residual stream.
        """
        *parts, whole = sorted(
            (*slice_op.operands, *slice_op.results), key=lambda array: array.size
        )
        split = set(filter(self.placement.get_model_axes, self.dim_groups.get_groups(whole)))
        parts = [
            x
            for x in parts
            if self.dim_groups.has_batch_dim(x) and split - {*self.dim_groups.get_groups(x)}
        ]
        return {array: self._make_specs(array, self.get_default_layout(array)) for array in parts}

    def for_loop(self, loop: ScanOp, body: GraphScope) -> ArrayConstraints:
        """The weights that all iterations share move to their working layout once, before it."""
        division = self.partitioning
        working = {
            division.get_weight_key(array): division.get_array_layout(array, product)
            for product in (x for scope in body.walk() for x in scope.matmuls.values())
            for array in filter(self.placement.is_weight_like, product.arrays)
        }
        return {
            weight: self._make_specs(weight, working.get(division.get_weight_key(weight), {}))
            for weight in division.find_hoisted_weights(loop)
        }

    def for_reshape(self, operand: GraphArray, result: GraphArray) -> ArrayConstraints:
        """XLA follows samples and the classes of a model axis through a reshape by itself."""
        return {}

    def get_default_layout(self, activation: GraphArray) -> BatchAxisLayout:
        """Where an activation lies between contractions: in its region, or with its samples."""
        return self.partitioning.get_region_layout(activation) or self.placement.get_default_layout(
            activation
        )

    def _is_reduce_scattered(self, array: GraphArray, product: MatmulOp) -> bool:
        """Whether the array is a matmul's partial sum, which goes to rest in one reduce-scatter.

        CPUs have none, and for such a constraint their compiler gathers the weight instead.
        """
        division = self.partitioning
        if array is not product.result or product.kind == "lookup" or division.costs.on_cpus:
            return False
        return division.get_array_layout(array, product) != division.get_compute_layout(product)

    def _is_left_to_xla(self, product: MatmulOp) -> bool:
        if product.kind == "lookup":
            return not any(map(self.dim_groups.has_batch_dim, product.arrays))
        return not self.partitioning.get_compute_layout(product)

    @functools.cached_property
    def _is_small_batch(self) -> bool:
        """Whether all weights stay, so that activations need not return to their samples."""
        return all(
            self.partitioning.get_array_layout(array, product)
            for product in self.partitioning.contractions
            for array in filter(self.placement.is_weight_like, product.arrays)
            if product.kind != "lookup"
        )

    def _make_specs(self, array: GraphArray, *layouts: BatchAxisLayout) -> list[P]:
        specs = (self.placement.make_spec(array, layout) for layout in layouts)
        return list(dict.fromkeys(spec for spec in specs if spec is not None))
