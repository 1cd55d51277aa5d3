"""Programs for the releases up to 0.9 (f18180a1) still work; ``names.txt`` has their names."""

import dataclasses
import functools
import importlib
import itertools
from pathlib import Path

import pytest

from jdml._moved import RENAMED_MEMBERS
from tests.released.listing import arguments


def why_not(old, new):
    """The reason why a call that fitted the arguments ``old`` may not fit ``new``, or None."""

    def by_position(words):
        return [word.rstrip("=") for word in itertools.takewhile(lambda x: x[0] != "*", words)]

    if by_position(new)[: len(by_position(old))] != by_position(old):
        return "the order has changed"
    for word in old:
        if word != "*" and word not in new and f"{word}=" not in new:
            return f"{word} is gone"
    required = [word for word in new if word[-1] not in "=*" and word not in old]
    return f"{required[0]} is required" if required else None


def star_import(module):
    names = {}
    exec(f"from {module} import *", names)
    return set(names)


def broken(lines):
    for line in lines:
        if not line.startswith(" "):
            path, module = line, importlib.import_module(line)
            continue
        if line.startswith(" * "):
            for name in sorted(set(line.split()[1:]) - star_import(path)):
                yield f"from {path} import * does not give {name}"
            continue
        name, called, old = line.strip(" )").partition("(")
        try:
            thing = functools.reduce(getattr, name.split("."), module)
        except AttributeError:
            yield f"{path}.{name} is gone"
            continue
        if called and dataclasses.is_dataclass(thing):  # a field's old name is taken too
            classes = RENAMED_MEMBERS.get(path.removeprefix("jdml."), {})
            for before, now in classes.get(thing.__name__, {}).items():
                old = old.replace(before, now)
        if called and (reason := why_not(old.split(), new := arguments(thing) or [])):
            yield f"{path}.{name}({old}) is now ({' '.join(new)}): {reason}"


@pytest.mark.filterwarnings("ignore:jdml.* is deprecated:DeprecationWarning")
def test_every_released_name_takes_the_same_calls():
    lines = Path(__file__).with_name("names.txt").read_text(encoding="utf-8").splitlines()
    assert len(lines) > 1000
    found = list(broken(lines))
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        ("a= b= c= * k= m=", None),
        ("a b= k=", None),
        ("a b= ** m= k=", None),
        ("a ** b= k=", "the order has changed"),
        ("a c= b= * k=", "the order has changed"),
        ("a * b= k=", "the order has changed"),
        ("a b=", "k= is gone"),
        ("a b * k=", "b= is gone"),
        ("a b= * k= m", "m is required"),
    ],
)
def test_a_break_is_seen(new, reason):
    assert why_not(["a", "b=", "*", "k="], new.split()) == reason
