"""The one place where the loss of a ``Trainer`` is rewritten."""

import dataclasses
from collections.abc import Callable

from jdml._typing import PyTree
from jdml.trainer.attention import Fusion
from jdml.trainer.candidate import Candidate
from jdml.trainer.codec import FsdpChoice
from jdml.trainer.remat import MemoryOptions, with_remat


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rewrites:
    """The arguments of ``Trainer`` that say how its loss may be rewritten."""

    attention: Fusion
    memory: MemoryOptions
    fsdp: FsdpChoice


def choose_step(
    plain: Candidate, rewrites: Rewrites, say: Callable[[str], None], own: PyTree
) -> Candidate:
    """The step that a ``Trainer`` runs; it is chosen once, when it is first needed.

    Each choice takes a candidate and returns one: ``candidate.with_loss(rewritten, line)``. It may
    read ``compiled`` of a few candidates, and the step then reuses the program of the chosen one.
    ``explain`` shows a candidate's lines, and ``say`` prints one at once. No choice may change the
    loss's value. ``own`` are the arrays that the Trainer has on the devices already.
    """
    fused = rewrites.attention.applied_to(plain, say)
    chosen = with_remat(fused, rewrites.memory, own, say, rewrites.attention.advice)
    return rewrites.fsdp.explained(chosen, say)
