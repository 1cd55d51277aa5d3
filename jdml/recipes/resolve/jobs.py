"""Resolves the options of ``jdml train`` or ``jdml finetune`` into a ``Job``.

Unset options depend on the model, the data, the devices and each other. ``CommandDefaults.resolve``
fixes the order in which they are chosen.
"""

import abc
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jdml.models import TransformerConfig
from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.data.token_stream import Dataset, passes_per_step, validation_fingerprint
from jdml.recipes.islands.extension import IslandExtension
from jdml.recipes.job.job import Extension, Job
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.privacy.extension import PrivacyExtension
from jdml.recipes.resolve import defaults
from jdml.recipes.resolve.device_layout import choose_device_layout
from jdml.recipes.resolve.run_metadata import (
    RULES,
    RunMetadata,
    check_folder,
    newest_record,
    read_metadata,
)


class CommandDefaults[OptionsT: JobOptions](abc.ABC):
    """Resolves the options of one run; each command has a subclass with its own rules.

    The first value for an option wins. The precedence is therefore: the user, the run that is being
    resumed, the extensions (islands and privacy), and the default rules.

    Attributes:
      given: The user's options, completed by the extensions.
      resolver: Collects the chosen values and their reasons; its ``options`` include them.
      begun: The metadata of the run that is being resumed; None for a new run.
      model_config, data, files: As in :class:`Job`; the rules set and refine them.
      max_length: As in :class:`RunMetadata`.
      extensions: The optional features that are in use.
      allows_selection: Whether all extensions allow selecting a model by its validation loss.
      hides_data: Whether any extension keeps the data private; see :class:`Extension`.
    """

    model_config: TransformerConfig
    data: Dataset
    files: Mapping[str, bytes | str]
    max_length = 0

    def __init__(
        self, given: OptionsT, devices: Sequence[Any], log: Callable[[str], object]
    ) -> None:
        self.given = given
        self.devices = devices
        self.log = log
        self.name, self.folder, self.results = self.locate()
        check_folder(given, self.folder, self.results)
        self.begun = read_metadata(self.folder, given)
        self.extensions = self._extensions()
        for extension in self.extensions:
            self.given = extension.complete_options(self.given)
        self.resolver = defaults.resolver_for(self.given, self.begun)
        self.allows_selection = all(x.allows_selection for x in self.extensions)
        self.hides_data = any(x.hides_data for x in self.extensions)
        self.devices = self.choose_devices()

    def resolve(self, scratch: Path | None = None) -> list[Job[OptionsT]]:
        """Returns the job followed by any baseline. Tokenizes into ``scratch``, if given."""
        resolver = self.resolver
        devices = self.devices
        extensions = self.extensions
        # 1. Choose the mesh and the options that do not depend on the data.
        self.model_config = self.read_model_config()
        for extension in extensions:
            extension.choose_first(resolver, self.model_config)
        defaults.choose_mesh(resolver, devices)
        self.choose_for_model()
        defaults.choose_codec(resolver)
        # Reject an invalid mesh before reading the data.
        batch_multiple(resolver.options, devices, shape=self.model_config)

        # 2. Read the data, then choose the batch size and the layout.
        self.read_data(scratch)
        for extension in extensions:
            self.data = extension.prepare_data(self.data)
        self.hold_out()
        for extension in extensions:
            extension.choose_for_data(resolver, self.data, self.model_config)
        if isinstance(self.data, TokenizedDataset) and len(self.data.trained) > 1:
            sizes = [float(len(part)) for part in self.data.trained]
            resolver.choose("mix", sizes, "samples every document equally often")
        self.choose_batch()
        defaults.choose_usual_batch(resolver, self.model_config, devices)
        layout = choose_device_layout(
            resolver, self.model_config, devices, self.data.seq_len, self.folder
        )

        # 3. Choose the number of steps, and what depends on it. If jobs may read shards of the
        # data, which are not packed tightly, count the steps without tight packing.
        packed = self._packed_data()
        if not any(x.divides_data for x in extensions):
            self.data = packed
        data = self.data
        batch = layout.batch
        mix = resolver.options.mix
        epochs_per_step = passes_per_step(data, batch, mix)  # for each data source
        min_steps = self.choose_steps(layout, one_pass=round(1 / min(epochs_per_step), 6))
        epochs = self.given.epochs
        steps_per_epoch = functools.partial(data.steps_per_epoch, batch, mix)
        seed = resolver.options.seed
        num_steps = data.steps_of(epochs, batch, mix, seed) if epochs else resolver.options.steps
        for extension in extensions:
            num_steps = extension.length(resolver, num_steps, steps_per_epoch, min_steps)
        self._choose_selection(num_steps, 1 / max(epochs_per_step))
        self.choose_schedule(layout, num_steps)
        defaults.choose_outer_step(resolver, layout.num_workers)

        # 4. Build the job.
        options = resolver.options
        metadata = dataclasses.replace(
            RunMetadata.of_options(options, num_steps, resolver.reasons),
            max_length=self.max_length,
            rules=self.begun.rules if self.begun else RULES,
            validation=validation_fingerprint(data),
            before=self.begun.before if self.begun else None,
        )
        job = Job(
            options=options,
            name=self.name,
            folder=self.folder,
            results=self.results,
            model_config=layout.work.shape,
            layout=layout,
            data=packed,
            files=self.files,
            num_steps=num_steps,
            seed=options.seed,
            metadata=metadata,
            passes=[num_steps * x for x in epochs_per_step],
            notes=resolver.lines(),
            extensions=extensions,
        )
        job, *baselines = self.complete(job)
        for extension in extensions:
            job = extension.adapt(job)
        return [job, *baselines]

    def _packed_data(self) -> Dataset:
        """Enables tight packing, except for the built-in data and private runs.

        A resumed run keeps the packing of its position, on which its number of steps depends.
        """
        position = (self.begun and newest_record(self.folder)["data"]) or {}
        packs_tightly = "grain" not in position or "packing" in position
        may_change = bool(self.given.data) and packs_tightly and not self.hides_data
        if may_change and isinstance(self.data, TokenizedDataset):
            return self.data.packed_tightly()
        return self.data

    def _choose_selection(self, num_steps: int, one_pass: float) -> None:
        """Chooses ``--best`` and ``--early-stopping``; ``one_pass`` is the steps per epoch."""
        begun = self.begun
        is_possible = self.allows_selection
        if begun and begun.best and begun.validation != validation_fingerprint(self.data):
            self.log("The validation data has changed, so earlier losses are not comparable.")
            is_possible = False
        is_possible &= bool(self.data.held_out)
        defaults.choose_selection(
            self.resolver, self.given, begun, is_possible, num_steps, one_pass
        )

    def _extensions(self) -> list[Extension]:
        """Creates the island and privacy extensions that the options enable."""
        given = self.given
        islands = None
        privacy = None
        if given.is_private:
            privacy = PrivacyExtension(given, self.folder, self.devices)
        if given.islands.store is not None:
            islands = IslandExtension(given, privacy, self.log)
        return [x for x in (islands, privacy) if x is not None]

    def choose_devices(self) -> Sequence[Any]:
        """Returns the subset of the devices that the run uses."""
        return self.devices

    @abc.abstractmethod
    def locate(self) -> tuple[str, Path, Path]:
        """The job's ``name``, ``folder`` and ``results``."""

    @abc.abstractmethod
    def read_model_config(self) -> TransformerConfig:
        """The model's configuration, before any choice."""

    @abc.abstractmethod
    def choose_for_model(self) -> None:
        """Chooses the options that do not depend on the data, such as dtype and learning rate."""

    @abc.abstractmethod
    def read_data(self, scratch: Path | None) -> None:
        """Sets ``data`` and ``files``."""

    @abc.abstractmethod
    def hold_out(self) -> None:
        """Chooses the validation data, and sets it aside."""

    @abc.abstractmethod
    def choose_batch(self) -> None:
        """Chooses the batch, if the usual one does not suit the data."""

    @abc.abstractmethod
    def choose_steps(self, layout: DeviceLayout, one_pass: float) -> float:
        """Chooses ``--steps``, given the steps per epoch. Returns the minimum useful step count."""

    @abc.abstractmethod
    def choose_schedule(self, layout: DeviceLayout, num_steps: int) -> None:
        """Chooses the warm-up, and when to evaluate and to save."""

    @abc.abstractmethod
    def complete(self, job: Job[OptionsT]) -> list[Job[OptionsT]]:
        """Returns the job with its ``identity`` set, followed by any ``--compare`` baseline."""
