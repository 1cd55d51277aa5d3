"""The words in the names of modules, in one spelling for both sides."""

import collections
import functools
import re
from collections.abc import Sequence
from typing import NamedTuple

from jdml.trainer.weights.proposal.modules import (
    ModuleFamily,
    TensorModule,
    get_numbers,
    get_template,
    split_name,
)

_PHRASES = {
    r"feed_?forward": "mlp",
    # These are the norm of the MLP and a part of the decoder, so their single words mislead.
    r"post_att[a-z]*": "postattention",
    r"(enc_dec|encoder|cross)_?att[a-z]*": "cross_attention",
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
"""Words that one author writes and another omits, so they prove nothing."""
_POSITION_HINTS = {
    **dict.fromkeys(("before", "pre", "input", "attention", "query", "gate"), -1.0),
    "key": -0.5,
    **dict.fromkeys(("after", "post", "postattention", "mlp", "output", "final"), 1.0),
}
"""Whether a module with this word is early or late in its layer."""
_SHORTEST_STEM = 3


class NameFeatures(NamedTuple):
    """What the name of a family says.

    Attributes:
      telling: The words that are evidence for a pair. ``#0=2`` says that the first number which
        the members share is the third of its kind, whether the names count from 0 or from 1.
      vague: Its other words.
      place: Negative if it seems to come early in its layer, and positive if late.
    """

    distinctive: frozenset[str]
    generic: frozenset[str]
    position_hint: float


class NameAnalyzer:
    """Reads the names of one side.

    Args:
      modules: The modules of this side.
      others: Those of the other side, which may abbreviate a word, as in ``conv`` or ``embed``.
    """

    def __init__(self, modules: Sequence[TensorModule], others: Sequence[TensorModule]) -> None:
        self._known = {word for module in (*modules, *others) for word in _get_words(module)}
        self._values: dict[tuple[str, int], set[int]] = collections.defaultdict(set)
        for module in modules:
            for position, number in enumerate(get_numbers(module.path)):
                self._values[get_template(module.path), position].add(number)

    def get_features(self, family: ModuleFamily) -> NameFeatures:
        """The words of a family, and the ranks of the numbers that all its members share."""
        words, template = _get_words(family[0]), get_template(family[0].path)
        place, ranks = sum(_POSITION_HINTS.get(word, 0.0) for word in words), list[str]()
        columns = zip(*(get_numbers(module.path) for module in family), strict=True)
        for position, column in enumerate(columns):
            values = sorted(self._values[template, position])
            if len(set(column)) == 1 < len(values):
                rank = values.index(column[0])
                ranks.append(f"#{len(ranks)}={rank}")
                place += 2 * rank / (len(values) - 1) - 1
        telling = frozenset((*map(self._stem, words - _GENERIC_WORDS), *ranks))
        return NameFeatures(telling, words & _GENERIC_WORDS, place)

    def _stem(self, word: str) -> str:
        stems = (word[:length] for length in range(_SHORTEST_STEM, len(word)))
        return next((stem for stem in stems if stem in self._known), word)


def _get_words(module: TensorModule) -> frozenset[str]:
    """The words of its path; Flax also names the kind of a layer in that of its weight."""
    endings = {split_name(name).ending for name in module.tensors.values()} & {"scale", "embedding"}
    return _split_into_words(" ".join((get_template(module.path), *endings)))


@functools.lru_cache(1024)
def _split_into_words(text: str) -> frozenset[str]:
    text = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", text).lower()
    for phrase, replacement in _PHRASES.items():
        text = re.sub(phrase, replacement, text)
    return frozenset(_SYNONYMS.get(word, word) for word in re.findall("[a-z]+", text))
