"""The starting point of a memory search: a step on one mesh, with the cost models of its loss."""

import copy
import functools
from typing import Generic, Self

from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.memory_costs import TracedMemoryCosts
from jdml.compiler.drivers.loss import apply_attention_fusion
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.planned_step import PlannedStepT
from jdml.compiler.step_plan import MemoryPolicy
from jdml.sharding.mesh import SEQ
from jdml.sharding.platforms import first_device


class Baseline(Generic[PlannedStepT]):
    """Builds a step under any memory policy, and estimates its costs.

    The variants from :attr:`unfused` and :meth:`with_activation_scale` share its steps and traces.

    Attributes:
      step: The step without any automatic memory savings.
      costs: The cost models of its loss.
      layout: The mesh and the pipeline, for these models. If the batch cannot be sharded evenly,
        the layout has no batch axes.
      stores_scores: Whether ``costs`` and all built steps have unfused attention in place of tiles.
    """

    def __init__(self, step: PlannedStepT, costs: TaskCosts, layout: Layout) -> None:
        self.step = step
        self.costs = costs
        self.layout = layout
        self.stores_scores = False
        self._steps = {step.plan.policy: step}
        self._count_state_and_gradient_bytes = functools.cache(step.count_state_and_gradient_bytes)
        self._get_unfused_costs = functools.cache(lambda: _make_unfused_costs(step, costs))

    def build(self, policy: MemoryPolicy) -> PlannedStepT:
        """Returns the step for a policy; always the same object, so that it compiles once."""
        policy = policy._replace(stores_scores=self.stores_scores)
        if policy not in self._steps:
            self._steps[policy] = self.step.rebuild(self.step.plan.with_policy(policy))
        return self._steps[policy]

    def make_memory_costs(self, usable_bytes: float, num_chunks: int = 1) -> TracedMemoryCosts:
        """Returns the estimates of all policies with this number of chunks."""
        model = self.costs.chunked_model(num_chunks)
        state_bytes, gradient_bytes = self._count_state_and_gradient_bytes()
        return TracedMemoryCosts(
            model, self.layout, usable_bytes, state_bytes, gradient_bytes, num_chunks
        )

    def with_activation_scale(self, scale: float) -> Self:
        """Returns the variant whose estimates of the activations are multiplied by ``scale``."""
        variant = copy.copy(self)
        variant.costs = self.costs.with_activation_scale(scale)
        return variant

    @property
    def unfused(self) -> Self | None:
        """The variant without slow tiles of attention, or None if there is no such form."""
        has_slow_tiles = self.step.plan.attention.value.report.has_slow_tiles
        # The axis `seq` can shard only fused attention.
        if not has_slow_tiles or self.step.mesh.shape.get(SEQ, 1) > 1:
            return None
        variant = copy.copy(self)
        variant.costs = self._get_unfused_costs().with_activation_scale(self.costs.activation_scale)
        variant.stores_scores = True
        return variant

    @property
    def has_predicted_times(self) -> bool:
        """Whether the cost models cover the mesh, which needs a batch that its axes divide."""
        has_all_devices = len(self.costs.devices) == self.step.mesh.size
        return has_all_devices and not self.costs.model.base_run.refusal(self.layout)


def _make_unfused_costs(step: PlannedStepT, costs: TaskCosts) -> TaskCosts:
    attention = step.plan.attention.value._replace(stores_scores=True)
    loss = apply_attention_fusion(step.task, attention, first_device(step.mesh))
    return TaskCosts(costs.task.replace(loss=loss), costs.devices, step.task.options.remat)
