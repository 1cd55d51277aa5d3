"""Saves the trained model and adapters of a run, with a provenance record.

The record is stored in the safetensors header, so that it is replaced together with the weights.

No command overwrites weights from which another run or a multi-island job started. A model that
jdml did not write is never replaced. If a model that jdml did write becomes the base of a
fine-tuning run, that run protects it with a hidden marker file in the model's folder.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jdml.migrations.run_options import migrate_result
from jdml.models import Transformer
from jdml.models.adapters.lora import TRAINED, adapted_layers
from jdml.models.adapters.peft.names import CONFIG as ADAPTER_CONFIG
from jdml.models.adapters.peft.names import TENSORS
from jdml.models.adapters.peft.save import adapter_contents
from jdml.models.pretrained.companions import check_names, replaceable
from jdml.models.pretrained.quantized_shapes import FrozenDtype, frozen_dtype_of
from jdml.models.pretrained.save import measure_merged_rounding, model_contents
from jdml.recipes.privacy.statement import card, loss_of, remove_card
from jdml.runtime import bounded_json
from jdml.runtime.console import print_message
from jdml.runtime.storage import MISSING, as_epath, as_path, list_folder, scheme_of
from jdml.sharding.paths import leaves_with_paths
from jdml.train import Checkpointer
from jdml.train.privacy import guarantee
from jdml.weight_files.folder import CONFIG, as_json, parse_json, read_json, weight_files
from jdml.weight_files.rounding import describe_excessive_rounding
from jdml.weight_files.safetensors import read_metadata
from jdml.weight_files.staging import Contents, write_folders

Files = Mapping[str, str | bytes]
Location = str | Path | None
"""The value of an option such as ``--model``."""

_RESULT = "jdml.result.1"  # the record's key in the safetensors header
_BASE_OF = "jdml.base-of.1"  # the key under which a marker file names the dependent run
_MARK = ".jdml-base-of-"  # the prefix of a marker file's name
_TOKENIZER = "jdml.tokenizer.1"  # the key of the file names in _LISTING
_LISTING = "files.json"  # the index of a run's tokenizer folder


@dataclasses.dataclass(frozen=True)
class Record:
    """The provenance of a saved model or of a folder of adapters.

    Attributes:
      step: The step of the run; None if it is not known.
      checkpoint: :func:`params_digest` of that step, which tells it from that of another run; for
        a job of islands, the digest of its round.
      is_export: Whether the folder is an export, which another export may replace.
      frozen_dtype: For adapters: how the base model was stored while they were trained.
      base: For adapters: :func:`sum_of_bits` of the base model in that dtype.
      privacy: The guarantee of a private model, which ``PRIVACY.md`` puts into words.
      seq_len: For a model that jdml has pre-trained: the length of its sequences.
    """

    step: int | None = None
    checkpoint: str | None = None
    is_export: bool = False
    frozen_dtype: FrozenDtype | None = None
    base: int | None = None
    privacy: Mapping[str, Any] | None = dataclasses.field(default=None, compare=False)
    seq_len: int | None = dataclasses.field(default=None, compare=False)

    @classmethod
    def of_checkpoint(cls, step: int, about: Mapping[str, Any]) -> Record:
        """The record of a model that is saved from the checkpoint with this metadata."""
        config, data = about["config"] or {}, about.get("data") or {}
        # Only fine-tuning runs have the key "weights". Their sequence length is not recorded,
        # because the base model was trained on longer sequences.
        seq_len = None if "weights" in config else data.get("seq_len")
        return cls(step, params_digest(about), seq_len=seq_len)


def save_result(
    model: Transformer,
    folder: Path,
    *,
    step: int,
    dtype: str | None = None,
    files: Files | None = None,
    run: Path | None = None,
    privacy: Mapping[str, Any] | None = None,
) -> None:
    """Writes ``model/`` and, if the model has adapters, ``adapters/``; call it on every process.

    Args:
      model: The trained model.
      folder: Where both go.
      step: The step to which the parameters belong.
      dtype, files: As for ``save_pretrained``.
      run: The folder with ``checkpoints/``, if it is not ``folder``.
      privacy: The guarantee of a private run.
    """
    checkpointers = (
        Checkpointer((run or folder) / x, read_only=True) for x in ("checkpoints", "best")
    )
    records = (
        Record.of_checkpoint(step, x.metadata(step)) for x in checkpointers if step in x.steps()
    )
    record = dataclasses.replace(next(records, Record(step)), privacy=privacy)
    save_model(model, folder / "model", folder / "adapters", record, dtype, files)


def save_model(
    model: Transformer,
    folder: Path,
    adapters: Path,
    record: Record,
    dtype: str | None,
    files: Files | None,
    inputs: Iterable[Location] = (),
) -> None:
    """Writes the merged model to ``folder``, and its adapters, if it has any, to ``adapters``.

    Both are complete before any earlier file is replaced. If a folder must not be overwritten but
    ``folder`` already holds this checkpoint in this dtype, nothing is written or raised.

    Raises:
      ValueError: the model, one of its other ``inputs``, or another run needs what a folder holds.
    """
    inputs = [model.origin.path if model.origin else None, *inputs]
    if reason := why_needed(folder, inputs) or why_needed(adapters, inputs):
        if _holds(folder, record, dtype):  # a script that is run again may repeat its commands
            return
        raise ValueError(f"{reason}; move that folder, or give another --out.")

    def metadata(record: Record) -> dict[str, str]:
        # Flag a model whose privacy guarantee was voided.
        mark = {guarantee.FORMAT: guarantee.VOID_MESSAGE} if loss_of(record.privacy) else {}
        return {_RESULT: json.dumps(dataclasses.asdict(record)), **mark}

    def remove_stale_files() -> None:
        remove_card(folder)
        remove_card(adapters)
        if not has_adapters and record.is_export and (adapters / TENSORS).exists():
            companions = replaceable(as_epath(adapters), [TENSORS], {})[1]
            for name in (ADAPTER_CONFIG, *companions, TENSORS):
                (adapters / name).unlink(missing_ok=True)

    files = {**(files or {}), **card(record.privacy)}  # the card is PRIVACY.md
    has_adapters = any(adapted_layers(model))
    contents = [model_contents(model, folder, dtype, files, metadata(record))]
    if has_adapters:
        base = sum_of_bits(model, adapters=False)
        record = dataclasses.replace(record, frozen_dtype=frozen_dtype_of(model), base=base)
        contents.append(adapter_contents(model, adapters, files, metadata(record)))
    write_folders(*contents, before_moving=remove_stale_files)


def _holds(folder: Path, record: Record, dtype: str | None) -> bool:
    """Whether a folder has the weights of this record already, in this dtype."""
    if record.checkpoint is None or read_record(folder) != record:
        return False
    config = read_json(folder / CONFIG)
    saved = config.get("text_config", {}) | config
    return dtype in (None, saved.get("dtype"), saved.get("torch_dtype"))


def check_results(folder: Path) -> None:
    """Raises ``ValueError`` before training if a run needs what :func:`save_result` replaces."""
    if reason := why_needed(folder / "model") or why_needed(folder / "adapters"):
        raise ValueError(f"{reason}, and this run would replace them; move that folder first.")


def protect_inputs(inputs: Iterable[Location], users: Iterable[Location]) -> None:
    """Marks the ``inputs`` that jdml wrote, and so might overwrite, as needed by ``users``.

    Args:
      inputs: The base model and the adapters from which training starts.
      users: The run folders and island stores that depend on them.
    """
    folders = folders_with_weights(inputs) if jax.process_index() == 0 else ()
    for folder, user in itertools.product(filter(read_record, folders), [x for x in users if x]):
        name = str(_resolved(as_path(user)))
        file = folder / f"{_MARK}{hashlib.sha256(name.encode()).hexdigest()[:8]}"
        with contextlib.suppress(OSError):  # an export cannot write there either
            file.write_bytes(as_json({_BASE_OF: name}))


def folders_with_weights(inputs: Iterable[Location]) -> list[Path]:
    """The folders that hold the weights of these models or adapters, also behind links."""
    folders = []
    for folder in (as_path(x) for x in inputs if x):
        if folder.is_dir():
            files = (x for x in list_folder(folder) if x.name.endswith(".safetensors"))
            folders += [_resolved(folder), *(_resolved(x).parent for x in files)]
    return list(dict.fromkeys(folders))


def why_needed(folder: Path, inputs: Iterable[Location] = ()) -> str | None:
    """Returns the reason why the weights in ``folder`` must not be overwritten, or None.

    They are needed if they are among this command's ``inputs``, or if another run has marked them.
    """
    if not folder.is_dir():
        return None
    if _resolved(folder) in folders_with_weights(inputs):
        return f"{folder} holds weights that this model is made from"
    for file in (x for x in list_folder(folder) if x.name.startswith(_MARK)):
        user = parse_json(bounded_json.read_bytes(file)).get(_BASE_OF)
        # A bucket counts as existing, because this machine may have no access to it.
        if user and (scheme_of(user) or Path(user).exists()):
            return f"{folder} holds the weights that {user} started from, as {file.name} records"
    return None


def _resolved(path: Path) -> Path:
    return as_path(path) if scheme_of(path) else Path(path).expanduser().resolve()


def dtype_to_save(model: Transformer, given: str | None) -> str | None:
    """The dtype of ``save_pretrained`` for a ``--save-dtype``; None keeps every bit."""
    name = given or (None if frozen_dtype_of(model) == "float32" else "base")
    if name != "base":
        return name
    if model.origin is None:
        raise ValueError("--dtype base means the dtype of a pretrained model, but there is none.")
    return model.origin.dtype


def choose_dtype(trained: Transformer, given: str | None, option: str) -> str | None:
    """Like :func:`dtype_to_save`, but the default does not round the adapters' training away."""
    dtype = dtype_to_save(trained, given)
    if given or dtype is None or dtype == "float32":
        return dtype
    blocks = measure_merged_rounding(trained, dtype)
    if message := describe_excessive_rounding(blocks, dtype, "float32", option):
        print_message(None, message)
        return "float32"
    return dtype


def read_record(folder: Path) -> Record | None:
    """The record of a model or of adapters; None if they have none, or if there are neither."""
    place = as_epath(folder)
    try:
        file = place / TENSORS if (place / TENSORS).exists() else weight_files(place)[0]
        fields = migrate_result(bounded_json.parse(read_metadata(file)[_RESULT], file))
        return Record(**{x.name: fields[x.name] for x in dataclasses.fields(Record)})
    except (*MISSING, ValueError, KeyError, TypeError):
        return None


def keep_tokenizer(run: Path, files: Files) -> None:
    """Writes the ``files`` of :func:`save_result` to ``tokenizer/``, before the run's first step.

    With them a checkpoint can be used although ``--template`` or ``--tokenizer`` has moved or
    changed. Call it on every process.
    """
    contents = {name: x.encode() if isinstance(x, str) else x for name, x in files.items()}
    contents[_LISTING] = as_json({_TOKENIZER: sorted(files)})
    write_folders(Contents(as_epath(run / "tokenizer"), _LISTING, contents))


def kept_tokenizer(run: Path) -> dict[str, bytes] | None:
    """The files that :func:`keep_tokenizer` has written; None if the run has not kept them."""
    folder = run / "tokenizer"
    names = read_json(folder / _LISTING).get(_TOKENIZER) if (folder / _LISTING).exists() else None
    if names is None:
        return None
    check_names(names, str(folder / _LISTING))
    return {name: bounded_json.read_bytes(folder / name) for name in names}


def params_digest(checkpoint: Mapping[str, Any]) -> str:
    """A digest of the parameters of a checkpoint, from its record."""
    digests = {path: x for path, x in checkpoint["digests"].items() if path.startswith("params/")}
    return hashlib.sha256(json.dumps(digests, sort_keys=True).encode()).hexdigest()[:16]


def sum_of_bits(model: Transformer, *, adapters: bool = True) -> int:
    """Returns a sharding-independent checksum: the sum of all weights' bit patterns mod 2³²."""
    leaves = leaves_with_paths(nnx.state(model))
    return sum(_sum(x) for path, x in leaves if adapters or TRAINED not in path) % 2**32


def _sum(x: jax.Array) -> int:
    if x.is_fully_replicated and next(iter(x.devices())).platform == "cpu":  # needs no compilation
        return int(np.asarray(x).view(f"uint{8 * x.dtype.itemsize}").sum(dtype=np.uint32))
    return int(_bits(x))


@jax.jit
def _bits(x: jax.Array) -> jax.Array:
    def total(x: jax.Array) -> jax.Array:
        bits = jax.lax.bitcast_convert_type(x, f"uint{8 * x.dtype.itemsize}")
        return jnp.sum(bits, dtype=jnp.uint32)

    # Stacked kernels are summed layer by layer, because XLA copies what it sums on a CPU.
    return total(jax.lax.map(total, x) if x.ndim > 2 else x)
