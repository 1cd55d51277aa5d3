"""Every name in the released manual exists, and takes the same calls; see ``documented.txt``."""

import importlib
import inspect
import re
from inspect import Parameter
from pathlib import Path

import pytest


def has_field(cls, name):
    """Whether a class declares this attribute, or assigns it to its instances."""
    for base in cls.__mro__[:-1]:
        constructor = getattr(inspect.unwrap(base.__init__), "__code__", None)
        if name in inspect.get_annotations(base) or (constructor and name in constructor.co_names):
            return True
    return False


def resolve(name):
    """The object with this dotted name, or None for a field of instances."""
    path, *parts = name.split(".")
    found = importlib.import_module(path)
    for part in parts:
        if inspect.isfunction(found):  # It hides the module of the same name.
            found = importlib.import_module(path)
        if inspect.isclass(found) and not hasattr(found, part) and has_field(found, part):
            return None
        found = getattr(found, part)
        path = f"{path}.{part}"
    return found


def parse_signature(parameters):
    with_defaults = re.sub(r"=(,|$)", r"=None\1", parameters)
    return inspect.signature(eval(f"lambda {with_defaults}: None"))


def get_public_signature(function):
    parameters = inspect.signature(function).parameters.values()
    return inspect.Signature([x for x in parameters if x.name != "self" and x.name[0] != "_"])


def list_extreme_calls(signature):
    """The positional and the keyword arguments of the calls that all others lie between."""

    def select(*kinds):
        return [x.name for x in signature.parameters.values() if x.kind in kinds]

    def select_required(names):
        return [name for name in names if signature.parameters[name].default is Parameter.empty]

    by_position = select(Parameter.POSITIONAL_ONLY)
    either = select(Parameter.POSITIONAL_OR_KEYWORD)
    by_keyword = select(Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)
    yield by_position + either + select(Parameter.VAR_POSITIONAL), by_keyword
    yield by_position, either + by_keyword
    yield select_required(by_position), select_required(either + select(Parameter.KEYWORD_ONLY))


def accepts_all_calls(new, released):
    """Whether each call of ``released`` gives ``new`` the same values under the same names."""
    for positional, keywords in list_extreme_calls(released):
        named = {name: name for name in keywords}
        try:
            bound = new.bind(*positional, **named)
        except TypeError:
            return False
        if bound.arguments != released.bind(*positional, **named).arguments:
            return False
    return True


def test_every_documented_name_takes_the_same_calls():
    text = Path(__file__).with_name("documented.txt").read_text(encoding="utf-8")
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    assert len(lines) > 800
    changed = []
    for line in lines:
        name, is_callable, parameters = line.removesuffix(")").partition("(")
        found = resolve(name)
        if is_callable:
            signature = get_public_signature(found)
            if not accepts_all_calls(signature, parse_signature(parameters)):
                changed.append(f"{line} is now {signature}")
    assert not changed, "\n".join(changed)


@pytest.mark.parametrize(
    ("parameters", "is_compatible"),
    [
        ("a=, b=, c=, *, k=, m=", True),
        ("a, b=, k=", True),
        ("a, c=, b=, *, k=", False),
        ("a, *, b=, k=", False),
        ("a, /, b=, *, k=", False),
        ("a, b=", False),
        ("a, b=, **others", False),
        ("a, b, *, k=", False),
        ("a, b=, *, k=, m", False),
    ],
)
def test_a_break_is_seen(parameters, is_compatible):
    released = parse_signature("a, b=, *, k=")
    assert accepts_all_calls(parse_signature(parameters), released) == is_compatible
