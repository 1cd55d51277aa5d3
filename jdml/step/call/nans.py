"""Finds the operation that has made a NaN or an infinity in a step, and writes the report.

``Trainer.find_nan`` and ``jax_debug_nans`` under ``jdml.jit`` both repeat their step under a
``NanTracker``. It gives each non-finite element an integer *tag* that identifies the operation that
produced it. Smaller tags mean earlier operations.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.runtime.printable import for_print
from jdml.sharding.multihost.arrays import to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.quiet import without_nan_checks, without_warnings
from jdml.tracing.nan_origins import FINITE, NanSite, NanTracker, TaggedArray, min_tag

FLOAT16_ADVICE = (
    "The likely cause is float16, which overflows above 65,504; compute in bfloat16 or float32."
)

_HINTS = {
    "gather": "An index is out of bounds, such as a label or a token.",
    "log": "Its argument is zero or negative.",
}


@dataclasses.dataclass(frozen=True, repr=False)
class NanReport:
    """The result of :meth:`jdml.Trainer.find_nan`; it is true if something is not finite.

    Attributes:
      text: The description of the result.
      is_found: Whether a NaN or an infinity was found.
      line: The ``file:line`` of the first operation that leads to it; empty if none is to blame.
    """

    text: str
    is_found: bool = True
    line: str = ""

    def __bool__(self) -> bool:
        return self.is_found

    def __str__(self) -> str:
        return for_print(self.text)

    __repr__ = __str__


class Symptom(NamedTuple):
    """What must not happen to some results of a step.

    Attributes:
      text: The start of the report; ``{path}`` stands for the path of the array.
      nans, infinities: Which of these values are forbidden.
      hint: Advice for the end of the report.
    """

    text: str
    nans: bool = True
    infinities: bool = True
    hint: str = ""

    def flag_forbidden(self, array: jax.Array) -> jax.Array:
        """Marks the elements that show the symptom."""
        return (jnp.isnan(array) & self.nans) | (jnp.isinf(array) & self.infinities)


Tags = list[dict[str, Any]]
"""For each symptom, the earliest tag of each array that may show it, by path."""


class NanSearch:
    """Reports the first of ``symptoms`` that a step shows. Every process must take part."""

    def __init__(self, symptoms: Sequence[Symptom]) -> None:
        self._symptoms = symptoms
        self._tracker = NanTracker()

    def track(
        self, step: Callable[..., Sequence[PyTree]], arguments: Sequence[Any], names: Sequence[str]
    ) -> Tags:
        """Runs a step with tags, inside of a trace.

        Args:
          step: Returns one tree of arrays for each symptom.
          arguments: Its arguments.
          names: What the report calls each of their leaves.
        """
        jaxpr, shapes = jax.make_jaxpr(step, return_shape=True)(*arguments)
        tagged = []
        for leaf, name in zip(jax.tree.leaves(arguments), names, strict=True):
            tagged.append(self._tracker.tag_array(leaf, NanSite(name, is_input=True)))
        results = iter(self._tracker.run(jaxpr, tagged))
        tags = []
        for symptom, tree in zip(self._symptoms, shapes, strict=True):
            paths = [path for path, _ in leaves_with_paths(tree)]
            tags.append({path: _find_first_tag(next(results), symptom) for path in paths})
        return tags

    def report(self, compute_tags: Callable[[], Tags]) -> NanReport | None:
        """Runs a program that returns the result of :meth:`track`; None if it shows no symptom."""
        with without_warnings(), without_nan_checks():
            tags = to_host(compute_tags())
        for symptom, by_path in zip(self._symptoms, tags, strict=True):
            tag, path = min(((int(by_path[path]), path) for path in by_path), default=(FINITE, ""))
            if tag != FINITE:
                return self._describe(symptom, path, int(tag))
        return None

    def _describe(self, symptom: Symptom, path: str, tag: int) -> NanReport:
        nan, infinity = self._tracker.sites(tag)
        first = infinity or nan
        assert first is not None
        hint = symptom.hint
        # A matmul's sum can overflow to both +inf and -inf, and so produce a NaN directly.
        may_overflow = first is infinity or first.name in ("dot_general", "conv_general_dilated")
        if first.is_float16 and may_overflow and not first.is_input and first.name not in _HINTS:
            hint = FLOAT16_ADVICE
        lines = [symptom.text.replace("{path}", repr(path)), *self._tracker.describe(tag)]
        lines += filter(None, (_HINTS.get(first.name), hint))
        return NanReport("\n  ".join(lines), line=first.line)


def _find_first_tag(array: TaggedArray, symptom: Symptom) -> jax.Array:
    if array.tags is None:
        return jnp.asarray(FINITE)
    return min_tag(jnp.where(symptom.flag_forbidden(array.value), array.tags, FINITE))
