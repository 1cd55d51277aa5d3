"""Programs for the releases up to 0.5 (61b14984) still work; ``names.txt`` has their names."""

import dataclasses
import functools
import importlib
import itertools
import pickle
from pathlib import Path

import pytest

import jdml.train
from jdml._moved import RENAMED_MEMBERS
from jdml.communicate import Wire
from jdml.communicate.codecs import int8
from jdml.communicate.wire import NewParams
from tests.released.listing import arguments, exported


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


def broken(lines):
    for line in lines:
        if not line.startswith(" "):
            path, module = line, importlib.import_module(line)
            continue
        if line.startswith(" * "):
            for name in sorted(set(line.split()[1:]) - set(exported(module))):
                yield f"from {path} import * does not give {name}"
            continue
        name, called, old = line.strip(" )").partition("(")
        try:
            thing = functools.reduce(getattr, name.split("."), module)
        except AttributeError:
            yield f"{path}.{name} is gone"
            continue
        if called and dataclasses.is_dataclass(thing):  # a field's old name is taken too
            where = f"{thing.__module__}.{thing.__name__}".removeprefix("jdml.")
            for before, now in RENAMED_MEMBERS.get(where, {}).items():
                old = old.replace(before, now)
        if called and (reason := why_not(old.split(), new := arguments(thing) or [])):
            yield f"{path}.{name}({old}) is now ({' '.join(new)}): {reason}"


def test_every_released_name_takes_the_same_calls():
    lines = Path(__file__).with_name("names.txt").read_text(encoding="utf-8").splitlines()
    assert len(lines) > 1000
    found = list(broken(lines))
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("train.data", "text", "Corpus"),
        ("train.data.batches", "text", "Batches"),
        ("train.estimators.regression", "estimators", "Ridge"),
        ("train.estimators.svm", "estimators", "LinearSVC"),
    ],
)
def test_a_pickle_finds_its_class_in_a_moved_package(old, new, name):
    kind = pickle.loads(f"cjdml.{old}\n{name}\n.".encode())
    assert kind is getattr(importlib.import_module(f"jdml.{new}"), name)


def test_a_moved_package_is_an_attribute_of_its_old_parent(monkeypatch):
    monkeypatch.delitem(vars(jdml.train), "data", raising=False)
    assert jdml.train.data is importlib.import_module("jdml.text")
    assert not hasattr(jdml.train, "nothing")
    with pytest.raises(ModuleNotFoundError, match=r"jdml\.train\.data\.nothing"):
        importlib.import_module(".nothing", "jdml.train.data")


def test_a_renamed_field_takes_its_old_name():
    known = NewParams()
    for wire in (Wire(None, settled=known), dataclasses.replace(Wire(None), settled=known)):
        assert wire.settled is wire.new_params is known


def test_a_subclass_that_overrides_old_names_is_obeyed():
    class Longer(type(int8())):
        leaves_out = True

        def whole(self, length):
            return 2 * super().whole(length)

    codec = Longer(**dataclasses.asdict(int8()))
    assert codec.is_sparse
    assert codec.padded_length(1000) == codec.whole(1000) == 2 * int8().padded_length(1000)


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
