"""One load: opens the source, matches it with the model, and reads the shards of this process."""

import dataclasses
import math
from collections.abc import Callable, Mapping

import jax
from jax.sharding import Mesh, NamedSharding

from jdml._checks import abridged, check_choice, is_int, refuse
from jdml._typing import PyTree
from jdml.runtime.messages import agree, all_gather, raising_in_all
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.watchdog import set_status
from jdml.sharding.explicit import restore_axis_types, with_auto_axes
from jdml.train.saving.digest import digest_inputs
from jdml.trainer.task.model_structure import ModelStructure
from jdml.trainer.weights.conversion import warn_of_overflow
from jdml.trainer.weights.initial import flatten_specs
from jdml.trainer.weights.loading.matching import TensorMatch
from jdml.trainer.weights.loading.opening import SourceLocation, open_source
from jdml.trainer.weights.loading.runs import CheckpointSource, StepChoice
from jdml.trainer.weights.loading.source import WeightSource
from jdml.trainer.weights.names import NamedLeaf, name_leaves
from jdml.trainer.weights.translation import TensorTranslation


@dataclasses.dataclass(frozen=True)
class LoadOptions:
    """The arguments that ``jdml.load`` and ``Trainer.load`` share."""

    source: SourceLocation
    step: StepChoice
    ema: bool | None
    translation: TensorTranslation

    def __post_init__(self) -> None:
        if not (is_int(self.step) or self.step in (None, "best", "last")):
            refuse("load", "step", self.step, "'last', 'best' or a step's number")
        check_choice("load", "ema", self.ema, (None, True, False))


class WeightLoader:
    """Opens a source, matches it with a model, and reads it. Every process makes the same calls.

    Args:
      options: What to load.
      form, shapes: The model, and its ``(parameters, state)``.
      mesh, specs: Where the parameters go; the state is replicated.
      widens_state: As for :class:`TensorMatch`.

    Attributes:
      source: The opened source.
      loaded_params: The paths in a checkpoint of the parameters that are read.
    """

    def __init__(
        self,
        options: LoadOptions,
        form: ModelStructure,
        shapes: tuple[PyTree, PyTree],
        mesh: Mesh,
        specs: PyTree,
        widens_state: bool = False,
    ) -> None:
        self._mesh, self._structure = mesh, jax.tree.structure(shapes)
        leaves = self._leaves = name_leaves("load", *shapes, form.shared)
        likes = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(with_auto_axes(mesh), s))
            for x, s in zip(
                jax.tree.leaves(shapes), flatten_specs(shapes, specs, mesh), strict=True
            )
        ]

        def matched() -> tuple[WeightSource, TensorMatch]:
            source = open_source("load", options.source, leaves, options.step, options.ema)
            _check_adapters(source, form, options.translation)
            return source, TensorMatch(source, options.translation, leaves, likes, widens_state)

        self.source, self._match = raising_in_all(matched, "opening weights")
        requests = self._match.requests
        tensors = {leaves[i].name: f"{x.stored.name} {x.stored.places}" for i, x in requests}
        # Each host may have its own copy of a file, but a run that goes on gets new steps.
        run = self.source.description if isinstance(self.source, CheckpointSource) else None
        agree("load", "sources", {"run": run, "ema": options.ema, "tensors": tensors})
        self.loaded_params = {f"params/{leaves[i].path}" for i, _ in requests if leaves[i].is_param}
        for doubt in self._match.get_layout_warnings(form.merge(*shapes)):
            warn_once_per_job(f"load: {doubt}")

    def read(self, get_existing: Callable[[list[int]], list[jax.Array]]) -> tuple[PyTree, PyTree]:
        """Reads ``(parameters, state)``; ``present`` maps the other leaves' indices to arrays."""
        numbers, requests = zip(*self._match.requests, strict=True)
        kept = sorted(set(range(len(self._leaves))) - set(numbers))
        arrays = dict(zip(kept, get_existing(kept), strict=True))
        self._check_frozen(arrays)
        set_status("loading weights", rare=True)
        with jax.set_mesh(None):
            read = self.source.read(requests)
        overflowed = {x for own in all_gather(sorted(self.source.overflowed)) for x in own}
        warn_of_overflow("load", overflowed, "Give the model a wider dtype.")
        for number, x in zip(numbers, restore_axis_types(read, self._mesh), strict=True):
            if number in arrays:
                self._check_tied(self._leaves[number], arrays[number], x)
            arrays[number] = x
        return jax.tree.unflatten(self._structure, [arrays[i] for i in sorted(arrays)])

    def _check_frozen(self, arrays: Mapping[int, jax.Array]) -> None:
        expected, leaves = self._match.digests, self._leaves
        found = digest_inputs({leaves[i].name: arrays[i] for i in expected})
        if other := [leaves[i].name for i, x in expected.items() if found[leaves[i].name] != x]:
            raise ValueError(
                f"load: {self.source.description} does not hold the frozen weights {abridged(other, 3)}"
                ", and was trained with other values than the model has. First load the weights "
                "with which that run began. Or skip= them to keep the model's, as for random ones "
                "that another device or version of JAX rounds differently."
            )

    def _check_tied(self, leaf: NamedLeaf, first: jax.Array, second: jax.Array) -> None:
        if len(set(digest_inputs({"first": first, "second": second}).values())) > 1:
            raise ValueError(
                f"load: the model ties {leaf.name} to {abridged(leaf.aliases, 3)}, but they differ "
                f"in {self.source.description}. Untie them, or let rename= return None for all but one."
            )

    def get_messages(self) -> list[str]:
        """Messages that say which arrays were loaded, converted or skipped."""
        source, requests = self.source, dict(self._match.requests).values()
        line = f"loaded {len(requests)} array{'s' * (len(requests) > 1)} from {source.description}"
        dtypes = {(str(source.tensors[x.stored.name].dtype), str(x.target.dtype)) for x in requests}
        line += "".join(f", {old} as {new}" for old, new in sorted(dtypes) if old != new)
        if self._match.skipped:
            line += f"; skipped {abridged(self._match.skipped, 4)}"
        return [line, *source.notes]


def _check_adapters(
    source: WeightSource, form: ModelStructure, translation: TensorTranslation
) -> None:
    """Checks that the model's adapters have the source's scales, which no array holds."""
    scales = {
        f"{path}/lora/a".lstrip("/"): x["alpha"] / x["rank"] for path, x in form.adapters.items()
    }
    for path, about in source.adapters.items():
        saved = about["alpha"] / about["rank"]
        name = translation.translate_name(f"{path}/lora/a".lstrip("/"))
        if name is None or translation.skips([name]):
            continue
        if not scales or (name in scales and not math.isclose(scales[name], saved)):
            raise ValueError(
                f"load: {source.description} holds adapters of rank {about['rank']} with alpha "
                f"{about['alpha']:g}, but the model has {'others' if scales else 'none'}. Give "
                "add_lora these values, or use jdml.models.load_adapters."
            )
