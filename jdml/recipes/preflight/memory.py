"""The memory of a device in each phase of a run, from its compiled programs.

The programs are compiled with abstract inputs, so no weights are allocated. ``--dry-run`` prints
the figures, and ``plan_memory`` compares them with the limit.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.costs.chips.device_memory import max_over_processes
from jdml.compiler.costs.compiled.program import (
    DoesNotFit,
    compile_for_mesh,
    count_device_bytes,
    read_memory,
)
from jdml.compiler.fallback import call_with_fallback
from jdml.models import Transformer, generate
from jdml.recipes.job.job import Job
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.training import DecoderProgram
from jdml.sharding import no_mesh, shardings, specs, use_rules
from jdml.sharding.programs.memory import peak_bytes, read_sizes
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.train import TrainState
from jdml.trainer import Trainer

_USES_ESTIMATE = "the sizes in memory are estimates, and not the compiler's count"


class Prompts(NamedTuple):
    """The batch size and padded length of the prompts, and the number of tokens to generate."""

    rows: int
    length: int
    num_tokens: int


@jax.jit(static_argnames=("graphdef", "num_tokens", "stop"))
def answer(
    graphdef: Any, params: PyTree, prompts: Any, lengths: Any, num_tokens: int, stop: Any = ()
) -> jax.Array:
    """Decodes greedily.

    Without ``jit``, ``generate`` would unroll the layers on a CPU, which only pays off for long
    texts.
    """
    model = nnx.merge(graphdef, params)
    return generate(model, prompts, num_tokens, temperature=0, stop=stop, lengths=lengths)


def abstract_model(layout: DeviceLayout, make_model: Callable[[], Transformer]) -> Transformer:
    """The model's shapes with their shardings; ``make_model`` is only traced."""
    with no_mesh():
        graphdef, shapes = nnx.split(nnx.eval_shape(make_model))
        where = shardings(specs(shapes, layout.mesh, layout.rules), layout.mesh)
        placed = jax.tree.map(
            lambda x, to: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=to), shapes, where
        )
        return nnx.merge(graphdef, placed)


@dataclasses.dataclass(frozen=True)
class MemoryProfile:
    """The bytes of one device in each phase. Programs are compiled when they are first needed.

    A phase whose program the compiler rejects as too large is reported as ``inf``, and one whose
    size it does not tell by the layout's estimate.

    Attributes:
      layout: The mesh and its rules.
      model: From :func:`abstract_model`.
      program, trainer: The model's parameters and loss, and a Trainer built from them.
      batch: One batch, or its shapes.
      prompts: The shape of the samples' prompts, if the run writes any.
    """

    layout: DeviceLayout
    model: Transformer
    program: DecoderProgram
    trainer: Trainer
    batch: PyTree
    prompts: Prompts | None = None

    @classmethod
    def of_job(
        cls, job: Job[Any], make_model: Callable[[], Transformer], prompts: Prompts | None
    ) -> MemoryProfile:
        """The profile of a job's model; ``make_model`` is only traced."""
        model = abstract_model(job.layout, make_model)
        program, batch = job.program(model), job.example()
        trainer = job.layout.trainer(
            program, job.optimizer(), batch, **job.trainer_options(program)
        )
        return cls(job.layout, model, program, trainer, batch, prompts)

    @classmethod
    def of_layout(
        cls,
        layout: DeviceLayout,
        make_model: Callable[[], Transformer],
        tx: optax.GradientTransformation,
        batch: PyTree,
        frozen: FrozenSelector | None = None,
        **options: Any,
    ) -> MemoryProfile:
        """Builds a profile without a job. ``options`` are passed to the Trainer."""
        model = abstract_model(layout, make_model)
        program = layout.program(model, frozen)
        return cls(layout, model, program, layout.trainer(program, tx, batch, **options), batch)

    @property
    def state(self) -> TrainState:
        """The shapes of the training state."""
        return self.trainer.abstract_state

    @functools.cached_property
    def lowered(self) -> jax.stages.Lowered:
        """The lowered training step, which keeps its compiled program."""
        return self.trainer.lower()

    @functools.cached_property
    def compiled(self) -> jax.stages.Compiled | None:
        """The compiled training step; None if the compiler rejects it as too large."""
        return self._compiled(lambda: self.lowered)

    @property
    def is_measured(self) -> bool:
        """Whether the compiler has reported the step's size, or has rejected the step."""
        return self.compiled is None or read_memory(self.compiled) is not None

    @property
    def loading(self) -> float:
        """Bytes while loading: parameters plus training state. The host converts the tensors."""
        return count_device_bytes((self.program.params, self.state))

    @property
    def step(self) -> float:
        """Bytes during a training step: its arguments, temporaries and outputs."""
        if self.compiled is None:
            return math.inf
        with skipped_if_unreadable(_USES_ESTIMATE):
            return peak_bytes(self.compiled)
        return self.layout.estimate.training

    @functools.cached_property
    def evaluation(self) -> float:
        """Bytes while evaluating: the state, temporaries, and the mean of per-worker models."""
        rows = self.layout.shapes_of(self.batch, self.layout.eval_batch)
        compiled = self._compiled(lambda: self.trainer.lower_evaluation(rows))
        # A parameter that is stored per worker has an extra leading dim.
        pairs = zip(*map(jax.tree.leaves, (self.state.params, self.program.trained)), strict=True)
        mean = count_device_bytes([stored for stored, x in pairs if stored.ndim > x.ndim])
        with skipped_if_unreadable(_USES_ESTIMATE):
            return self.checkpoints + mean + working_bytes(compiled)
        return self.layout.estimate.training

    @property
    def checkpoints(self) -> float:
        """Bytes while checkpointing: only the state and the frozen parameters.

        Saving copies to the host. Resuming and rolling back free the arrays that they replace.
        """
        return self.loading - count_device_bytes(self.program.trained)

    @functools.cached_property
    def samples(self) -> float:
        """Bytes while generating sample text, when the training state is not allocated."""
        if self.prompts is None:
            return 0
        rows, length, num_tokens = self.prompts
        layout = self.layout
        graphdef, params = nnx.split(self.model)
        everywhere = NamedSharding(layout.mesh, P())
        prompt = jax.ShapeDtypeStruct((rows, length), "int32", sharding=everywhere)
        arguments = graphdef, params, prompt, prompt.update(shape=(rows,)), num_tokens
        with use_rules(layout.mesh, layout.sample_rules):
            compile = functools.partial(self._compiled, lambda: answer.lower(*arguments))
            program = call_with_fallback("a sample", layout.mesh, compile)
        with skipped_if_unreadable(_USES_ESTIMATE):
            return count_device_bytes(params) + working_bytes(program)
        return layout.estimate.samples

    @property
    def export(self) -> float:
        """Bytes while exporting: the model plus its largest tensor.

        One tensor at a time is gathered or dequantized, and the host merges the adapters into it.
        """
        config = self.model.config
        table = self.model.embed.embedding
        kernel = config.embed_dim * max(config.mlp_dim, config.num_heads * config.head_dim)
        largest = max(math.prod(table.shape) * table.dtype.itemsize, 4 * kernel)
        return count_device_bytes(nnx.state(self.model)) + largest

    def of_training(self) -> dict[str, float]:
        """Returns the bytes of each required phase, which excludes sample generation."""
        names = ("loading", "step", "evaluation", "checkpoints", "export")
        return {name: getattr(self, name) for name in names}

    def measure_training(self) -> float:
        """Returns the peak bytes of the required phases in any process. All must call this."""
        needed = max_over_processes(self.step)
        if needed > self.layout.memory_budget.usable:  # The evaluation is not worth compiling.
            return needed
        return max_over_processes(max(self.of_training().values()))

    def _compiled(self, lower: Callable[[], jax.stages.Lowered]) -> jax.stages.Compiled | None:
        try:
            return compile_for_mesh(lower, self.layout.mesh, self.layout.options.gpus is None)
        except DoesNotFit:
            return None


def working_bytes(program: Any) -> float:
    """Returns the bytes that a compiled program needs beside its arguments; ``inf`` for None."""
    if program is None:
        return math.inf
    sizes = read_sizes(program)
    return sizes.temporaries + sizes.results


def lower_step(
    layout: DeviceLayout,
    make_model: Callable[[], Transformer],
    tx: optax.GradientTransformation,
    batch: Any,
    **options: Any,
) -> tuple[jax.stages.Lowered, TrainState]:
    """The lowered step and its abstract state; see :meth:`MemoryProfile.of_layout`."""
    profile = MemoryProfile.of_layout(layout, make_model, tx, batch, **options)
    return profile.trainer.lower(), profile.state
