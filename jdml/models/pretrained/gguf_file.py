"""Reads GGUF files, the format of llama.cpp, with the tensor names of Hugging Face.

The package ``gguf`` maps the file into memory and decodes its quantized blocks. Rows are converted
to float32 when they are read. For models of the Llama family, the two halves of each query and key
head are interleaved in the file, because llama.cpp applies rotary positions to adjacent elements.
"""

import functools
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from jdml.runtime.extras import import_optional

# Field of the file, without the architecture before it → field of ``config.json``.
_FIELDS = {
    "block_count": "num_hidden_layers",
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.key_length": "head_dim",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "rope.freq_base": "rope_theta",
    "vocab_size": "vocab_size",
}
# Fields that repeat other fields, or that ``_scaling`` reads.
_SKIPPED_FIELDS = ("attention.value_length", "rope.dimension_count", "rope.scaling.type")
_ARCHITECTURES = ("llama", "qwen2", "qwen3")
# Special tokens: GGUF name → Hugging Face name.
_TOKENS = {"bos": "bos", "eos": "eos", "padding": "pad"}
# Modules: Hugging Face name → GGUF name.
_NAMES = {
    "model.embed_tokens": "token_embd",
    "model.norm": "output_norm",
    "lm_head": "output",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "self_attn.q_norm": "attn_q_norm",
    "self_attn.k_norm": "attn_k_norm",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
}
_ROPE_FACTORS = "rope_freqs.weight"


@dataclass(frozen=True)
class GGUFFile:
    """A GGUF file that is read like a ``folder.Folder``; create it with ``open_gguf``.

    Attributes:
      config: The model's configuration, with the keys of ``config.json``.
      where: The path of the file.
      tensors: The tensors by GGUF name. The methods take Hugging Face names.
      interleaved: Whether the two halves of each query and key head are interleaved.
    """

    config: dict[str, Any]
    where: str
    tensors: dict[str, Any]
    interleaved: bool
    is_in_bucket = False

    def shape(self, name: str) -> tuple[int, ...] | None:
        """Returns the shape of a tensor; None if there is no tensor with this name."""
        tensor = self.tensors.get(_name(name))
        # GGUF lists the dims in reverse order.
        return None if tensor is None else tuple(int(n) for n in reversed(tensor.shape))

    def dtype(self, name: str) -> str:
        """Returns the ``save_pretrained`` dtype for a tensor; bfloat16 if it is quantized."""
        kind = self.tensors[_name(name)].tensor_type.name
        return {"F32": "float32", "F16": "float16"}.get(kind, "bfloat16")

    def read(self, name: str, split: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Reads ``tensor.reshape(split)[index]``, dequantizing the selected rows to float32."""
        gguf = _package()
        tensor = self.tensors[_name(name)]
        if len(tensor.shape) == 1:
            values = gguf.dequantize(tensor.data, tensor.tensor_type).reshape(split)[index[0]]
        else:
            # Only full rows are decoded. GGUF reverses the dims, so shape[0] is the row length.
            rows_per_index = math.prod(split[1:]) // int(tensor.shape[0])
            rows = slice(index[0].start * rows_per_index, index[0].stop * rows_per_index)
            data = tensor.data.reshape(-1, tensor.data.shape[-1])[rows]
            values = gguf.dequantize(data, tensor.tensor_type).reshape(-1, *split[1:])
        if self.interleaved and ("q_proj" in name or "k_proj" in name):
            heads, dims, *rest = values.shape
            halves = values.reshape(heads, dims // 2, 2, *rest)
            values = halves.swapaxes(1, 2).reshape(values.shape)
        return values[:, *index[1:]]

    def rest(self, used: set[str]) -> list[str]:
        """Returns the GGUF names of the parameters that are not in ``used``."""
        own = {_name(name) for name in used} | {_ROPE_FACTORS}
        return [name for name in self.tensors if name not in own]


def open_gguf(path: Any) -> GGUFFile:
    """Opens a GGUF file: reads its configuration and the list of its tensors.

    Args:
      path: the file, on a disk.

    Raises:
      ValueError: a field is not supported; names the file and the field.
      ImportError: the package ``gguf`` is not installed.
    """
    file = Path(path)
    reader = _reader(file)
    # Each value is a function that decodes the field's content.
    fields = {name: field.contents for name, field in reader.fields.items()}
    tensors = {tensor.name: tensor for tensor in reader.tensors}
    architecture = fields["general.architecture"]()
    if architecture not in _ARCHITECTURES:
        raise ValueError(
            f"{file}: general.architecture={architecture!r} is not supported as GGUF; expected one "
            f"of {', '.join(_ARCHITECTURES)}, or use the model's folder with config.json"
        )
    config: dict[str, Any] = {
        "model_type": architecture,
        "tie_word_embeddings": "output.weight" not in tensors,
        "vocab_size": int(tensors["token_embd.weight"].shape[1]),
    }
    for name, read in fields.items():
        short = name.removeprefix(f"{architecture}.")
        if short in _FIELDS:
            config[_FIELDS[short]] = read()
        elif short != name and short not in _SKIPPED_FIELDS and read():
            config[name] = read()  # raises an error later, unless it is ignored
    # These are float32 in the file, and 1e-5 would become 9.99999974e-06.
    config["rms_norm_eps"] = float(f"{config['rms_norm_eps']:.6g}")
    config["rope_theta"] = float(f"{config.get('rope_theta', 10_000.0):.7g}")
    config["rope_scaling"] = _scaling(fields, architecture, config, tensors)
    for gguf_name, hf_name in _TOKENS.items():
        read = fields.get(f"tokenizer.ggml.{gguf_name}_token_id")
        config[f"{hf_name}_token_id"] = None if read is None else int(read())
    return GGUFFile(config, str(file), tensors, architecture == "llama")


def _scaling(
    fields: dict[str, Any], architecture: str, config: dict[str, Any], tensors: dict[str, Any]
) -> dict[str, Any] | None:
    """``rope_scaling``, from named fields or, for Llama 3.1, from a factor for each frequency."""
    read_type = fields.get(f"{architecture}.rope.scaling.type")
    kind = None if read_type is None else read_type()
    factor = config.pop(f"{architecture}.rope.scaling.factor", None)
    if kind not in (None, "none"):
        return {"rope_type": kind, "factor": factor}
    if _ROPE_FACTORS not in tensors:
        return None
    factors = np.asarray(tensors[_ROPE_FACTORS].data, np.float64)
    head_dim = 2 * len(factors)
    # Check the factors against Llama 3.1's formula. A frequency is unscaled if it makes at least 4
    # turns in the original 8192 positions, fully scaled at 1 or fewer, and blended in between.
    turns = 8192 / (2 * np.pi) * config["rope_theta"] ** (-np.arange(0, head_dim, 2) / head_dim)
    unscaled_share = np.clip((turns - 1) / 3, 0, 1)
    if not np.allclose(
        factors, 1 / ((1 - unscaled_share) / factors.max() + unscaled_share), rtol=1e-4
    ):
        raise ValueError(
            f"{_ROPE_FACTORS}: this scaling of rotary positions is not supported; expected that of "
            "Llama 3.1"
        )
    return {
        "rope_type": "llama3",
        "factor": float(factors.max()),
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    }


def _name(name: str) -> str:
    """Converts tensor names: ``model.layers.3.mlp.up_proj.weight`` → ``blk.3.ffn_up.weight``."""
    stem, _, kind = name.rpartition(".")
    if stem.startswith("model.layers."):
        number, _, part = stem.removeprefix("model.layers.").partition(".")
        return f"blk.{number}.{_NAMES.get(part, part)}.{kind}"
    return f"{_NAMES.get(stem, stem)}.{kind}"


def _reader(file: Path) -> Any:
    if not file.is_file():
        raise ValueError(f"{file}: there is no such file on this machine; copy it here first")
    try:
        return _opened(file, file.stat().st_mtime_ns)
    except (ValueError, IndexError, KeyError) as error:
        raise ValueError(f"{file}: not a GGUF file, or an incomplete one ({error})") from None


@functools.lru_cache(maxsize=1)  # opening takes seconds, for weights and again for the tokenizer
def _opened(file: Path, changed: int) -> Any:
    """Opens the file; the modification time ``changed`` only serves as part of the cache key."""
    return _package().GGUFReader(file)


def _package() -> Any:
    return import_optional("gguf", "reading a GGUF file", "pretrained")


# The pre-tokenization rules of llama.cpp, by name.
_DIGITS = {"type": "Digits", "individual_digits": True}
_BYTES = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
_PRE_TOKENIZERS: dict[str, dict[str, Any]] = {
    "gpt-2": _BYTES,
    "smollm": {"type": "Sequence", "pretokenizers": [_DIGITS, _BYTES]},
}
_SPECIAL, _ADDED = 3, 4  # values of tokenizer.ggml.token_type


def read_tokenizer(path: Any) -> dict[str, Any]:
    """Converts the tokenizer of a GGUF file to the format of ``tokenizer.json``.

    Returns:
      A dict with ``"model"`` (the content of ``tokenizer.json``), ``"template"`` (the chat template
      or None), ``"tokens"`` (the special tokens' texts) and ``"stop"`` (the ids that end a text).

    Raises:
      ValueError: the tokenizer is not supported; names the field.
    """
    reader = _reader(Path(path))

    def field(name: str, default: Any = None) -> Any:
        found = reader.fields.get(f"tokenizer.{name}")
        return default if found is None else found.contents()

    kind, pre = field("ggml.model"), field("ggml.pre", "gpt-2")
    if kind != "gpt2" or pre not in _PRE_TOKENIZERS:
        raise ValueError(
            f"{path}: tokenizer.ggml.model={kind!r} with tokenizer.ggml.pre={pre!r} is not "
            f"supported; expected 'gpt2' with one of {', '.join(_PRE_TOKENIZERS)}. Use the model's "
            "folder with tokenizer.json"
        )
    texts, kinds = field("ggml.tokens"), field("ggml.token_type")
    added = [
        {
            "id": n,
            "content": text,
            "single_word": False,
            "lstrip": False,
            "rstrip": False,
            "normalized": False,
            "special": kind == _SPECIAL,
        }
        for n, (text, kind) in enumerate(zip(texts, kinds, strict=True))
        if kind in (_SPECIAL, _ADDED)
    ]
    model = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": added,
        "normalizer": None,
        "pre_tokenizer": _PRE_TOKENIZERS[pre],
        "post_processor": None,
        "decoder": {**_BYTES, "add_prefix_space": True},
        "model": {
            "type": "BPE",
            "dropout": None,
            "unk_token": None,
            "continuing_subword_prefix": "",
            "end_of_word_suffix": "",
            "fuse_unk": False,
            "byte_fallback": False,
            "vocab": {text: n for n, text in enumerate(texts)},
            "merges": field("ggml.merges"),
        },
    }
    ids = {hf_name: field(f"ggml.{gguf_name}_token_id") for gguf_name, hf_name in _TOKENS.items()}
    return {
        "model": model,
        "template": field("chat_template"),
        "tokens": {f"{name}_token": texts[n] for name, n in ids.items() if n is not None},
        "stop": () if ids["eos"] is None else (int(ids["eos"]),),
    }
