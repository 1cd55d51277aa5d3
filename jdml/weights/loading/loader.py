"""Opens a weight source, matches its tensors to a model, and reads this process's shards.

``jdml.load`` and ``Trainer.load`` share this code. Creating a ``WeightLoader`` checks all names and
shapes, and ``WeightLoader.read`` then reads the values.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping, Sequence

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._checks import abridged, check_choice, is_int, refuse
from jdml._typing import PyTree
from jdml.runtime.messages import agree, all_gather, raising_in_all
from jdml.runtime.printable import printable_errors
from jdml.runtime.watchdog import set_status
from jdml.sharding.user_mesh.explicit import restore_axis_types, with_auto_axes
from jdml.step.capture.model_structure import ModelStructure
from jdml.train.privacy.guarantee import inherit_guarantee
from jdml.train.saving.digest import digest_inputs
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.initial import check_has_values, flatten_specs
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.on_devices import fill_padding
from jdml.weights.loading.opening import SourceLocation, open_source
from jdml.weights.loading.runs import StepChoice
from jdml.weights.loading.source import AssemblyRequest, TensorRequest, WeightSource
from jdml.weights.loading.step_counters import name_step_counters
from jdml.weights.model_structure import find_unflipped_kernels
from jdml.weights.names import NamedLeaf, name_leaves
from jdml.weights.translation import TensorTranslation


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
    """A source that has been matched to a model. Every process must make the same calls.

    Args:
      options: The source, and the translation of its names and layouts.
      form, shapes: The model's structure, and the shapes of its ``(parameters, state)``.
      mesh, specs: The arrays' sharding, as for :func:`flatten_specs`.
      widens_state, abstract: As for :class:`TensorMatch`.

    Attributes:
      source: The opened source.
      loaded_params: The checkpoint paths (``params/...``) of the parameters that are read.
      keeps_some_params: Whether any parameter keeps some of its current values.
    """

    @printable_errors()
    def __init__(
        self,
        options: LoadOptions,
        form: ModelStructure,
        shapes: tuple[PyTree, PyTree],
        mesh: Mesh,
        specs: PyTree,
        widens_state: bool = False,
        abstract: Collection[int] = (),
    ) -> None:
        self._mesh, self._structure = mesh, jax.tree.structure(shapes)
        leaves = self._leaves = name_leaves("load", *shapes, form.shared)
        self._translation = options.translation
        types = jax.tree.leaves(shapes)
        # Sources hold a random key as integers.
        self._key_dtypes = {
            i: types[i].dtype
            for i in abstract
            if jax.dtypes.issubdtype(types[i].dtype, jax.dtypes.prng_key)
        }
        for index in self._key_dtypes:
            types[index] = jax.eval_shape(jax.random.key_data, types[index])
        targets = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(with_auto_axes(mesh), s))
            for x, s in zip(types, flatten_specs(shapes, specs, mesh), strict=True)
        ]

        unflipped = {*form.linen_unflipped_kernels, *find_unflipped_kernels(form.merge(*shapes))}

        def open_and_match() -> tuple[WeightSource, TensorMatch]:
            source = open_source(
                "load", options.source, leaves, options.step, options.ema, options.translation
            )
            _check_adapters(source, form, options.translation)
            return source, TensorMatch(
                source, options.translation, leaves, targets, widens_state, abstract, unflipped
            )

        self.source, self._match = raising_in_all(open_and_match, "opening weights")
        requests = self._match.requests  # (leaf index, request) for each tensor to read
        tensors = {leaves[i].name: f"{x.stored.name} {x.stored.places}" for i, x in requests}
        # File paths may differ between hosts, so they are not compared. Checkpoints are, because a
        # run that is still training may save a new step while the hosts open it.
        run = self.source.chosen_step
        agree("load", "sources", {"run": run, "ema": options.ema, "tensors": tensors})
        self.loaded_params = {f"params/{leaves[i].path}" for i, _ in requests if leaves[i].is_param}
        replaced = {i for i, _ in requests} - self._match.grown.keys()
        self._kept = [i for i in range(len(leaves)) if i not in replaced]
        check_has_values("load", [leaves[i].name for i in self._kept if i in abstract])
        self.keeps_some_params = any(leaves[i].is_param for i in self._kept)
        self._match.quantization.check("load")

    def read(self, get_existing: Callable[[list[int]], list[jax.Array]]) -> tuple[PyTree, PyTree]:
        """Reads and returns ``(parameters, state)``.

        ``get_existing`` receives the indices of the leaves that are not loaded in full, and returns
        their arrays.
        """
        arrays = dict(zip(self._kept, get_existing(self._kept), strict=True))
        arrays |= self.read_changed(lambda indices: [arrays[i] for i in indices])
        return jax.tree.unflatten(self._structure, [arrays[i] for i in sorted(arrays)])

    def read_changed(
        self, get_existing: Callable[[list[int]], list[jax.Array]]
    ) -> dict[int, jax.Array]:
        """Like :meth:`read`, but returns only the arrays that change, by their leaf indices.

        ``get_existing`` is asked only for the arrays that grow, or whose digests must match.
        """
        indices, requests = zip(*self._match.requests, strict=True)
        needed = sorted({*self._match.grown, *self._match.digests})
        existing = dict(zip(needed, get_existing(needed), strict=True))
        self._check_frozen(existing)
        set_status("loading weights", rare=True)
        with jax.set_mesh(None):
            loaded = self._read_requests(requests)
            for n, index in enumerate(indices):
                if part := self._match.grown.get(index):
                    loaded[n] = fill_padding(loaded[n], part, existing[index])
                if index in self._key_dtypes:
                    loaded[n] = jax.random.wrap_key_data(loaded[n], dtype=self._key_dtypes[index])
        overflowed = {x for names in all_gather(sorted(self.source.overflowed)) for x in names}
        if overflowed:
            raise ValueError(
                f"load: the values of {abridged(sorted(overflowed), 3)} overflow that dtype; give "
                "the model a wider one."
            )
        arrays: dict[int, jax.Array] = {}
        for index, x in zip(indices, restore_axis_types(loaded, self._mesh), strict=True):
            if index in arrays:  # a tied weight that the source stores under several names
                self._check_tied(self._leaves[index], arrays[index], x)
            arrays[index] = x
        return arrays

    def read_step_counters(self, names: Collection[str]) -> dict[str, int]:
        """Returns the source's values for those of the counters whose ``opt_state`` is loaded."""
        loaded = name_step_counters(self._leaves[i].keys for i, _ in self._match.requests)
        sharding = NamedSharding(with_auto_axes(self._mesh), PartitionSpec())
        target = jax.ShapeDtypeStruct((), "int32", sharding=sharding)
        counters = {}
        for old in list(self._match.left_out):
            name = self._translation.translate_name(old)
            if name in loaded and name in names:
                self._match.left_out.remove(old)
                with jax.set_mesh(None):
                    [count] = self.source.read([TensorRequest(Stored(old, (), ()), target)])
                counters[name] = int(count)
        return counters

    def report(self, log: Callable[[str], None]) -> None:
        """Logs what was loaded, and warns if the weights have lost a privacy guarantee."""
        for message in self.get_messages():
            log(message)
        inherit_guarantee(self.source.is_privacy_void).warn_if_void("load", 0)

    def _read_requests(
        self, requests: Sequence[TensorRequest | AssemblyRequest]
    ) -> list[jax.Array]:
        whole = iter(self.source.read([x for x in requests if isinstance(x, TensorRequest)]))
        return [
            next(whole)
            if isinstance(request, TensorRequest)
            else self.source.read_assembled(request)
            for request in requests
        ]

    def _check_frozen(self, arrays: Mapping[int, jax.Array]) -> None:
        """Checks the model's frozen weights against the digests that the checkpoint recorded."""
        expected, leaves = self._match.digests, self._leaves
        actual = digest_inputs({leaves[i].name: arrays[i] for i in expected})
        if differing := [
            leaves[i].name for i, x in expected.items() if actual[leaves[i].name] != x
        ]:
            raise ValueError(
                f"load: {self.source.description} does not hold the frozen weights "
                f"{abridged(differing, 3)}, and was trained with other values than the model has. "
                "First load the weights with which that run was started. Or skip= them to keep "
                "the model's, as for random ones that another device or version of JAX rounds "
                "differently."
            )

    def _check_tied(self, leaf: NamedLeaf, first: jax.Array, second: jax.Array) -> None:
        """Checks that two tensors that were read for the same tied weight are equal."""
        if len(set(digest_inputs({"first": first, "second": second}).values())) > 1:
            raise ValueError(
                f"load: the model ties {leaf.name} to {abridged(leaf.aliases, 3)}, but they "
                f"differ in {self.source.description}. Untie them, or let rename= return None for "
                "all but one."
            )

    def get_messages(self) -> list[str]:
        """Returns messages that report which arrays were loaded, converted or skipped."""
        source, requests = self.source, dict(self._match.requests)
        plural = "s" if len(requests) > 1 else ""
        summary = f"loaded {len(requests)} array{plural} from {source.description}"
        dtypes = {
            (str(source.tensors[x.stored.name].dtype), str(x.target.dtype))
            for x in requests.values()
        }
        summary += "".join(f", {old} as {new}" for old, new in sorted(dtypes) if old != new)
        if num_scaled := sum(x.stored.name in source.scales for x in requests.values()):
            summary += f"; dequantized {num_scaled} with the source's scales"
        if grown := [
            f"{self._leaves[i].name} from {list(part)} to {list(requests[i].target.shape)}"
            for i, part in self._match.grown.items()
        ]:
            summary += f"; grew {abridged(grown, 4)}"
        if self._match.left_out:
            summary += f"; left out the source's {abridged(self._match.left_out, 4)}"
        if self._match.skipped:
            summary += f"; skipped {abridged(self._match.skipped, 4)}"
        return [summary, *source.notes]


def _check_adapters(
    source: WeightSource, form: ModelStructure, translation: TensorTranslation
) -> None:
    """Checks that model and source agree on each LoRA scale, ``alpha / rank``.

    The scale is not stored in any array, so matching the tensors would not reveal a difference.
    """
    scales = {
        f"{path}/lora/a".lstrip("/"): x["alpha"] / x["rank"] for path, x in form.adapters.items()
    }
    for path, adapter in source.adapters.items():
        saved = adapter["alpha"] / adapter["rank"]
        name = translation.translate_name(f"{path}/lora/a".lstrip("/"))
        if name is None or translation.skips([name]):
            continue
        if not scales or (name in scales and not math.isclose(scales[name], saved)):
            raise ValueError(
                f"load: {source.description} holds adapters of rank {adapter['rank']} with alpha "
                f"{adapter['alpha']:g}, but the model has {'others' if scales else 'none'}. Give "
                "add_lora these values, or use jdml.models.load_adapters."
            )
