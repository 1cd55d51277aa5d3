"""Reads adapters in PEFT's format, with the head and embedding that may be saved beside them.

PEFT stores the LoRA factors A and B for each PyTorch linear layer of each block. The model stacks
its blocks, and may split a fused layer into several kernels. A ``Tensors`` dict (``stored``,
``kernels``) maps each parameter's path in the model to its name and layout in PyTorch.
"""

import dataclasses
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath
from flax import nnx

from jdml.models.adapters import base, own_model
from jdml.models.adapters.lora import attach_values, with_dropout, without_adapters
from jdml.models.adapters.peft.names import (
    BEFORE,
    CONFIG,
    EMBEDDING,
    HEAD,
    TENSORS,
    TOKEN_ROWS,
    Adapter,
    linear_layers,
    num_inputs_of,
    outputs_of,
    plain_name,
    tensors_of,
)
from jdml.models.adapters.tokens import attach_rows, check_token_ids
from jdml.models.pretrained.fields import Fields
from jdml.models.pretrained.folder import OTHER_MEDIA, Folder
from jdml.models.transformer.decoder import Transformer
from jdml.runtime.printable import printable_errors
from jdml.runtime.storage import as_epath
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.weight_files import safetensors
from jdml.weight_files.folder import Place, read_json
from jdml.weight_files.read_shards import read_parameter
from jdml.weight_files.tensor_layout import Path, Tensors, at_path

# Fields for training and files, and fields that only say which tensors the file has.
_HARMLESS = """
auto_mapping base_model_name_or_path eva_config exclude_modules fan_in_fan_out inference_mode
layers_pattern layers_to_transform lora_dropout megatron_core peft_version qalora_group_size
revision runtime_config target_modules task_type
"""
# All others, such as PiSSA, OLoRA and LoftQ, also change the weights of the base model.
_INITIALISATIONS = (True, False, None, "gaussian", "eva", "orthogonal")


@printable_errors()
def load_adapters[Model: nnx.Module](
    model: Model, path: Any, *, dropout: float = 0.0, check_base: bool = True
) -> Model:
    """Returns a copy of a model with saved adapters, which shares the model's weights.

    A user-defined model reads the file of ``save_adapters``, and a ``Transformer`` PEFT's format.

    Ranks may differ between layers, and some blocks may have no adapters. A head or an embedding in
    the file (``modules_to_save``) replaces that of the model. A tied head becomes a separate one if
    the file has a head, an embedding or an adapter for the head.

    Args:
      model: the model for which they were trained, without adapters.
      path: as for ``save_adapters``.
      dropout: as for ``add_lora``; the rate in the folder's configuration is not used.
      check_base: whether to compare the model's weights with those that the adapters were saved
        with. Another dtype or quantization passes. Files of PEFT itself and traced models cannot be
        checked. If the model is sharded over several processes, all must make the call.

    Raises:
      ValueError: a file is missing or truncated, an option is not supported (such as DoRA, PiSSA or
        activated LoRA), a tensor is missing, unknown or has another shape, or the model has other
        weights. The message names the file.

    Warns:
      WeightsWarning: there are adapters for a vision or audio part, which the decoder lacks.
    """
    load: Any = _load_peft if isinstance(model, Transformer) else own_model.load
    return with_dropout(load(model, path, check_base), dropout)


def _load_peft(model: Transformer, path: Any, check_base: bool) -> Transformer:
    folder = as_epath(path)
    for name in (CONFIG, TENSORS):
        if not (folder / name).exists():
            raise ValueError(f"load_adapters: {folder} has no {name}")
    file = _File(folder / TENSORS, PeftConfig(folder / CONFIG))
    model = without_adapters(model, "load_adapters")
    stored = tensors_of(model)
    adapters: dict[Path, Adapter] = {}
    for kernels in linear_layers(stored):
        adapters |= _read_layer(file, kernels)
    fully_saved = [
        where for where in (EMBEDDING, HEAD) if file.has(stored[where].name, stored[where].shape)
    ]
    tokens = _read_tokens(file, model, stored)
    file.check_all_used()
    if not adapters:
        raise ValueError(f"{file.where}: the file has no adapters for the decoder")
    # These combinations would untie the head, or give it two adapters.
    if tokens and (fully_saved or (HEAD in adapters and (model.head is None or HEAD in tokens))):
        raise ValueError(
            f"{file.where}: trainable_token_indices together with a saved or adapted head or "
            "embedding is not supported; merge the adapters in PEFT (merge_and_unload)"
        )
    if check_base:
        base.check_same_base(model, folder / TENSORS)
    _replace_ends(model, file, stored, fully_saved, needs_head=HEAD in adapters)
    for where, (a, b, scale) in adapters.items():
        attach_values(at_path(model, where[:-1]), a, b, scale)
    for where, (ids, rows) in tokens.items():
        attach_rows(at_path(model, where[:-1]), ids, rows)
    return model


class PeftConfig:
    """The fields of ``LoraConfig`` that are needed to load its adapters, from their file.

    Raises:
      ValueError: a field is missing, unknown or has a value that is not supported; names it.
    """

    def __init__(self, file: Any):
        raw = read_json(file)
        fields = Fields(raw, str(file), {})
        fields.only("peft_type", "LORA", default="LORA")
        if (start := fields.take("init_lora_weights", True)) not in _INITIALISATIONS:
            raise ValueError(
                f"{file}: init_lora_weights={start!r} is not supported, because such adapters need "
                "a changed base model. Merge them in PEFT (merge_and_unload), or convert them to "
                "plain LoRA there (save_pretrained with path_initial_model_for_weight_conversion)"
            )
        self.r, self.lora_alpha = fields.take("r"), fields.take("lora_alpha")
        self.use_rslora = bool(fields.take("use_rslora", False))
        self.rank_pattern: dict[str, int] = fields.take("rank_pattern", None) or {}
        self.alpha_pattern: dict[str, float] = fields.take("alpha_pattern", None) or {}
        self.modules_to_save: list[str] = fields.take("modules_to_save", None) or []
        self.trainable_token_indices = fields.take("trainable_token_indices", None) or {}
        has_rank = isinstance(self.r, int) and self.r > 0
        if not (has_rank and isinstance(self.lora_alpha, int | float)):
            raise ValueError(
                f"{file}: expected a positive integer r and a number lora_alpha, got {self.r!r} "
                f"and {self.lora_alpha!r}"
            )
        for name in fields.left():
            if name not in _HARMLESS.split() and raw[name] != "none":
                raise ValueError(
                    f"{file}: {name}={raw[name]!r} is not supported; expected plain LoRA. If PEFT "
                    "can merge these adapters (merge_and_unload), load the merged model"
                )

    def rank(self, module: str) -> int:
        """The rank of a module's adapter."""
        return _by_pattern(self.rank_pattern, module, self.r)

    def scale(self, module: str) -> float:
        """The factor by which the output of a module's adapter is multiplied."""
        alpha, rank = _by_pattern(self.alpha_pattern, module, self.lora_alpha), self.rank(module)
        return alpha / (rank**0.5 if self.use_rslora else rank)


def _by_pattern(patterns: dict[str, Any], module: str, default: Any) -> Any:
    """Returns the value of the first pattern that matches a dotted suffix of ``module``."""
    matches = (x for pattern, x in patterns.items() if re.fullmatch(rf"(.*\.)?({pattern})", module))
    return next(matches, default)


class _File:
    """An adapter file whose tensors are named without PEFT's prefixes; tracks which are used."""

    def __init__(self, path: epath.Path, config: PeftConfig):
        header = safetensors.read_header(path)
        self.where, self.config = str(path), config
        # Maps each name without prefixes to the name in the file.
        self.given = {plain_name(name): name for name in header}
        places = {plain: Place(path, header[name]) for plain, name in self.given.items()}
        self.tensors = Folder({}, self.where, places, lambda name: name)
        self._left = set(places)

    def has(self, name: str, shape: tuple[int, ...]) -> bool:
        """Checks whether a tensor exists, and marks it as used; raises if its shape differs."""
        found = self.tensors.shape(name)
        if found not in (None, shape):
            raise ValueError(
                f"{self.where}: {self.given[name]} has shape {found}; expected {shape}. The "
                "adapters belong to another model, or to one with a resized vocabulary"
            )
        self._left.discard(name)
        return found is not None

    def read(self, name: str, shape: tuple[int, ...]) -> np.ndarray:
        if not self.has(name, shape):
            raise ValueError(f"{self.where}: {BEFORE}{name} is missing")
        return self.tensors.places[name].read().astype(np.float32)

    def check_all_used(self) -> None:
        if odd := sorted(name for name in self._left if not OTHER_MEDIA.search(name)):
            raise ValueError(
                f"{self.where}: {self.given[odd[0]]} is unexpected; expected adapters of the "
                "model's linear layers, and at most a whole head and embedding"
            )
        if self._left:
            warn_once_per_job(
                f"load_adapters: {len(self._left)} tensors of {self.where} are not used, because "
                "they belong to a vision or audio part, which does not affect text",
                WeightsWarning,
            )


def _read_layer(file: _File, kernels: Tensors) -> dict[Path, Adapter]:
    """Reads one PyTorch linear layer's adapters in all blocks, and splits them by kernel.

    Blocks with a lower rank or without an adapter get zeros in both factors, which stay zero in
    training.
    """
    stored = next(iter(kernels.values()))
    modules = {}  # index of the block → plain name, and the name to which patterns apply
    for block, tensor in stored.names.items():
        name = tensor.removesuffix(".weight")
        if given := file.given.get(f"{name}.lora_A.weight"):
            modules[block] = name, given.removeprefix(BEFORE).removesuffix(".lora_A.weight")
    if not modules:
        return {}
    inputs, outputs = num_inputs_of(stored), outputs_of(stored)[1]
    rank = max(file.config.rank(module) for _, module in modules.values())
    scale = max((file.config.scale(module) for _, module in modules.values()), key=abs)
    a = np.zeros((*stored.stacked, inputs, rank), np.float32)
    b = np.zeros((*stored.stacked, rank, outputs), np.float32)
    for block, (name, module) in modules.items():
        block_rank = file.config.rank(module)
        # The stacked blocks share one scale, so each block's ratio to it is folded into B.
        factor = file.config.scale(module) / scale if scale else 1
        a[block][:, :block_rank] = file.read(f"{name}.lora_A.weight", (block_rank, inputs)).T
        b[block][:block_rank] = factor * file.read(f"{name}.lora_B.weight", (outputs, block_rank)).T
    b_by_kernel = {path: b[..., outputs_of(kernel)[0]] for path, kernel in kernels.items()}
    # Each kernel of a fused layer keeps only the rank components that affect it. Components that
    # are only zero padding are dropped. An untrained adapter has B = 0, so there A decides.
    is_split = len(b_by_kernel) > 1 and b.any()
    adapters = {}
    for path, kernel_b in b_by_kernel.items():
        used = kernel_b.reshape(-1, rank, kernel_b.shape[-1]).any(axis=(0, 2))
        if not is_split:
            used |= a.reshape(-1, rank).any(axis=0)
        if used.any():
            adapters[path] = Adapter(a[..., used], kernel_b[..., used, :], scale)
    return adapters


def _read_tokens(
    file: _File, model: Transformer, stored: Tensors
) -> dict[Path, tuple[list[int], np.ndarray]]:
    """The ids and rows of the trained tokens of the embedding, and of a head that is not tied."""
    indices, tokens = file.config.trainable_token_indices, {}
    if not isinstance(indices, dict):  # a list is for the embedding
        indices = {stored[EMBEDDING].name.removesuffix(".weight"): indices}
    for where in (EMBEDDING,) if model.head is None else (EMBEDDING, HEAD):
        module = stored[where].name.removesuffix(".weight")
        for ids in (ids for name, ids in indices.items() if module.endswith(plain_name(name))):
            check_token_ids(ids, model.config.vocab_size)
            tokens[where] = ids, file.read(module + TOKEN_ROWS, (len(ids), model.config.embed_dim))
    return tokens


def _replace_ends(
    model: Transformer, file: _File, stored: Tensors, whole: list[Path], needs_head: bool
) -> None:
    """Replaces embedding and head with those of the file, in place; unties them if necessary.

    ``whole`` lists which of the two the file stores in full. ``needs_head`` means that the head
    gets an adapter, and must therefore be untied.
    """
    if not whole and not needs_head:
        return
    was_tied = model.head is None
    if was_tied:
        _untie(model)
    # Maps each parameter to replace to the parameter whose saved tensor it gets.
    sources = {where: where for where in whole}
    for where in whole:
        # PEFT keeps a tied pair equal, except for the modules in modules_to_save.
        module = stored[where].name.removesuffix(".weight")
        if was_tied and not module.endswith(tuple(file.config.modules_to_save)):
            sources.setdefault(HEAD if where == EMBEDDING else EMBEDDING, where)
    replaced = []
    for where, source in sources.items():
        parameter = at_path(model, where)
        tensor = dataclasses.replace(stored[where], name=stored[source].name)
        value = read_parameter(file.tensors, tensor, parameter.get_value())
        if not jnp.array_equal(value, parameter.get_value()):
            with nnx.use_eager_sharding(False):
                parameter.set_value(value)
            replaced.append("/".join(where))
    if model.origin is not None:
        model.origin = dataclasses.replace(model.origin, replaced=tuple(replaced))


def _untie(model: Transformer) -> None:
    """Gives a tied decoder a head of its own, which equals the embedding."""
    table = model.embed.embedding.get_value()
    sharding = table.sharding
    if isinstance(sharding, jax.NamedSharding):
        rows, columns = (*sharding.spec, None, None)[:2]
        sharding = sharding.update(spec=jax.P(columns, rows))
    model.config = dataclasses.replace(model.config, tie_embeddings=False)
    with nnx.use_eager_sharding(False):
        head: Any = nnx.eval_shape(lambda: Transformer(model.config, rngs=nnx.Rngs(0))).head
        head.kernel.set_value(jax.jit(jnp.transpose, out_shardings=sharding)(table))
    model.head = nnx.data(head)
