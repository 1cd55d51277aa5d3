"""The planner's description of a training run of jdml's built-in Transformer decoder.

``Case`` implements the ``CompilableRun`` interface for ``make_plan``. It predicts costs in closed
form from the model's configuration, and can lower the real training step to verify them.
"""

import dataclasses
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.costs.algorithm import Algorithm
from jdml.compiler.costs.chips.topology import Topology
from jdml.compiler.costs.layout import Layout, PipelineCodec, get_pipeline_codecs, parse_schedule
from jdml.compiler.costs.planned_run import RunSummary
from jdml.compiler.costs.roofline import Prediction
from jdml.compiler.costs.ticks import get_pipeline_ticks
from jdml.models import TransformerConfig, training_loss
from jdml.plan.compiling.run import CompilableRun
from jdml.plan.decoder.layouts import find_rejection_reason, layouts
from jdml.plan.decoder.prediction import predict_step
from jdml.plan.decoder.sharding import (
    abstract_model,
    adapt_config,
    decoder_pipeline,
    make_decoder_rules,
)
from jdml.plan.decoder.step import ChipStep
from jdml.sharding import specs
from jdml.sharding.mesh import get_batch_axes
from jdml.step.build.gradients.config import get_step_axes
from jdml.train import make_step


@dataclasses.dataclass(frozen=True)
class Case(CompilableRun):
    """A planned run of jdml's decoder with AdamW.

    Attributes:
      config: The model.
      topology: The chips.
      batch: Samples per step, on all chips together.
      seq: Tokens per sample.
      algorithm: The distributed algorithm.
      schedule: The pipeline schedule if no layouts are given: one of
        ``jdml.compiler.costs.layout.SCHEDULES``.
      pipeline_codec: The compression between stages, for layouts that do not specify one.
    """

    config: TransformerConfig
    topology: Topology
    batch: int
    seq: int
    algorithm: Algorithm
    schedule: str = "1f1b"
    pipeline_codec: PipelineCodec = "none"
    has_commands: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if self.batch < 1:
            raise ValueError(f"batch must be at least 1, got {self.batch}")
        parse_schedule(self.schedule)
        get_pipeline_codecs(self.pipeline_codec)
        if not 1 <= self.seq <= self.config.max_seq_len:
            raise ValueError(
                f"seq={self.seq}: expected 1 to max_seq_len={self.config.max_seq_len} tokens; "
                "increase max_seq_len in the model's configuration, or use a shorter sequence"
            )

    @property
    def summary(self) -> RunSummary:
        config = self.config
        active = f"{config.num_active_params:,} per token, " * (config.num_experts is not None)
        settings = f"{active}{config.dtype}, remat {config.remat}"
        return RunSummary(config.num_params, (self.batch, self.seq), settings)

    def layouts(self, only: Sequence[Layout] = ()) -> list[Layout]:
        meshes = list(only) or layouts(
            self.config, self.topology, self.batch, self.seq, self.schedule
        )
        return meshes if self.pipeline_codec == "none" else _with_codec(meshes, self.pipeline_codec)

    def refusal(self, layout: Layout) -> str | None:
        return find_rejection_reason(layout, self.config, self.topology, self.batch, self.seq)

    def on_chip(self, layout: Layout) -> ChipStep:
        """Returns the per-chip sizes that the cost formulas take, for this layout."""
        return ChipStep(self.config, self.topology, layout, self.batch, self.seq, self.algorithm)

    def estimate(self, layout: Layout) -> Prediction:
        return predict_step(self.on_chip(layout))

    def smaller_runs(self, layout: Layout) -> Iterator[tuple[str, Case]]:
        with_remat = dataclasses.replace(self.config, remat="full")
        yield "remat='full'", dataclasses.replace(self, config=with_remat)
        # The halved batch must stay divisible.
        batch_multiple = layout.num_batch_shards * layout.micro_batches
        if half := self.batch // batch_multiple // 2 * batch_multiple:
            yield f"a batch of {half}", dataclasses.replace(self, batch=half)
        if half := self.seq // 2:
            yield f"sequences of {half} tokens", dataclasses.replace(self, seq=half)

    def lower(self, layout: Layout, mesh: Mesh) -> tuple[Any, Any]:
        config = self.config
        graphdef, abstract = abstract_model(adapt_config(config, layout))
        rules = make_decoder_rules(config, layout)
        params = nnx.to_pure_dict(abstract)
        param_specs = nnx.to_pure_dict(specs(abstract, mesh, rules))

        def plain_loss(params: PyTree, batch: PyTree, key: jax.Array) -> Any:
            model = nnx.merge(graphdef, params)
            return training_loss(model, batch["inputs"], batch["targets"])

        loss_fn: Any = plain_loss
        if layout.stage > 1:
            pipe = decoder_pipeline(nnx.merge(graphdef, abstract), layout, mesh)
            loss_fn, param_specs = pipe, pipe.specs(param_specs)
            params = jax.eval_shape(pipe.arrange, params)
        chain = self.algorithm.chain(optax.adamw(3e-4))
        workers, batch_axes = get_step_axes(mesh, has_workers=True)
        init_state, step = make_step(
            loss_fn, chain, mesh, workers, param_specs, rules=rules, batch_axes=batch_axes
        )
        state = init_state.abstract(params)
        sharding = NamedSharding(mesh, P(get_batch_axes(mesh), "seq" if layout.seq > 1 else None))
        tokens = jax.ShapeDtypeStruct((self.batch, self.seq), jnp.int32, sharding=sharding)
        return step.lower(state, {"inputs": tokens, "targets": tokens}), state

    def stored_activations(self, layout: Layout, text: str, state: Any) -> int:
        """Returns the bytes of residuals that the scan over layers carries in the HLO ``text``.

        In a pipeline, the residuals are in the buffers of the schedule's loop instead.
        """
        params = [x for x in jax.tree.leaves(state.params) if x.ndim]
        sizes = {math.prod(x.sharding.shard_shape(x.shape)) for x in params}
        leading_dims: tuple[int, ...] = (self.config.num_layers,)
        if layout.stage > 1:
            ticks = get_pipeline_ticks(layout)
            layers_per_segment = layout.layers_of(self.config) // ticks.segments_per_stage
            leading_dims = (ticks.slots["kept"], layers_per_segment)
        return _count_loop_carry_bytes(text, leading_dims, sizes)


def _with_codec(candidates: list[Layout], codec: PipelineCodec) -> list[Layout]:
    """Sets ``codec`` on every pipeline layout that has none."""
    if all(layout.stage == 1 for layout in candidates):
        raise ValueError(
            f"--pipeline-codec {codec} has no effect, because none of the meshes has stages; name "
            "one that has, as in --mesh stage=2,fsdp=4,micro_batches=8, or leave it out"
        )
    return [
        dataclasses.replace(layout, pipeline_codec=codec)
        if layout.stage > 1 and layout.pipeline_codec == "none"
        else layout
        for layout in candidates
    ]


def _count_loop_carry_bytes(text: str, leading_dims: tuple[int, ...], param_sizes: set[int]) -> int:
    """Returns the most bytes that a top-level HLO loop carries in arrays with ``leading_dims``.

    Parameters are excluded by their size, so activations of the same size as a parameter are
    missed.
    """
    entry = text[text.index("\nENTRY") :]
    largest = 0
    for line in entry.splitlines():
        head, loop, _ = line.partition(" while(")
        if loop:
            total = 0
            # The loop's result type lists its carried arrays, as in bf16[12,8,512]{2,1,0}.
            for dtype, dims, memory_layout in re.findall(r"(bf16|f32)\[([\d,]+)\](\{\S*\})?", head):
                shape = [int(d) for d in dims.split(",")]
                if "S(1)" in memory_layout:
                    continue  # in scratch memory
                if (
                    tuple(shape[: len(leading_dims)]) == leading_dims
                    and math.prod(shape) not in param_sizes
                ):
                    total += math.prod(shape) * (2 if dtype == "bf16" else 4)
            largest = max(largest, total)
    return largest
