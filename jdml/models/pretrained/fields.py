"""Reads the fields of a ``config.json``, and raises an error for unknown fields.

An unknown field may change the output of the model. It is therefore only accepted if it has no
value, or if it is known not to affect the logits.
"""

from collections.abc import Mapping
from typing import Any

_REQUIRED = object()

# Fields for training, files and heads for other tasks, which do not affect the logits.
_HARMLESS = """
_attn_implementation _attn_implementation_autoset _commit_hash _from_model_config _name_or_path
_num_labels _sliding_window_pattern architectures attention_dropout attn_implementation attn_pdrop
auto_map bos_token_id chunk_size_feed_forward decoder_start_token_id dtype embd_pdrop eos_token_id
finetuning_task gradient_checkpointing id2label initializer_range is_decoder is_llama_config
label2id model_type n_ctx num_labels output_attentions output_hidden_states output_past
output_router_logits pad_token_id predict_special_tokens prefix pretraining_tp problem_type
reorder_and_upcast_attn resid_pdrop return_dict router_aux_loss_coef router_jitter_noise
sep_token_id sliding_window_pattern summary_activation summary_first_dropout
summary_proj_to_labels summary_type summary_use_proj task_specific_params tokenizer_class
torch_dtype torchscript transformers.js_config transformers_version unk_token_id unsloth_fixed
unsloth_version use_bfloat16
"""
# Settings for generation, which ``transformers`` wrote into this file before its release 5.
_GENERATION = """
bad_words_ids begin_suppress_tokens cache_implementation diversity_penalty do_sample early_stopping
encoder_no_repeat_ngram_size exponential_decay_length_penalty forced_bos_token_id
forced_eos_token_id length_penalty max_length max_new_tokens min_length no_repeat_ngram_size
num_beam_groups num_beams num_return_sequences output_scores remove_invalid_values
repetition_penalty return_dict_in_generate suppress_tokens temperature top_k top_p typical_p
use_cache
"""
HARMLESS = frozenset((_HARMLESS + _GENERATION).split())


class Fields:
    """The fields of a configuration; records which of them have been read.

    Args:
      raw: the fields of the file.
      where: the file, for error messages.
      defaults: values of fields that the file does not have.
    """

    def __init__(self, raw: Mapping[str, Any], where: str, defaults: Mapping[str, Any]):
        self._raw, self._where, self._defaults = raw, where, defaults
        self._left = set(raw)

    def take(self, name: str, default: Any = _REQUIRED) -> Any:
        """Returns a field, or its default if the file does not have it.

        Raises:
          ValueError: a required field is missing.
        """
        self._left.discard(name)
        found = self._raw.get(name, self._defaults.get(name, default))
        if found is _REQUIRED:
            raise ValueError(f"{self._where}: the field {name!r} is missing, which the model needs")
        return found

    def only(self, name: str, *allowed: Any, default: Any = None) -> None:
        """Checks that a field has a value that the decoder supports.

        Raises:
          ValueError: the field exists, and its value is neither ``default`` nor in ``allowed``.
        """
        found = self.take(name, default)
        if found != default and found not in allowed:
            self.refuse(name, found, " or ".join(map(repr, allowed)) or repr(default))

    def refuse(self, name: str, found: Any, expected: str) -> None:
        """Raises ``ValueError`` for a field whose value is not supported."""
        raise ValueError(
            f"{self._where}: {name}={found!r} changes what the model computes and is not "
            f"supported; expected {expected}"
        )

    def left(self) -> list[str]:
        """Returns the names of the unread fields, except those that are None, False, 0 or empty."""
        return [name for name in sorted(self._left) if self._raw[name]]

    def finish(self, ignore: tuple[str, ...]) -> None:
        """Checks that there are no unknown fields with a value.

        Raises:
          ValueError: there are such fields; names them.
        """
        unknown = [
            f"{name}={self._raw[name]!r:.200}"
            for name in self.left()
            if name not in HARMLESS and name not in ignore
        ]
        if unknown:
            raise ValueError(
                f"{self._where}: {', '.join(unknown)}: not supported, and may change what the "
                "model computes. If you know that this is not the case, pass ignore=(name, ...)"
            )
