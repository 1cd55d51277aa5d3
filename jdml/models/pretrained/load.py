"""Loads pretrained weights into a sharded decoder; each process only reads its own shards."""

import dataclasses
import os
import re
from typing import Any, get_args

import numpy as np
from flax import nnx
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml.models.pretrained.families import FAMILIES
from jdml.models.pretrained.families.family import FUSED_EXPERTS
from jdml.models.pretrained.folder import HEAD, OTHER_MEDIA, open_folder
from jdml.models.pretrained.from_hf_config import read_config
from jdml.models.pretrained.gguf_file import open_gguf
from jdml.models.pretrained.quantized_shapes import FrozenDtype, abstract_decoder
from jdml.models.pretrained.read_quantized import Checkpoint, read_quantized
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.decoder import Origin, Transformer
from jdml.models.transformer.quantised import Quantised
from jdml.models.transformer.shapes import check_padding
from jdml.runtime.printable import printable_errors
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.sharding import Rules
from jdml.weight_files.blocks import covering_blocks
from jdml.weight_files.folder import CONFIG, read_json
from jdml.weight_files.hub import hub_name, local_path
from jdml.weight_files.progress import with_progress_bar
from jdml.weight_files.read_shards import read_parameter
from jdml.weight_files.tensor_layout import Tensors, at_path

_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")


@printable_errors()
def load_pretrained(
    path: Any,
    mesh: Mesh,
    rules: Rules,
    *,
    ignore: tuple[str, ...] = (),
    frozen_dtype: FrozenDtype = "float32",
    **changes: Any,
) -> Transformer:
    """Loads a decoder from a folder in Hugging Face's format, or from a GGUF file.

    The folder must have ``config.json`` and ``model.safetensors``, or several such files with an
    index. ``docs/applications/pretrained.md`` lists the families. Of a multimodal model only the
    text part is loaded. GGUF files are supported for the Llama family, Qwen2 and Qwen3; their
    quantized weights are decoded. Each process only reads the slices that its devices hold (from a
    bucket, the rows that contain them), and needs host memory for one additional parameter. If the
    files of a tied model hold a head that differs from the embedding, the model is not tied.

    Examples:
      >>> import tempfile
      >>> from flax import nnx
      >>> from jdml.models import Transformer, TransformerConfig, load_pretrained, save_pretrained
      >>> from jdml.sharding import init, make_mesh, presets
      >>> config = TransformerConfig(vocab_size=256, embed_dim=64, num_layers=2)
      >>> mesh, rules = make_mesh({"data": 1, "fsdp": -1}), presets.fsdp()
      >>> saved = init(lambda: Transformer(config, rngs=nnx.Rngs(0)), mesh, rules)
      >>> with tempfile.TemporaryDirectory() as path:
      ...     save_pretrained(saved, path)
      ...     model = load_pretrained(path, mesh, rules, remat="full")
      >>> model.config.num_layers, model.config.remat
      (2, 'full')

      A published model is loaded by its name, ``"HuggingFaceTB/SmolLM2-135M-Instruct"``.

    Args:
      path: a folder on a disk or in a bucket; a ``.gguf`` file on a disk; or the name of a model on
        Hugging Face's hub, ``"owner/name"`` or ``"owner/name@revision"``, whose files are
        downloaded once for all processes of a host. An existing folder takes precedence over a
        name.
      mesh: the mesh.
      rules: logical names → mesh axes, as for ``jdml.sharding.init``.
      ignore: unknown fields of ``config.json`` that do not affect the output.
      frozen_dtype: how weights are stored that will not be trained, for adapters or generation:
        ``"bfloat16"``, ``"int8"`` or ``"nf4"`` take 2, 1.06 or 0.56 bytes per weight of the layers,
        and 2 bytes in embedding and head. Tensors are converted one by one.
      **changes: fields of ``TransformerConfig`` to change, such as ``dtype="bfloat16"`` or
        ``remat="full"``. These do not change how parameters are stored.

    Raises:
      ValueError: before compilation, if a file is missing or truncated, a field has an unsupported
        value, or a tensor is missing, unknown or has another shape; or if the rules pad a dim
        other than ``mlp``. The message names the file, field or tensor.
      ConnectionError: the hub cannot be reached.

    Warns:
      WeightsWarning: the files hold parts for other modalities; names them.
    """
    if frozen_dtype not in (dtypes := get_args(FrozenDtype)):
        raise ValueError(f"frozen_dtype must be one of {', '.join(dtypes)}, got {frozen_dtype!r}")
    if hub := hub_name(path):
        pretrained_config(path, ignore=ignore, **changes)  # raises before the weights are fetched
    path = local_path(path, weights=True)
    checkpoint = _open(path)
    family, config = _configuration(checkpoint, ignore, changes)
    fused = config.num_experts is not None and checkpoint.shape(FUSED_EXPERTS) is not None
    # Maps each parameter's path in the model to its tensor names and shape in the files.
    stored = FAMILIES[family].tensors(config, fused)
    if media := _check_tensors(checkpoint, stored, FAMILIES[family].unused(config)):
        warn_once_per_job(
            f"load_pretrained: only the text part of {path} is loaded, without {', '.join(media)}. "
            "An export copies the other parts unchanged",
            WeightsWarning,
        )
    model = abstract_decoder(config, mesh, rules, frozen_dtype)
    check_padding(model, "load_pretrained")
    for param_path, entry in with_progress_bar(stored.items(), "loading weights"):
        parameter = at_path(model, param_path)
        if isinstance(parameter, Quantised):
            read_quantized(checkpoint, entry, parameter)
        else:
            with nnx.use_eager_sharding(False):
                parameter.set_value(read_parameter(checkpoint, entry, parameter.get_value()))
    text_config = checkpoint.config.get("text_config", {})
    token_ids = {name: checkpoint.config.get(name, text_config.get(name)) for name in _TOKENS}
    # One layer's output projection represents the dtype of the whole checkpoint.
    out_kernel = stored[*config.stacks[0].path, config.stacks[0].mixer, "out", "kernel"]
    model.origin = Origin(
        family,
        os.path.abspath(path) if os.path.exists(path) else str(path),  # survives a chdir
        tuple((name, tuple(x) if isinstance(x, list) else x) for name, x in token_ids.items()),
        hub,
        dtype=checkpoint.dtype(out_kernel.name_at((0,))),
        part="language_model" if "text_config" in checkpoint.config else None,
        fused_experts=fused,
    )
    return model


@printable_errors()
def pretrained_config(
    path: Any, *, ignore: tuple[str, ...] = (), **changes: Any
) -> TransformerConfig:
    """The configuration of the decoder that ``load_pretrained`` returns.

    Arguments and errors are those of ``load_pretrained``. No weights are downloaded, so for a name
    on the hub ``tie_embeddings`` is that of ``config.json``.
    """
    if hub_name(path):  # only the small files are downloaded
        file = local_path(path) / CONFIG
        return _changed(read_config(read_json(file), str(file), ignore)[1], changes)
    return _configuration(_open(path), ignore, changes)[1]


def _configuration(
    checkpoint: Checkpoint, ignore: tuple[str, ...], changes: dict[str, Any]
) -> tuple[str, TransformerConfig]:
    """Returns the family's name and the config, untied if the files hold a separate head."""
    family, config = read_config(checkpoint.config, checkpoint.where, ignore)
    table = FAMILIES[family].tensors(config)["embed", "embedding"].name
    if config.tie_embeddings and _has_own_head(checkpoint, table):
        config = dataclasses.replace(config, tie_embeddings=False)
    return family, _changed(config, changes)


def _has_own_head(checkpoint: Checkpoint, table: str) -> bool:
    """Whether the files hold a head that is not a copy of the embedding."""
    shape = checkpoint.shape(HEAD)
    if shape is None or shape != checkpoint.shape(table):
        return shape is not None
    for index in covering_blocks(shape, [tuple(slice(0, n) for n in shape)]):
        head, rows = (checkpoint.read(name, shape, index) for name in (HEAD, table))
        if not np.array_equal(head.astype(np.float32), rows.astype(np.float32)):
            return True
    return False


def _open(path: Any) -> Checkpoint:
    return open_gguf(path) if str(path).endswith(".gguf") else open_folder(path)


def _changed(config: TransformerConfig, changes: dict[str, Any]) -> TransformerConfig:
    """Changes fields of a configuration.

    Raises:
      ValueError: a field does not exist.
    """
    known = [field.name for field in dataclasses.fields(config)]
    if unknown := [name for name in changes if name not in known]:
        raise ValueError(
            f"load_pretrained: {', '.join(unknown)}: not a field of TransformerConfig; its fields "
            f"are {', '.join(known)}"
        )
    return dataclasses.replace(config, **changes)


def _check_tensors(checkpoint: Checkpoint, stored: Tensors, unused: str | None) -> list[str]:
    """Raises ``ValueError`` unless the checkpoint has exactly these tensors and shapes.

    It may also have tensors that match the regular expression ``unused``, and modules for other
    modalities, whose names are returned.
    """
    used = {HEAD}  # the files of a tied model may hold a copy of the embedding
    for entry in stored.values():
        for name in entry.names.values():
            shape = checkpoint.shape(name)
            if shape is None:
                raise ValueError(
                    f"{checkpoint.where}: the model needs {name}, but no file contains it"
                )
            if shape != entry.shape:
                raise ValueError(
                    f"{checkpoint.where}: {name} has shape {shape}, but the configuration expects "
                    f"{entry.shape}"
                )
            used.add(name)
    rest = [x for x in checkpoint.rest(used) if not (unused and re.search(unused, x))]
    media = sorted({found[1] for x in rest if (found := OTHER_MEDIA.search(x))})
    if rest := [x for x in rest if not OTHER_MEDIA.search(x)]:
        raise ValueError(
            f"{checkpoint.where}: the files contain {abridged(rest, 3)}, which the "
            "configured model does not have; the configuration does not match the weights"
        )
    return media
