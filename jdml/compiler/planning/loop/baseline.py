"""Lists, estimates and builds the memory policies of a training step on one mesh."""

import functools
import math
from collections.abc import Callable, Iterator

import jax
from jax.sharding import Mesh

from jdml.compiler.costs import factors
from jdml.compiler.costs.traced.memory_costs import TracedMemoryCosts
from jdml.compiler.drivers.loss import apply_attention_fusion
from jdml.compiler.planning.chunking import CHUNK_COUNTS, FASTEST_CHUNK_COUNT
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.loop.candidates import Estimate
from jdml.compiler.planning.mesh import plan_to_layout
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import MemoryPolicy, StepPlan
from jdml.compiler.task import LossTask
from jdml.runtime.optimizing import traced_without_optimizations
from jdml.sharding.platforms import first_device


class Baseline:
    """A training step on one mesh, from which the steps of all policies derive.

    Args:
      build: Returns the step for a policy; always the same object, so that it compiles once.
      mesh: The mesh of that step.
      task, plan: Its loss, and the plan of that loss, usually without memory savings.
      costs: The cost models of the loss, in which attention is fused.
      exact_bytes: The sizes per device of the training state, and of one gradient.

    Attributes:
      layout: The mesh and the pipeline, for the cost models.
    """

    def __init__(
        self,
        build: Callable[[MemoryPolicy], LowerableStep],
        mesh: Mesh,
        task: LossTask,
        plan: StepPlan,
        costs: TaskCosts,
        exact_bytes: tuple[int, int],
    ) -> None:
        self.build = build
        self.mesh = mesh
        self.task = task
        self.plan = plan
        self.costs = costs
        self.layout = plan_to_layout(plan)
        self._exact_bytes = exact_bytes
        self._memory_costs: dict[tuple[int, bool], TracedMemoryCosts] = {}
        self._estimates: dict[MemoryPolicy, Estimate] = {}

    def without_optimizations(self) -> Baseline:
        """Returns the baseline whose steps have no optimizations. Tiles are priced as a kernel."""
        plan = self.plan.without_optimizations()
        return Baseline(self.build, self.mesh, self.task, plan, self.costs, self._exact_bytes)

    # Policies

    @functools.cached_property
    def whole_policy(self) -> MemoryPolicy:
        """The policy with only those memory savings that the user has asked for."""
        policy = MemoryPolicy(
            self.task.accumulate,
            stores_scores=self._can_store_scores,
            is_optimized=self.plan.is_optimized,
        )
        return policy._replace(remat=self.get_memory_costs(policy).remat_levels[0])

    def iter_tiers(self) -> Iterator[tuple[float, int, bool]]:
        """Yields each tier's ``min_seconds`` with the arguments of :meth:`list_policies`."""
        whole_seconds = self.estimate(self.whole_policy).seconds
        yield whole_seconds, 1, False
        if self._has_predicted_times:
            tiers = [(factors.MICRO_BATCH_PENALTY * whole_seconds, 1, True)]
            chunk_slowdown = self.get_memory_costs(self.whole_policy).bound_chunk_slowdown()
            if math.isfinite(chunk_slowdown):
                chunked_seconds = chunk_slowdown * whole_seconds
                tiers.append((chunked_seconds, FASTEST_CHUNK_COUNT, False))
                tiers.append(
                    (factors.MICRO_BATCH_PENALTY * chunked_seconds, FASTEST_CHUNK_COUNT, True)
                )
            yield from sorted(tiers)
        else:  # Only predicted times can show that other savings are cheaper than recomputation.
            yield math.inf, 1, True
        for num_chunks in CHUNK_COUNTS:
            for has_micro_batches in (False, True):
                yield math.inf, num_chunks, has_micro_batches

    def list_policies(self, num_chunks: int, has_micro_batches: bool) -> list[MemoryPolicy]:
        """Returns the policies with this number of chunks; that with the most savings is last."""
        if num_chunks > 1 and not self.costs.can_use_chunks(num_chunks):
            return []
        policies = []
        for stores_scores in (True, False) if self._can_store_scores else (False,):
            policy = self.whole_policy._replace(num_chunks=num_chunks, stores_scores=stores_scores)
            memory_costs = self.get_memory_costs(policy)
            counts = memory_costs.list_counts() if has_micro_batches else [policy.accumulate]
            for count in counts:
                for level in memory_costs.list_remat_levels(count):
                    policies.append(policy._replace(accumulate=count, remat=level))
        return policies

    @property
    def may_be_plain(self) -> bool:
        """Whether the step can do without jdml's constraints, and keep its result."""
        task = self.task
        is_one_program = self.layout.stage == 1 and self.mesh.size > 1
        return is_one_program and task.has_exact_layouts and task.auto_shards_activations

    def is_exact(self, policy: MemoryPolicy) -> bool:
        """Checks that the micro-batches and the chunks of a policy preserve the step's result."""
        costs = self._get_costs(policy.stores_scores)
        model = costs.chunked_model(policy.num_chunks)
        if policy.accumulate != self.task.accumulate:
            return model.is_exact(self.layout, policy.accumulate)
        count = policy.accumulate * self.layout.micro_batches
        if count == 1 or policy.num_chunks == 1:
            return True
        # Chunks of the batch may straddle the user's micro-batches, and make an exact split
        # inexact. A split that is inexact either way passes, because the user has asked for it.
        return model.is_exact(self.layout, count) == costs.model.is_exact(self.layout, count)

    # Estimates

    def estimate(self, policy: MemoryPolicy) -> Estimate:
        policy = policy._replace(is_plain=False)  # No formula knows what XLA would choose.
        if policy not in self._estimates:
            memory_costs = self.get_memory_costs(policy)
            fixed_bytes, activation_bytes = memory_costs.estimate_bytes(policy)
            seconds = self._estimate_seconds(policy)
            self._estimates[policy] = Estimate(fixed_bytes, activation_bytes, seconds)
        return self._estimates[policy]

    def bound_chunked_estimates(self, has_micro_batches: bool) -> list[Estimate]:
        """Returns lower bounds for the policies with chunks, derived from those without."""
        chunk_slowdown = self.get_memory_costs(self.whole_policy).bound_chunk_slowdown()
        added_seconds = (chunk_slowdown - 1) * self.estimate(self.whole_policy).seconds
        bounds = []
        for policy in self.list_policies(1, has_micro_batches):
            fixed_bytes, activation_bytes, seconds = self.estimate(policy)
            saved_bytes = self.get_memory_costs(policy).bound_bytes_saved_by_chunks(policy)
            remaining_bytes = max(activation_bytes - saved_bytes, 0)
            bounds.append(Estimate(fixed_bytes, remaining_bytes, seconds + added_seconds))
        return bounds

    def count_weight_bytes(self, policy: MemoryPolicy) -> float:
        """Returns the most bytes that FSDP or data parallelism would send in a step."""
        weights = jax.tree.leaves(self.task.params)
        weight_bytes = sum(x.size * x.dtype.itemsize for x in weights) / self.layout.model
        if self.layout.data == self.mesh.size:  # An all-reduce sends each gradient twice.
            return 2 * weight_bytes
        return 3 * weight_bytes * policy.accumulate  # Each pass gathers the weights again.

    def _estimate_seconds(self, policy: MemoryPolicy) -> float:
        memory_costs = self.get_memory_costs(policy)
        if not self._has_predicted_times:
            # On CPUs, the axes that split a layer's work cost the most.
            seconds = (1 + memory_costs.slowdown(policy)) / self.layout.num_batch_shards
        else:
            seconds = memory_costs.predict_seconds(policy)
        if self._can_store_scores and not policy.stores_scores:
            seconds *= self._tile_penalty
        if policy.accumulate > self.task.accumulate:
            num_doublings = math.log2(policy.accumulate)
            seconds *= factors.MICRO_BATCH_PENALTY * factors.DOUBLING_PENALTY**num_doublings
        return seconds

    @functools.cached_property
    def _tile_penalty(self) -> float:
        """The factor that makes tiles slower than stored scores; the formulas see a kernel."""
        if not self._has_predicted_times:
            return factors.TILE_PENALTY
        unfused = self.whole_policy
        tiled = unfused._replace(stores_scores=False)
        unfused_seconds = self.get_memory_costs(unfused).predict_seconds(unfused)
        tiled_seconds = self.get_memory_costs(tiled).predict_seconds(tiled)
        return factors.TILE_PENALTY * unfused_seconds / tiled_seconds

    def get_memory_costs(self, policy: MemoryPolicy) -> TracedMemoryCosts:
        """Returns the formulas for the loss with a policy's chunks and form of attention."""
        key = policy.num_chunks, policy.stores_scores
        if key not in self._memory_costs:
            model = self._get_costs(policy.stores_scores).chunked_model(policy.num_chunks)
            self._memory_costs[key] = TracedMemoryCosts(model, self.layout, *self._exact_bytes)
        return self._memory_costs[key]

    @property
    def state_bytes(self) -> int:
        return self._exact_bytes[0]

    @functools.cached_property
    def covers_mesh(self) -> bool:
        """Whether the cost models describe this mesh."""
        return not self.costs.model.base_run.refusal(self.layout)

    @functools.cached_property
    def _has_predicted_times(self) -> bool:
        return self.costs.model.knows_speed and self.covers_mesh

    # Attention without a kernel

    @property
    def _can_store_scores(self) -> bool:
        """Whether attention would loop over slow tiles, and may instead stay unfused."""
        plan = self.plan
        return plan.attention.report.has_slow_tiles and plan.may_store_scores

    def _get_costs(self, stores_scores: bool) -> TaskCosts:
        return self._unfused_costs if stores_scores else self.costs

    @functools.cached_property
    def _unfused_costs(self) -> TaskCosts:
        attention = self.plan.attention._replace(stores_scores=True)
        loss = apply_attention_fusion(self.task, attention, first_device(self.mesh))
        if not self.plan.is_optimized:
            loss = traced_without_optimizations(loss)
        task = self.costs.task.replace(loss=loss)
        return TaskCosts(task, self.costs.devices, self.task.options.remat)
