"""LoRA helpers for ``jdml finetune``.

They read the chat template and base model of existing adapters, and find tokens whose embeddings
were never trained and must be learned together with new adapters.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np

from jdml.models import Transformer
from jdml.models.adapters.base import find_other_weights
from jdml.models.adapters.peft.names import CONFIG, TENSORS
from jdml.models.adapters.tokens import rows_of
from jdml.models.pretrained.quantized_shapes import frozen_dtype_of
from jdml.models.pretrained.save import host_copy
from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.export.save import Record, read_record, sum_of_bits
from jdml.runtime.storage import as_epath
from jdml.weight_files.folder import TEMPLATE, read_json

_SAMPLE = 2000  # Sample size for each source's documents, and for the embedding table's rows.
_CLOSE = 0.1
"""Two embeddings count as equal within this fraction of the median distance from the mean.

It is several times the error of the sample mean, while two random embeddings are 1.4 apart.
"""


def template_of(adapters: Path) -> str | None:
    """The chat template that was saved with adapters, in a file of its own or the tokenizer's."""
    if (file := adapters / TEMPLATE).exists():
        return file.read_bytes().decode()
    file = adapters / "tokenizer_config.json"
    template = read_json(file).get("chat_template") if file.exists() else None
    return template if isinstance(template, str) else None


def base_of(adapters: Path) -> str | None:
    """The name or path of the model for which adapters were trained, if they record it."""
    file = adapters / CONFIG
    return read_json(file).get("base_model_name_or_path") if file.exists() else None


def check_base(model: Transformer, adapters: Path, log: Callable[[str], object]) -> None:
    """Raises ``ValueError`` if the adapters record that they were trained for other weights."""
    record = read_record(adapters) or Record()
    is_exact = record.base is not None and record.frozen_dtype == frozen_dtype_of(model)
    if is_exact:
        is_other = record.base != sum_of_bits(model, adapters=False)
    else:
        is_other = bool(find_other_weights(model, as_epath(adapters / TENSORS)))
    if is_other:
        raise ValueError(
            f"--model has different weights from those for which {adapters} was trained; give the "
            "--model of that run, and not its merged model."
        )
    if record.base is not None and not is_exact:
        log(
            f"{adapters} was trained with --frozen-dtype {record.frozen_dtype}; give the same "
            "value, so that the run can check that --model has exactly the same weights."
        )


def unlearnt_tokens(model: Transformer, text: TokenizedDataset) -> tuple[int, ...]:
    """Returns the ids of the tokenizer's added tokens that occur in the data but look untrained.

    A token looks untrained if its row in the embedding table or the output head is close to zero,
    to the mean row, or to the row of another added token.
    """
    added = sorted(text.tokenizer.model.get_added_tokens_decoder())
    added = [n for n in added if n < model.config.vocab_size]
    is_input, is_target = np.zeros((2, model.config.vocab_size), bool)
    for part in text.trained:
        for ids, has_loss in part.read(_spread(len(part))):
            is_input[ids[:-1]] = is_target[ids[1:][has_loss[1:]]] = True
    unlearnt = set()
    # The embedding matters only for input tokens, and the head only for target tokens.
    for layer, is_used in (model.embed, is_input), (model.head or model.embed, is_target):
        table = host_copy(rows_of(layer, [*added, *_spread(model.config.vocab_size)]))
        rows, sample = np.split(table, [len(added)])
        mean = sample.mean(0)
        radius = _CLOSE * np.median(np.linalg.norm(sample - mean, axis=1))
        others = np.vstack([rows, mean, 0 * mean])
        for place in np.flatnonzero(is_used[added]):
            # Every row matches itself, so a second match is required.
            if np.sum(np.linalg.norm(others - rows[place], axis=1) <= radius) > 1:
                unlearnt.add(added[place])
    return tuple(sorted(unlearnt))


def _spread(size: int) -> list[int]:
    """Returns up to ``_SAMPLE`` evenly spaced indices below ``size``."""
    return np.linspace(0, size - 1, min(size, _SAMPLE), dtype=int).tolist()
