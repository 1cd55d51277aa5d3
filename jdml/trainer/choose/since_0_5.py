"""Says so if the workers of a new run get another result than they did in 0.5."""

import jax

from jdml.partition.batches.differences import Parts, find_differences
from jdml.sharding.samples import resolve_sample_dims
from jdml.tracing.primitives import name_of, named_axes
from jdml.tracing.walk import equations, line_of
from jdml.train.step.assembly import WORKERS
from jdml.trainer.build.step import BuiltStep
from jdml.trainer.task.task import Task


def lines_on_changed_result(built: BuiltStep) -> list[str]:
    """The lines for a new run, on its loss and on its exchange."""
    return [*_lines_on_one_loss(built), *lines_on_one_message(built)]


def lines_on_one_message(built: BuiltStep) -> list[str]:
    """One line, if jdml has chosen the topology of two workers."""
    if not built.sends_one_message:
        return []
    return [
        "the two workers exchange their compressed values in one message, which rounds them once; "
        "the topology two_phase rounds them twice, as jdml 0.5 did"
    ]


def _lines_on_one_loss(built: BuiltStep) -> list[str]:
    """One line, if several workers share a loss that is no plain mean, or that draws numbers."""
    if built.num_sharing_workers == 1 or (cause := _first_cause(built.task)) is None:
        return []
    return [
        f"with one loss, the result differs from that of jdml 0.5, because {cause}; "
        "loss_per_part=True gives each worker a loss of its own again"
    ]


def _first_cause(task: Task) -> str | None:
    # These need no further trace, so they come first.
    for equation in equations(task.jaxpr):
        if name_of(equation) == "random_bits":
            return "the loss draws random numbers"
        # Equinox's BatchNorm is a pmean under a vmap, whose sum find_differences does not follow.
        if name_of(equation) == "psum" and not named_axes(equation):
            return f"the loss uses a statistic of the batch at {line_of(equation)}"
    if task.has_own_pipeline:  # which hides the model in a shard_map
        return None
    arguments = task.params, task.model_state, task.batch, jax.eval_shape(jax.random.key, 0)
    dims = resolve_sample_dims("Trainer", task.batch, task.sample_dims)
    first = next(find_differences(task.loss, arguments, dims, Parts([WORKERS])), None)
    if first is None:
        return None
    return f"{'the loss' if first.path == 'loss' else first.path} {first.does} at {first.line}"
