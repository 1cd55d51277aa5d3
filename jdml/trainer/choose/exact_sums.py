"""Says so if workers that share a loss sum much of its gradient before their optimizer."""

from jdml._checks import abridged
from jdml.sharding.paths import leaves_with_paths
from jdml.trainer.build.step import BuiltStep

_LEAST_SHARE = 0.1
"""A smaller share of the weights, such as the scales of BatchNorm, is left to ``explain``."""


def lines_on_large_exact_sums(built: BuiltStep) -> list[str]:
    """One line, if these sums take away much of what a codec would save."""
    if built.num_sharing_workers == 1:
        return []
    built.lower()  # the step reuses this trace
    exact = built.step.program.loss.exact_gradients
    sizes = {path: x.size for path, x in leaves_with_paths(built.task.trained)}
    share = sum(sizes[path] for path in exact) / max(sum(sizes.values()), 1)
    if share < _LEAST_SHARE:
        return []
    return [
        f"the gradients of {abridged(exact, 3)} ({100 * share:.0f} % of the weights) are no plain "
        "sums over the samples, so the workers also send them exactly, before any codec; "
        "loss_per_part=True avoids that, with a loss for each worker"
    ]
