"""Loads a trained model for ``jdml export`` and ``jdml generate``.

The source is a run's checkpoint, a saved model, a folder of LoRA adapters, or an island store (the
shared folder through which independent machines train one model). Checkpoints, adapters and stores
hold only the trained parameters. The loader therefore rebuilds the base model, checks that its
weights have not changed since training started, and inserts the trained parameters.
"""

import dataclasses
import re
import tempfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh

from jdml.islands import Job, with_weights
from jdml.islands.store.encryption import HEADER
from jdml.migrations.exports import infer_adapter_record, may_hold_step
from jdml.models import (
    Transformer,
    TransformerConfig,
    add_lora,
    load_adapters,
    load_pretrained,
    load_tokenizer,
)
from jdml.models.adapters.base import find_other_weights
from jdml.models.adapters.lora import TRAINED, adapted_layers
from jdml.models.adapters.peft.names import CONFIG as ADAPTER_CONFIG
from jdml.models.adapters.peft.names import TENSORS
from jdml.models.pretrained.companions import companions_of, read_companions
from jdml.models.pretrained.load import pretrained_config
from jdml.models.pretrained.quantized_shapes import FrozenDtype, abstract_decoder
from jdml.models.transformer.config import config_of
from jdml.recipes.export.byte_tokenizer import NUM_BYTES, ByteTokenizer
from jdml.recipes.export.placement import Placed, Placement
from jdml.recipes.export.run_folder import Checkpoint, Run, find_run, run_around
from jdml.recipes.export.save import Files, Record, read_record, sum_of_bits
from jdml.recipes.options import CountOrNone, Options
from jdml.recipes.privacy.statement import guarantee_of_job
from jdml.runtime import bounded_json
from jdml.runtime.storage import StorageError, as_epath, as_path
from jdml.sharding import Rules
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.digest import digest_arrays
from jdml.weight_files.folder import CONFIG, MODEL, TEMPLATE, read_json


@dataclasses.dataclass(frozen=True, kw_only=True)
class ModelChoice(Options):
    """Which model of a run, and where to find what it needs."""

    step: CountOrNone | None = None
    """Step of a checkpoint. By default the best if the run has kept one, else the newest."""
    best: bool = False
    """Use the parameters with the lowest validation loss, or fail if the run has kept none."""
    model: str | None = None
    """Path of the base model of a fine-tuning run or of adapters, if it has moved."""
    adapter: Path | None = None
    """Path of the initial adapters, if the run was started with --adapter and they have moved."""
    key: Path | None = None
    """For an encrypted store of islands: its --islands.key."""
    round: CountOrNone | None = None
    """For a store of islands: an earlier round than the last."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.best and self.step is not None:
            raise ValueError("--best and --step both choose the parameters; give one of them.")

    def refuse(self, reason: str, *names: str) -> None:
        """Raises ``ValueError`` if one of these options is given."""
        for name in names:
            if getattr(self, name) is not getattr(ModelChoice, name):
                raise ValueError(f"{reason}; leave out --{name}.")


@dataclasses.dataclass(frozen=True)
class Trained:
    """A loaded model with its tokenizer files and its provenance.

    Attributes:
      model: The decoder, with its adapters if it was not read from a merged model.
      files: The tokenizer's files that replace those of its origin, as for ``save_pretrained``.
      record: Which step it holds, if that is known.
      options: The options of its run, if it has one.
      notes: Messages for the user on which step was loaded, and on the alternatives.
    """

    model: Transformer
    files: Files = dataclasses.field(default_factory=dict)
    record: Record = dataclasses.field(default_factory=Record)
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()

    def tokenizer(self) -> Any:
        """The tokenizer that an export of the model would have."""
        origin = self.model.origin
        if origin and not self.files:
            return self._tokenizer_in(as_path(origin.path))
        files = companions_of(origin, self.files)[0]
        if MODEL not in files:
            if self.model.config.vocab_size == NUM_BYTES:
                return ByteTokenizer()
            raise ValueError(
                f"The model has {self.model.config.vocab_size} token ids, but no tokenizer; use "
                "jdml.models.generate with token ids."
            )
        if origin and (config := as_epath(origin.path) / CONFIG).exists():
            files[CONFIG] = bounded_json.read_bytes(config)
        with tempfile.TemporaryDirectory(prefix="jdml-") as place:
            for name, data in files.items():
                Path(place, name).parent.mkdir(exist_ok=True)
                Path(place, name).write_bytes(data)
            return self._tokenizer_in(Path(place))

    def _tokenizer_in(self, folder: Path) -> Any:
        if ByteTokenizer.is_in(folder):
            return ByteTokenizer()
        has_none = str(self.options.get("template")) == "none"
        return load_tokenizer(folder, template="" if has_none else None)


def open_trained(
    path: Path,
    choice: ModelChoice,
    mesh: Mesh | Placement,
    rules: Rules,
    frozen_dtype: FrozenDtype | None = None,
    *,
    prefer_checkpoint: bool = False,
) -> Trained:
    """Loads a model; nothing is written.

    Args:
      path: The folder of a run, a store or adapters, or a path for ``load_pretrained``.
      choice: Which step, and where the base model is.
      mesh: As for ``load_pretrained``; or a placement, which chooses the mesh and any unset dtypes
        once the model's shape is known.
      rules: As for ``load_pretrained``.
      frozen_dtype: As for ``load_pretrained``; by default as the weights were stored in training.
      prefer_checkpoint: Whether to read a checkpoint although ``model/`` holds the same step. It
        has the adapters by themselves, and weights that ``--save-dtype`` has not rounded.

    Raises:
      ValueError: there is no such model, or the base model is missing or has other weights.
    """
    path, loader = as_path(path), _Loader(choice, mesh, rules, frozen_dtype)
    if any((path / x).exists() for x in ("run.json", HEADER)) and not (path / CONFIG).exists():
        return loader.of_store(Job.open(path, key=choice.key))
    choice.refuse(f"{path} is not an island store", "key", "round")
    if not path.is_dir() or (path / CONFIG).exists():
        return loader.saved(path)
    if (path / ADAPTER_CONFIG).exists():
        return loader.adapters(path)
    if run := find_run(path):
        trained = loader.of_run(run, prefer_checkpoint)
        others = [
            f"To use the run of another method, give one of: {', '.join(map(str, run.others))}."
        ]
        return dataclasses.replace(trained, notes=(*trained.notes, *(others if run.others else ())))
    if (path / "model" / CONFIG).exists():
        return loader.saved(path / "model")
    raise ValueError(f"{path} holds no model, no adapters and no complete checkpoint.")


def describes_model(job: Job) -> bool:
    """Whether a store describes its model, as those of ``jdml train`` and ``jdml finetune`` do."""
    about = job.spec.get("about")
    return isinstance(about, dict) and about.get("recipe") in ("train", "finetune")


@dataclasses.dataclass(frozen=True)
class _Loader:
    """The arguments of :func:`open_trained`, with one loading method per kind of source.

    The helpers return a model with its ``Placed``: the mesh and dtypes that were chosen for it, and
    messages about them. A ``shape`` is a ``TransformerConfig``. A ``Record`` is the provenance that
    is saved with a model, such as its step and the checksum of its base model.
    """

    choice: ModelChoice
    mesh: Mesh | Placement
    rules: Rules
    frozen_dtype: FrozenDtype | None

    def saved(self, path: Path) -> Trained:
        """Loads a complete saved model, which needs no base model."""
        self.choice.refuse(
            f"{path} is not a run with checkpoints", "step", "best", "model", "adapter"
        )
        record = read_record(path)
        notes = _describe_saved_step(path, record, run_around(path))
        return self._merged(path, record, {}, notes)

    def adapters(self, path: Path) -> Trained:
        """Loads a folder of adapters onto their base model, checking its checksum if recorded."""
        self.choice.refuse(f"{path} holds one set of adapters", "step", "best", "adapter")
        config, record = read_json(path / ADAPTER_CONFIG), read_record(path)
        run = run_around(path)
        notes, options = _describe_saved_step(path, record, run), run.options if run else {}
        files: Files = read_companions(as_epath(path))
        if run and record is None:
            record = Record(**infer_adapter_record(options, run.newest.config))
        record = record or Record()
        name, revision = config.get("base_model_name_or_path"), config.get("revision")
        initial_options = {"model": f"{name}@{revision}" if name and revision else name}
        base, placed = self._base(
            initial_options, self._resolve_frozen_dtype(record.frozen_dtype, path)
        )
        model = load_adapters(base, path, check_base=False)
        is_other = record.base not in (None, sum_of_bits(model, adapters=False))
        if is_other or find_other_weights(base, as_epath(path / TENSORS)):
            raise _changed_base_error(model, path)
        if run and not files:
            files = run.tokenizer_files(model)
        elif record.base is None and TEMPLATE in files:  # TRL saves no stop tokens with adapters
            files = {**Trained(model, files).tokenizer().files(), **files}
        return Trained(model, files, record, options, (*notes, *placed.notes))

    def of_run(self, run: Run, prefer_checkpoint: bool) -> Trained:
        """Loads a run from the chosen checkpoint, or from the run's saved ``model/`` folder.

        ``model/`` comes first if it holds the checkpoint's parameters, unless ``prefer_checkpoint``
        is set or the model fits only with a quantized base. Otherwise the checkpoint is loaded. If
        that fails, ``model/`` is the fallback, provided that it may hold the same step. With
        ``--model`` or ``--adapter``, ``model/`` is never used.
        """
        choice, saved = self.choice, run.results / "model"
        checkpoint = run.checkpoint(choice.step, choice.best)
        record, is_last = read_record(saved), run.is_finished and choice.step is None
        may_use_saved = (saved / CONFIG).exists() and not (choice.model or choice.adapter)

        def load_saved(note: str) -> Trained:
            saved_record = dataclasses.replace(
                record or Record(), seq_len=run.newest.record.seq_len
            )
            return self._merged(saved, saved_record, run.options, (note,))

        # Where model/ may hold the same step, it stands in for a checkpoint that cannot be used.
        if may_use_saved and checkpoint.is_held_by(record):
            message = f"Using {checkpoint}, from {saved}"
            if not prefer_checkpoint and not self._needs_quantised_base(checkpoint):
                return load_saved(f"{message}.")
        elif may_use_saved and may_hold_step(record, is_last):
            message = f"Using {saved}, which records no step and may be older than {checkpoint}"
        else:
            return self._load_checkpoint(run, checkpoint)
        try:
            return self._load_checkpoint(run, checkpoint)
        except StorageError:
            raise
        except (OSError, ValueError) as error:
            return load_saved(f"{message}, because the checkpoint cannot be used: {error}")

    def of_store(self, job: Job) -> Trained:
        """Loads the global model of a multi-island job after the chosen round."""
        name = job.store.name
        if not describes_model(job):
            raise ValueError(
                f"{name} is not a job of jdml train or jdml finetune; jdml islands export writes "
                "its arrays."
            )
        self.choice.refuse(f"{name} gives the model of its last round", "step", "best")
        description, trained_paths = job.spec["about"], {path for path, _, _ in job.spec["leaves"]}
        options, shape = description["options"], config_of(description["model"])
        dtype = self._resolve_frozen_dtype(options.get("frozen_dtype", "float32"), name)
        if description["recipe"] == "finetune":
            base, placed = self._base(options, dtype, shape)
            model = _with_adapters(base, trained_paths, options)
            frozen = [
                x for path, x in leaves_with_paths(nnx.state(model)) if path not in trained_paths
            ]
            if frozen and f"{sum(digest_arrays(frozen)) % 2**64:016x}" != job.spec["frozen"]:
                raise _changed_base_error(model, name)
        else:
            model, placed = self._abstract(shape, dtype, name)
        newest, (graphdef, params) = job.newest(self.choice.round), nnx.split(model)
        shardings = jax.tree.map(lambda x: x.sharding, params)
        params = jax.device_put(with_weights(params, job, newest), shardings)
        with nnx.use_eager_sharding(False):
            model = nnx.merge(graphdef, params)
        seq_len = options.get("seq_len") if description["recipe"] == "train" else None
        privacy = guarantee_of_job(job, newest.round)
        record = Record(checkpoint=newest.digest, privacy=privacy, seq_len=seq_len)
        files = {file: job.file(file) for file in job.file_names()}
        rounds = job.expected_rounds(job.committed(newest.round))
        note = f"Using the weights after round {newest.round} of {rounds}, from {name}."
        return Trained(model, files, record, options, (note, *placed.notes))

    def _load_checkpoint(self, run: Run, checkpoint: Checkpoint) -> Trained:
        config = checkpoint.config
        if not isinstance(config.get("model"), dict):
            raise ValueError(
                f"{run.folder}: its checkpoints lack the model's configuration, which only the "
                "commands store. For a run of your own script, call trainer.restore(run) and then "
                "trainer.export(path)."
            )
        dtype = self._resolve_frozen_dtype(config.get("frozen_dtype", "float32"), run.folder)
        shape = config_of(config["model"])
        if "weights" in config:  # a fine-tuning run, which records the checksum of its base model
            model, placed = self._base(run.options, dtype, shape)
            if sum_of_bits(model) != config["weights"]:
                raise _changed_base_error(model, run.folder)
            model = _with_adapters(model, checkpoint.shapes, config)
        else:
            model, placed = self._abstract(shape, dtype, run.folder)
        files = run.tokenizer_files(model)
        notes = [f"Using {checkpoint}, from {checkpoint.saved.folder}."]
        if "island" in config and checkpoint.step != config.get("steps"):
            notes.append(
                "This is the island's local model; give the store to get the job's global model."
            )
        model = checkpoint.restore_into(model)
        return Trained(model, files, checkpoint.record, run.options, (*notes, *placed.notes))

    def _merged(
        self, path: Path, record: Record | None, options: dict[str, Any], notes: tuple[str, ...]
    ) -> Trained:
        """Loads a saved model, whose weights already include any adapters."""
        model, placed = self._pretrained(path, self.frozen_dtype)
        return Trained(model, {}, record or Record(), options, (*notes, *placed.notes))

    def _base(
        self,
        began: Mapping[str, Any],
        dtype: FrozenDtype | None,
        shape: TransformerConfig | None = None,
    ) -> tuple[Transformer, Placed]:
        """Loads the base ``--model`` and ``--adapter`` from ``began``, a run's original options."""
        choice = self.choice
        if choice.adapter and began.get("model") and not began.get("adapter"):
            raise ValueError("The training began without --adapter; leave it out.")
        if not (path := choice.model or began.get("model")):
            raise ValueError("No file records which model the training started from; give --model.")
        try:
            base, placed = self._pretrained(path, dtype, shape)
            adapter = choice.adapter or began.get("adapter")
            # The caller compares both with the checksum of the training's initial weights.
            return load_adapters(base, adapter, check_base=False) if adapter else base, placed
        except (OSError, ValueError) as error:
            names = [f"--{name} {began[name]}" for name in ("model", "adapter") if began.get(name)]
            raise ValueError(
                f"The training began with {' and '.join(names) or '--model'}; give the path on "
                f"this machine. {error}"
            ) from error

    def _pretrained(
        self, path: str | Path, dtype: FrozenDtype | None, shape: TransformerConfig | None = None
    ) -> tuple[Transformer, Placed]:
        placed = self._place(lambda: shape or pretrained_config(path), dtype)
        rules, dtype = self.rules.replace(**placed.replicated), placed.frozen_dtype
        model = load_pretrained(path, placed.mesh, rules, frozen_dtype=dtype, **placed.changes)
        return model, placed

    def _abstract(
        self, shape: TransformerConfig, dtype: FrozenDtype | None, where: str | Path
    ) -> tuple[Transformer, Placed]:
        """Returns the abstract model (shapes and shardings) of a pre-training run."""
        self.choice.refuse(f"{where} began without a pretrained model", "model", "adapter")
        placed = self._place(lambda: shape, dtype)
        config = dataclasses.replace(shape, **placed.changes)
        rules = self.rules.replace(**placed.replicated)
        return abstract_decoder(config, placed.mesh, rules), placed

    def _place(self, shape: Callable[[], TransformerConfig], dtype: FrozenDtype | None) -> Placed:
        if isinstance(self.mesh, Placement):
            return self.mesh.place(shape(), dtype)
        return Placed(self.mesh, dtype or "float32", {})

    def _needs_quantised_base(self, checkpoint: Checkpoint) -> bool:
        """Whether the merged model only fits if it is quantized, as the run's base model was.

        The base and its adapters are then the trained model itself. Quantizing the merged weights
        again would round much of what the adapters have added.
        """
        config = checkpoint.config
        if self.frozen_dtype or config.get("frozen_dtype") not in ("int8", "nf4"):
            return False
        placement, shape = self.mesh, config_of(config["model"])
        return isinstance(placement, Placement) and not placement.holds(shape, "bfloat16")

    def _resolve_frozen_dtype(
        self, dtype: FrozenDtype | None, where: str | Path
    ) -> FrozenDtype | None:
        """Returns the frozen dtype of training, the only one in which base checksums match."""
        if dtype and self.frozen_dtype not in (None, dtype):
            raise ValueError(
                f"{where} was trained with weights in {dtype}; leave out --frozen-dtype, or give "
                "it with the folder that jdml export writes."
            )
        return dtype or self.frozen_dtype


def _with_adapters(
    base: Transformer, trained: Iterable[str], options: Mapping[str, Any]
) -> Transformer:
    """The base model with the adapters that the paths of the ``trained`` parameters name."""
    layers = sorted({path.partition(TRAINED)[0] for path in trained if f"{TRAINED}a" in path})
    if not layers or any(adapted_layers(base)):
        return base
    targets = f"^({'|'.join(map(re.escape, layers))})$"
    tokens = options.get("train_tokens") or ()
    return add_lora(base, options["rank"], alpha=options["alpha"], targets=targets, tokens=tokens)


def _changed_base_error(model: Transformer, where: str | Path) -> ValueError:
    assert model.origin is not None
    return ValueError(
        f"{model.origin.path} has different weights from those that {where} started from; give "
        "--model, and --adapter if it had one, as they were then."
    )


def _describe_saved_step(folder: Path, record: Record | None, run: Run | None) -> tuple[str, ...]:
    """Returns messages on which step a saved model holds, and whether its run has moved on."""
    is_known = record is not None and record.step is not None
    notes = [f"Using step {record.step}, from {folder}."] if record and is_known else []
    if run and not (current := run.checkpoint()).is_held_by(record):
        holds = "holds different parameters from" if is_known else "may be older than"
        notes.append(f"{folder} {holds} the run's {current}; to use that, give {run.folder}.")
    return tuple(notes)
