"""Validates numeric and choice arguments, and shortens lists for error messages.

Checks raise a ``ValueError`` of one form: ``caller(name=value): expected ...; hint.`` An empty
``caller`` is left out, and ``hint`` says what the argument means, or gives a usual value.
"""

import annotationlib
import difflib
import inspect
import itertools
import math
import numbers
from collections.abc import Collection, Iterable
from typing import Any, NoReturn


def is_int(value: Any) -> bool:
    """Checks whether the value is a Python or NumPy integer, excluding bool."""
    return isinstance(value, numbers.Integral) and not isinstance(value, bool)


def get_signature(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Returns the signature of a user's function, whose annotations may name undefined types."""
    unresolved = annotationlib.Format.FORWARDREF
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=unresolved)


def can_take(function: Any, count: int) -> bool:
    """Checks whether a function accepts ``count`` positional arguments; True if unknown."""
    try:
        get_signature(function, follow_wrapped=False).bind(*[None] * count)
    except (TypeError, ValueError) as error:  # the latter if it has no signature
        return isinstance(error, ValueError)
    return True


def check_int(
    caller: str, name: str, value: Any, least: int = 1, most: float = math.inf, hint: str = ""
) -> None:
    """Raises ``ValueError`` unless the value is an integer from ``least`` to ``most``."""
    if not (is_int(value) and least <= value <= most):
        limit = f" and <= {most}" if most < math.inf else ""
        refuse(caller, name, value, f"an int >= {least}{limit}", hint)


def check_number(
    caller: str,
    name: str,
    value: Any,
    *,
    above: float | None = None,
    least: float = 0,
    below: float = math.inf,
    most: float | None = None,
    optional: bool = False,
    hint: str = "",
) -> None:
    """Raises ``ValueError`` unless the value is a number in a range; by default finite and >= 0.

    ``above`` and ``below`` exclude their limit, ``least`` and ``most`` include it, so
    ``most=math.inf`` admits infinity. A scalar array counts as a number, and NaN is in no range.
    With ``optional``, None passes too.
    """
    if optional and value is None:
        return
    is_scalar = isinstance(value, numbers.Real) or getattr(value, "shape", None) == ()
    if is_scalar and not isinstance(value, bool):
        is_enough = value >= least if above is None else value > above
        if is_enough and (value < below if most is None else value <= most):
            return
    expected = f"number >= {least:g}" if above is None else f"number > {above:g}"
    if most is not None:
        expected += f" and <= {most:g}" if most < math.inf else ", or infinity"
    elif below < math.inf:
        expected += f" and < {below:g}"
    elif is_scalar and not math.isfinite(value):
        expected = f"finite {expected}"
    refuse(caller, name, value, f"a {expected}, or None" if optional else f"a {expected}", hint)


def check_choice(caller: str, name: str, value: Any, choices: Iterable[Any]) -> None:
    """Raises ``ValueError`` unless the value is one of ``choices``."""
    if value not in (choices := tuple(choices)):
        refuse(caller, name, value, f"one of {choices}")


def refuse(caller: str, name: str, value: Any, expected: str, hint: str = "") -> NoReturn:
    """Raises the ``ValueError`` for an argument that is not what was ``expected``."""
    argument = f"{caller}({name}={value!r})" if caller else f"{name}={value!r}"
    raise ValueError(f"{argument}: expected {expected}{hint and '; '}{hint}.")


def quoted(names: Iterable[str], most: int = 3) -> str:
    """The first names for a message, in quotes: ``'a', 'b', 'c', … and 5 more``."""
    return abridged([repr(name) for name in names], most)


def abridged(items: Collection[Any], most: int, separator: str = ", ", spec: str = "") -> str:
    """The first items for a message, formatted by ``spec``: ``a, b, … and 5 more``."""
    shown = separator.join(format(item, spec) for item in itertools.islice(items, most))
    return shown if len(items) <= most else f"{shown}{separator}… and {len(items) - most} more"


def check_keywords(name: str, keywords: Iterable[str], known: Collection[str]) -> None:
    """Raises ``TypeError`` for an unknown keyword argument, suggesting the closest known one."""
    for keyword in (x for x in keywords if x not in known):
        suggestion = "".join(
            f"; did you mean {x}?" for x in difflib.get_close_matches(keyword, known, 1)
        )
        raise TypeError(f"{name}() got an unexpected keyword argument {keyword!r}{suggestion}")
