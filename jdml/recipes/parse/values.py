"""Converts the words of an option, from a command line or a file, to its type, with tyro.

Beyond tyro's rules, a whole number may be written as ``1e3``, a truth value as ``yes``, and a
choice in any letter case.
"""

import decimal
import functools
import operator
import re
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from tyro.constructors import ConstructorRegistry, PrimitiveConstructorSpec, PrimitiveTypeInfo

from jdml.recipes.parse import fields

TRUTH = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_EXPECTED = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "text",
    Path: "a path",
}
_RULES = ConstructorRegistry()


def value_of(words: list[str], hint: Any) -> Any:
    """Returns the value of type ``hint``, other than None, that the words stand for."""
    kind = functools.reduce(operator.or_, fields.types_of(hint))
    with _RULES:
        spec = ConstructorRegistry.get_primitive_spec(PrimitiveTypeInfo.make(kind, set()))
    if not isinstance(spec, PrimitiveConstructorSpec):
        raise ValueError("this option can only be given on the command line.")
    try:
        if not isinstance(spec.nargs, int) or spec.nargs == len(words):
            return spec.instance_from_str([find_choice(word, hint) or word for word in words])
    except ValueError, LookupError:
        pass
    raise ValueError(f"expected {describe(hint)}, got {' '.join(words)!r}.")


def find_choice(word: str, hint: Any) -> str | None:
    """Returns the one choice that a word names, if any, in the spelling that a run stores."""
    for annotation in fields.annotations(hint):
        if isinstance(annotation, fields.AnyCase) and re.fullmatch(annotation.pattern, word, re.I):
            return word.lower()
    matches = {name for name in fields.choices_of(hint) if name.lower() == word.lower()}
    return matches.pop() if len(matches) == 1 else None


def describe(hint: Any) -> str:
    """Names the values of a type, for an error message."""
    names: list[str] = []
    for kind in fields.types_of(hint):
        if get_origin(kind) is Literal:
            names += map(str, get_args(kind))
        elif get_origin(kind) in (tuple, list):
            items = ("…" if item is ... else describe(item) for item in get_args(kind))
            names.append(f"[{', '.join(items)}]")
        else:
            names.append(_EXPECTED.get(kind, kind.__name__))
    return " or ".join(names) if len(names) < 3 else f"one of {', '.join(names)}"


def _whole_number(word: str) -> int:
    # Decimal reads 1e3 exactly; the digits of 1e999999 would take minutes.
    number = decimal.Decimal(word, decimal.Context(traps=[]))
    if not number.is_finite() or number.adjusted() >= 100 or number != int(number):
        raise ValueError(word)
    return int(number)


def _truth(word: str) -> bool:
    if word.lower() not in TRUTH:
        raise ValueError(word)
    return TRUTH[word.lower()]


@_RULES.primitive_rule
def _rule(info: PrimitiveTypeInfo) -> PrimitiveConstructorSpec[Any] | None:
    if info.type not in (int, bool):
        return None
    convert = _whole_number if info.type is int else _truth
    return PrimitiveConstructorSpec(
        nargs=1,
        metavar="",
        instance_from_str=lambda words: convert(words[0]),
        is_instance=lambda value: isinstance(value, info.type),
        str_from_instance=lambda value: [str(value)],
    )
