"""Makes a pipeline of a ``Trainer``'s loss, if its mesh has stages."""

import dataclasses
import warnings

import jax

from jdml.communicate.codecs import Codec
from jdml.partition.pipeline import Schedule
from jdml.partition.pipeline.messages import check_codec
from jdml.rewrite import pipeline_layers
from jdml.sharding.describe import human_bytes
from jdml.sharding.fit import axes_of
from jdml.sharding.paths import with_specs
from jdml.sharding.samples import part_of
from jdml.trainer.candidate import Candidate
from jdml.trainer.mesh import describe
from jdml.trainer.task import Task


@dataclasses.dataclass(frozen=True)
class StageOptions:
    """The arguments of ``Trainer`` for a pipeline."""

    micro_batches: int | None = None
    schedule: Schedule | None = None
    stage_codec: Codec | None = None
    ends_codec: Codec | None = None

    def applied_to(self, plain: Candidate) -> Candidate:
        """The candidate with a pipeline and its specs, if its mesh has stages.

        Raises:
          ValueError: the mesh has no stages for these options, or the task cannot have any.
        """
        task, mesh = plain.task, plain.mesh
        if mesh.shape.get("stage", 1) == 1:
            self._check_unused(plain)
            return plain
        others = {
            "the axis 'seq'": mesh.shape.get("seq", 1) > 1,
            "privacy=": task.options.get("privacy") is not None,
            "fsdp_codec=": plain.fsdp_request is not None and not plain.fsdp_request.is_optional,
        }
        if given := [name for name, is_given in others.items() if is_given]:
            raise ValueError(
                f"Trainer: {given[0]} does not work with a pipeline. Leave it out, or give the "
                "devices of 'stage' to 'fsdp'."
            )
        check_codec("stage_codec", self.stage_codec, mesh.shape["stage"])
        pipeline = pipeline_layers(
            task.loss,
            task.params,
            part_of(task.batch, task.sample_dims, task.accumulate),
            mesh,
            micro_batches=self.micro_batches,
            schedule=self.schedule,
            codec=self.stage_codec,
            ends_codec=self.ends_codec,
            specs=plain.specs,
            whole_batch=task.whole_batch and not task.options.get("loss_per_part"),
            **task.keywords_of_loss,
        )
        staged = dataclasses.replace(
            plain, specs=pipeline.specs, pipeline=pipeline, fsdp_request=None
        )
        staged.check()
        return staged

    def _check_unused(self, plain: Candidate) -> None:
        given = [name for name, value in vars(self).items() if value is not None]
        hint = " Without stages, accumulate= gives micro-batches." * ("micro_batches" in given)
        if given and plain.mesh.size == 1:  # the same program should also run on a laptop
            line = f"one device has no pipeline, and so does not use {', '.join(given)}"
            warnings.warn(f"Trainer: {line}.{hint}", stacklevel=5)
        elif given:
            raise ValueError(
                f"Trainer: {given[0]}= needs a pipeline, but the mesh is {describe(plain.mesh)}. "
                f"Pass one such as mesh={{'stage': 2, 'data': -1}}.{hint}"
            )


def pipeline_lines(candidate: Candidate) -> list[str]:
    """The stages with their bubble, and the weights that have to reach them in every step."""
    if (pipeline := candidate.pipeline) is None:
        return []
    stacking = candidate.made.step.stacking
    staying = {path for stack in (stacking.kept if stacking else ()) for path in stack.paths}
    leaves = with_specs(candidate.task.params, pipeline.specs)
    moving = sum(
        x.size * x.dtype.itemsize
        for (path, x, spec), spread in zip(
            leaves, jax.tree.leaves(pipeline.spread_specs), strict=True
        )
        if path not in staying and spec == spread and "stage" in sum(map(axes_of, spec), ())
    )
    codecs = {"activations": pipeline.codec, "gradients outside the layers": pipeline.ends_codec}
    lines = [str(pipeline)]
    if pipeline.obstacle:
        lines.append(f"the results of the micro-batches are averaged, because {pipeline.obstacle}")
    lines += [f"the stages send {what} through {codec}" for what, codec in codecs.items() if codec]
    if moving:
        lines.append(
            f"{human_bytes(moving)} of the layers' weights are sent to their stages in every step, "
            f"because {_why_weights_move(candidate.task, bool(pipeline.stacks))}"
        )
    return lines


def _why_weights_move(task: Task, has_loop: bool) -> str:
    options = task.options
    causes = {
        "the stages do not each get one equal slice of the scanned layers": not has_loop,
        "the step has workers": task.has_workers,
        "the step accumulates gradients": task.accumulate > 1,
        "the optimizer's state is offloaded": options.get("optimizer_memory", "device") != "device",
        "some of them are frozen": options.get("frozen") is not None,
    }
    holding = (cause for cause, holds in causes.items() if holds)
    return next(holding, "layers share weights, or have different optimizers")
