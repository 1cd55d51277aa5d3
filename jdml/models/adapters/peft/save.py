"""Writes adapters in PEFT's format: ``adapter_config.json`` and ``adapter_model.safetensors``."""

import re
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from flax import nnx

from jdml._checks import abridged
from jdml.models.adapters import base, own_model
from jdml.models.adapters.layers import AdaptedDense, modules_of
from jdml.models.adapters.lora import adapted_layers
from jdml.models.adapters.peft.names import (
    BEFORE,
    CONFIG,
    EMBEDDING,
    HEAD,
    TENSORS,
    TOKEN_ROWS,
    Adapter,
    linear_layers,
    module_of,
    num_inputs_of,
    outputs_of,
    tensors_of,
)
from jdml.models.adapters.tokens import TokenRows
from jdml.models.pretrained.companions import check_names, companions_of, metadata_of, replaceable
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.layers import dropping
from jdml.models.transformer.shapes import check_no_worker_dim
from jdml.runtime.attendance import require_all_processes
from jdml.runtime.stopped_runs import exit_if_stopped
from jdml.weight_files.folder import as_json
from jdml.weight_files.staging import Contents, check_finite, destination, write_folders
from jdml.weight_files.tensor_layout import Tensors, at_path
from jdml.weight_files.write_arrays import fetched_tensor, host_copy


def save_adapters(
    model: nnx.Module,
    path: Any,
    *,
    files: Mapping[str, str | bytes] | None = None,
    metadata: Mapping[str, str] | None = None,
    include: str | None = None,
) -> None:
    """Writes the adapters of a model, for use with the original model.

    A user-defined model gets one file, ``adapters.safetensors``, which also has its batch
    statistics. A ``Transformer`` gets PEFT's format. Of ``trainer.model``, other weights that are
    not frozen are saved too.

    Some families have several projections in one layer, such as queries, keys and values in GPT-2
    and Phi. Their adapters become one, whose rank is the sum of theirs. All adapters are padded
    with zeros to the largest rank, because llama.cpp and other programs ignore the ranks and scales
    that PEFT's format gives to single layers. Call this on every process; only the first writes.

    Args:
      model: a model with adapters (``add_lora``).
      path: the folder, on a disk or in a bucket; earlier adapters in it are replaced once the new
        ones are complete. For a user-defined model also a file that ends in ``.safetensors``.
      files: as for ``save_pretrained``. Unless it is None, the model's tokenizer is saved too.
      metadata: as for ``save_pretrained``.
      include: for a user-defined model, a regular expression for the paths of other weights to
        save, such as ``"^head/"`` if a custom loop has trained the head.

    Raises:
      ValueError: there are no adapters, they are not finite or have a dim for the workers, no
        family of ``transformers`` supports the decoder, or PEFT's format cannot hold a weight that
        was trained.
    """
    require_all_processes("save_adapters")
    exit_if_stopped("save_adapters")
    if not isinstance(model, Transformer):
        write_folders(own_model.contents(model, path, files or {}, metadata or {}, include))
    elif include is None:
        write_folders(adapter_contents(model, path, files, metadata))
    else:
        raise ValueError(
            "save_adapters: include is for a model of your own; save a Transformer with other "
            "trained weights by save_pretrained(..., merge_adapters=True)"
        )


def adapter_contents(
    model: Transformer,
    path: Any,
    files: Mapping[str, str | bytes] | None,
    metadata: Mapping[str, str] | None,
) -> Contents:
    """Returns the files that ``save_adapters`` writes for a ``Transformer``."""
    if not any(adapted_layers(model)):
        raise ValueError("save_adapters: the model has no adapters; add them with add_lora first")
    folder = destination(path, "save_adapters", CONFIG, "peft_type")
    check_no_worker_dim(model, "save_adapters")
    check_names(files or (), "save_adapters", CONFIG)

    # Convert the LoRA factors. `stored` maps parameter paths to their Hugging Face tensors. All
    # adapters get one rank and scale: the factors are zero-padded, and B absorbs the scale ratio.
    stored = tensors_of(model)
    layers = linear_layers(stored)
    adapters = [_joined(model, kernels) for kernels in layers]
    rank = max(x.a.shape[-1] for x in adapters if x)
    scale = max((x.scale for x in adapters if x), key=abs)
    tensors: dict[str, np.ndarray] = {}
    # Name suffix → full module name → whether that module has an adapter.
    modules: dict[str, dict[str, bool]] = {}
    for kernels, adapter in zip(layers, adapters, strict=True):
        tensor = next(iter(kernels.values()))
        for stack_index, name in tensor.names.items():
            modules.setdefault(_name_in_layer(tensor.name), {})[_name_in_decoder(name)] = bool(
                adapter
            )
            if adapter:
                a = adapter.a[stack_index]
                b = adapter.b[stack_index] * (adapter.scale / scale if scale else 1)
                module = BEFORE + module_of(name, model)
                padding = (0, rank - len(b))
                tensors[f"{module}.lora_A.weight"] = np.pad(a.T, [padding, (0, 0)])
                tensors[f"{module}.lora_B.weight"] = np.pad(b.T, [(0, 0), padding])

    # List PEFT's target modules, by suffix if every module with that suffix has an adapter.
    targets: list[str] = []
    for suffix, is_adapted in modules.items():
        # If only some stacks of a decoder have an adapter, each of their layers is named.
        targets += [suffix] if all(is_adapted.values()) else filter(is_adapted.get, is_adapted)
    config = _config(model, targets, rank, scale)

    # Add the full weights that were trained, or that load_adapters replaced.
    whole = _list_whole_weights(model)
    for param_path in whole:
        layout = stored[tuple(param_path.split("/"))]
        module = module_of(layout.name, model)
        if module in targets:
            module += ".base_layer"
        else:
            config.setdefault("modules_to_save", []).append(module.rpartition(".")[2])
        value = host_copy(at_path(model, tuple(param_path.split("/"))).get_value())
        without_padding = tuple(slice(layout.split[dim]) for dim in layout.places)
        tensors[f"{BEFORE}{module}.weight"] = value[without_padding].transpose(layout.places)

    # Add the trained rows of individual tokens.
    for table, layer in (EMBEDDING, model.embed), (HEAD, model.head):
        if isinstance(tokens := getattr(layer, "lora", None), TokenRows):
            module = module_of(stored[table].name, model)
            config.setdefault("trainable_token_indices", {})[module.rpartition(".")[2]] = tokens.ids
            tensors[BEFORE + module + TOKEN_ROWS] = host_copy(tokens.rows.get_value())

    for name, values in tensors.items():
        check_finite(name, values)

    # Collect the files besides the weights, and the files of an earlier export to remove.
    small_files: dict[str, bytes] = {}
    header = dict(metadata or {}) | base.describe_base(model, whole)
    removable = list[str]()
    if files is not None and jax.process_index() == 0:
        existing = [TENSORS] if (folder / TENSORS).exists() else []
        companions = companions_of(model.origin, files)[0]
        small_files, removable = replaceable(folder, existing, companions)
        header |= metadata_of(companions)
    small_files[CONFIG] = as_json(config)
    weights = {name: fetched_tensor(x.shape, np.float32, x.view) for name, x in tensors.items()}
    return Contents(folder, CONFIG, small_files, {TENSORS: weights}, header, removable)


def _list_whole_weights(model: Transformer) -> list[str]:
    """Returns the paths of the weights that the file must hold besides the adapters."""
    replaced = model.origin.replaced if model.origin else ()
    trained = [path for path in base.find_trained(model) if path not in replaced]
    if len({*replaced, *trained}) == len(base.get_weights(model)):
        return list(replaced)  # without frozen=, the optimizer may have frozen any of them
    has_rows = any(isinstance(x, TokenRows) for _, x in modules_of(model))
    ends = () if model.head is None or has_rows else ("/".join(EMBEDDING), "/".join(HEAD))
    if unsaved := [path for path in trained if path not in ends]:
        raise ValueError(
            f"save_adapters: PEFT's format cannot hold the trained {abridged(unsaved, 3)}; use "
            "save_pretrained(..., merge_adapters=True)"
        )
    return [*replaced, *trained]


def _name_in_decoder(tensor: str) -> str:
    """The name of a tensor's module within the decoder."""
    return tensor.removesuffix(".weight").removeprefix("model.")


def _name_in_layer(tensor: str) -> str:
    """Returns the name of a tensor's module within its layer, such as ``self_attn.q_proj``."""
    return _name_in_decoder(tensor).rpartition("{layer}.")[2]


def _joined(model: Transformer, kernels: Tensors) -> Adapter | None:
    """Combines the adapters of the kernels in one fused PyTorch layer; None if they have none."""
    factors = []
    scales = []
    for path, stored in kernels.items():
        layer = at_path(model, path[:-1])
        if not isinstance(layer, AdaptedDense):
            continue
        a, b = host_copy(layer.lora.a.get_value()), host_copy(layer.lora.b.get_value())
        columns, outputs = outputs_of(stored)
        stacked = a.shape[: -layer.num_inputs - 1]
        rank = a.shape[-1]
        a = a.reshape(*stacked, -1, rank)[..., : num_inputs_of(stored), :]  # without padding
        # Widen B to all outputs of the fused layer, with zeros for the other kernels' columns.
        wide = np.zeros((*stacked, rank, outputs), np.float32)
        wide[..., columns] = b.reshape(*stacked, rank, -1)[..., : len(columns)]
        factors.append((a, wide))
        scales.append(layer.lora.scale)
    if not factors:
        return None
    assert len(set(scales)) == 1
    all_a, all_b = zip(*factors, strict=True)
    if all(np.array_equal(a, all_a[0]) for a in all_a):  # a shared factor, as loaded from PEFT
        return Adapter(all_a[0], np.sum(all_b, axis=0), scales[0])
    return Adapter(np.concatenate(all_a, -1), np.concatenate(all_b, -2), scales[0])


def _config(model: Transformer, modules: list[str], rank: int, scale: float) -> dict[str, Any]:
    """The fields of ``adapter_config.json``."""
    origin = model.origin
    source, revision = (origin.hub or (origin.path, None)) if origin else (None, None)
    targets: list[str] | str = sorted(modules)
    if origin and origin.part:  # the other parts have layers of the same names
        # In a multimodal model, match the targets only at the top level or inside the decoder.
        targets = rf"(model\.{origin.part}\.(.*\.)?)?({'|'.join(map(re.escape, targets))})"
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": source,
        "revision": revision,
        "r": rank,
        "lora_alpha": scale * rank,
        "lora_dropout": max((part.rate for part in dropping(model)), default=0.0),
        "bias": "none",
        "fan_in_fan_out": model.config.positions == "learned",  # GPT-2 stores [in, out]
        "target_modules": targets,
        "inference_mode": True,
    }
