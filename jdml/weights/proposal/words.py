"""Extracts normalized words from module names, so that two naming schemes can be compared.

To propose a renaming for a failed ``load``, ``pairing.py`` scores pairs of modules from the weight
file and the model by the words that their names share. For example, ``self_attn.q_proj`` and
``attention/query`` both have the distinctive words ``attention`` and ``query``. A *family* is a set
of modules whose paths differ only in their numbers.
"""

import collections
import functools
import re
from collections.abc import Sequence
from typing import NamedTuple

from jdml.weights.proposal.modules import (
    ModuleFamily,
    TensorModule,
    get_numbers,
    get_template,
    split_name,
)

_PHRASES = {
    r"feed_?forward": "mlp",
    # Taken word by word these would mislead: post_attention names the MLP's norm,
    # encoder_attention is part of the decoder, and embed_out is no embedding.
    r"post_att[a-z]*": "postattention",
    r"(enc_dec|encoder|cross)_?att[a-z]*": "cross_attention",
    r"embed_out\b": "output_head",
}
_SPELLINGS = {
    "query": "q wq",
    "key": "k wk",
    "value": "v wv",
    "output": "o wo out",
    "attention": "attn att mha",
    "norm": "ln bn gn layernorm batchnorm groupnorm rmsnorm scale",
    "mlp": "ff ffn ffw",
    "position": "pos wpe",
    "token": "tok word wte",
    "shortcut": "downsample skip",
    "head": "classifier logits",
    "dense": "fc lin linear proj projection",
}
_SYNONYMS = {word: usual for usual, words in _SPELLINGS.items() for word in words.split()}
_GENERIC_WORDS = frozenset(("dense", "layer", "layers", "block", "blocks", "model", "self"))
"""Words that some authors include and others omit, so they are no evidence for a match."""
_POSITION_HINTS = {
    **dict.fromkeys(("before", "pre", "input", "attention", "query", "gate"), -1.0),
    "key": -0.5,
    **dict.fromkeys(("after", "post", "postattention", "mlp", "output", "final"), 1.0),
}
"""The typical position in a layer of a module with this word, from -1 (early) to 1 (late)."""
_SHORTEST_STEM = 3


class NameFeatures(NamedTuple):
    """The features of a family's name that are used for matching.

    Attributes:
      distinctive: The words that count as evidence for a match. Numbers that all members share are
        included by rank, so that counting from 0 or 1 makes no difference: ``#0=2`` means that the
        first such number is the third smallest at its position, as for ``layer.#.fc3``.
      generic: The remaining words, which only break ties.
      position_hint: Negative if the module seems to come early in its layer, and positive if late.
    """

    distinctive: frozenset[str]
    generic: frozenset[str]
    position_hint: float


class NameAnalyzer:
    """An extractor of ``NameFeatures`` for one side: either the weight file or the model.

    Args:
      modules: The modules of this side.
      others: The modules of the other side, which may use abbreviations like ``conv`` or ``embed``.
    """

    def __init__(self, modules: Sequence[TensorModule], others: Sequence[TensorModule]) -> None:
        self._known = {word for module in (*modules, *others) for word in _get_words(module)}
        # A template is a path with `#` for each number. This maps (template, index of a `#`) to all
        # numbers that occur there.
        self._values: dict[tuple[str, int], set[int]] = collections.defaultdict(set)
        for module in modules:
            for position, number in enumerate(get_numbers(module.path)):
                self._values[get_template(module.path), position].add(number)

    def get_features(self, family: ModuleFamily) -> NameFeatures:
        """Returns a family's words, and the ranks of the numbers that all its members share."""
        words, template = _get_words(family[0]), get_template(family[0].path)
        position_hint = sum(_POSITION_HINTS.get(word, 0.0) for word in words)
        ranks = list[str]()
        columns = zip(*(get_numbers(module.path) for module in family), strict=True)
        for position, column in enumerate(columns):
            values = sorted(self._values[template, position])
            # The number identifies the family if all members share it, but other modules differ.
            if len(set(column)) == 1 and len(values) > 1:
                rank = values.index(column[0])
                ranks.append(f"#{len(ranks)}={rank}")
                position_hint += 2 * rank / (len(values) - 1) - 1  # maps the rank to [-1, 1]
        distinctive = frozenset((*map(self._stem, words - _GENERIC_WORDS), *ranks))
        return NameFeatures(distinctive, words & _GENERIC_WORDS, position_hint)

    def _stem(self, word: str) -> str:
        """Returns the shortest prefix of ``word`` that either side uses as a word."""
        stems = (word[:length] for length in range(_SHORTEST_STEM, len(word)))
        return next((stem for stem in stems if stem in self._known), word)


def _get_words(module: TensorModule) -> frozenset[str]:
    """Returns the words of a module's path, plus any layer type that a Flax weight name implies."""
    endings = {split_name(name).ending for name in module.tensors.values()} & {"scale", "embedding"}
    return _split_into_words(" ".join((get_template(module.path), *endings)))


@functools.lru_cache(1024)
def _split_into_words(text: str) -> frozenset[str]:
    text = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", text).lower()  # camelCase to snake_case
    for phrase, replacement in _PHRASES.items():
        text = re.sub(phrase, replacement, text)
    return frozenset(_SYNONYMS.get(word, word) for word in re.findall("[a-z]+", text))
