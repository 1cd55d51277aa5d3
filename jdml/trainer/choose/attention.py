"""Fuses the attention in a ``Trainer``'s loss, and says which lines keep their scores."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jdml.rewrite.attention import fuse_attention
from jdml.rewrite.attention.fuse import report_on, with_jdmls_cudnn
from jdml.rewrite.attention.report import AttentionReport, Obstacle
from jdml.rewrite.calls import Function
from jdml.sharding.platforms import first_device
from jdml.trainer.build.candidate import Candidate
from jdml.trainer.choose.sequence import refuse_sequence, splits_positions
from jdml.trainer.task.task import Task

MIN_LENGTH = 512
"""Without a kernel, shorter sequences keep their scores, which is no slower than computing them
again in blocks."""


class Fusion(NamedTuple):
    """A task whose loss has fused attention, and what was found in it."""

    task: Task
    report: AttentionReport
    is_allowed: bool = True
    notes: tuple[str, ...] = ()

    @property
    def advice(self) -> str:
        """For a message that nothing fits: the attention whose scores a change would save."""
        sites = (x for x in self.report.kept if x.change and not x.calls_cudnn)
        return "".join(f". The attention at {x.line} keeps its scores: {x.change}" for x in sites)

    def with_divisible_cudnn(self, task: Task, mesh: Mesh | None) -> tuple["Fusion", Task]:
        """This fusion and the plain task, both with jdml's call of cuDNN in place of the model's.

        The specs and the stages are found in the plain loss, where JAX's call would hide its heads.

        Raises:
          ValueError: a call has to stay, and JAX cannot partition it in this mesh's pipeline.
        """
        axes = {axis for axis, size in (mesh.shape if mesh else {}).items() if size > 1}
        stays = [x for x in self.report.kept if x.calls_cudnn]
        takes_strips = self.is_allowed and not axes.isdisjoint(("stage", "seq", "model"))
        biased = [x for x in stays if takes_strips and x.reason == Obstacle.BIAS.value]
        for site in stays:
            if site not in biased and "stage" in axes and not axes.isdisjoint(("fsdp", "model")):
                raise ValueError(
                    f"Trainer: JAX cannot partition the call of cuDNN at {site.line} in a "
                    f"pipeline, and jdml cannot replace it: {site.reason}. Change that, or give "
                    "the devices of 'stage' to 'fsdp'."
                )
        if not biased and not any(x.calls_cudnn for x in self.report.replaced):
            return self, task
        fusion = self
        if biased:
            fused = dataclasses.replace(self.task, loss=with_jdmls_cudnn(self.task.loss, True))
            kept = tuple(x for x in self.report.kept if x not in biased)
            notes = tuple(
                f"the attention at {x.line} has a bias, so it runs in strips instead of cuDNN, "
                "whose call this mesh cannot split"
                for x in biased
            )
            fusion = Fusion(fused, AttentionReport(self.report.replaced, kept), notes=notes)
        return fusion, dataclasses.replace(task, loss=with_jdmls_cudnn(task.loss, takes_strips))

    def rewritten(self, function: Function, plain: Candidate) -> Function:
        """Another function of the parameters, with the attention that this step gets."""
        if not self.is_allowed:
            return function
        min_length = 0 if splits_positions(plain.task, plain.mesh) else MIN_LENGTH
        fused = fuse_attention(function, min_length=min_length, device=first_device(plain.mesh))
        return with_jdmls_cudnn(fused, True) if self.notes else fused

    def applied_to(self, plain: Candidate, say: Callable[[str], None]) -> Candidate:
        """The candidate with the fused loss. Only ``explain`` shows what keeps its scores."""
        for note in self.notes:
            say(note)
        if not splits_positions(plain.task, plain.mesh):
            return self._applied_to(plain, say)
        # Only fused attention can be split, so short sequences are fused too.
        fusion = find_fusion(plain.task, first_device(plain.mesh), True, min_length=0)
        if fusion.report.replaced and not self.is_allowed:
            line = fusion.report.replaced[0].line
            reason = f"the attention at {line} is not jdml's; leave out fuse_attention=False"
            refuse_sequence(plain.mesh, reason)
        for line in plain.lines:
            say(line)
        return fusion._applied_to(plain, say, hint="")

    def _applied_to(
        self,
        plain: Candidate,
        say: Callable[[str], None],
        hint: str = "; fuse_attention=False turns this off",
    ) -> Candidate:
        num_parts = plain.mesh.size * self.task.accumulate
        lines = self.report.lines(num_parts)
        for line in lines[: len(self.report.replaced)]:
            say(line + hint)
        return plain.with_loss(self.task.loss, *lines)


def find_fusion(task: Task, device: Any, is_allowed: bool, min_length: int | None = None) -> Fusion:
    """The fusion for devices of this kind. A loss in which nothing is replaced stays as it is."""
    min_length = MIN_LENGTH if min_length is None else min_length
    report = report_on(task.jaxpr, task.params, min_length, device)
    if not is_allowed:
        reason, change = "fusing is turned off", "leave out fuse_attention=False"
        turned_off = (site._replace(reason=reason, change=change) for site in report.replaced)
        return Fusion(task, AttentionReport(kept=(*turned_off, *report.kept)), is_allowed=False)
    if report.replaced:
        fused = fuse_attention(task.loss, min_length=min_length, device=device)
        task = dataclasses.replace(task, loss=fused)
    return Fusion(task, report)
