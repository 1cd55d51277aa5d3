"""Keeps deprecated methods, properties and fields of classes working, with a warning."""

import functools
import operator
import sys
from collections.abc import Mapping
from typing import Any

from jdml._deprecation.caller import caller, warn
from jdml._moved import DEPRECATED_MEMBERS, RENAMED_MEMBERS


class _DeprecatedMember:
    """A member of a class that warns when it is read from an instance."""

    def __init__(self, member: Any, name: str, advice: str) -> None:
        self._member, self._name, self._advice = member, name, advice

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        if instance is not None:  # tools that list a class's members read them from the class
            warn(self._name, self._advice, caller())
        member = self._member
        return member.__get__(instance, owner) if hasattr(member, "__get__") else member


def add_old_members(package: str) -> None:
    """Adds the deprecated members in ``jdml/_moved.py`` to the classes that a package exports."""
    short, exports = package.removeprefix("jdml."), vars(sys.modules[package])
    for name, members in RENAMED_MEMBERS.get(short, {}).items():
        _add_old_names(exports[name], members)
    for name, members in DEPRECATED_MEMBERS.get(short, {}).items():
        kind = exports[name]
        for member, advice in members.items():
            setattr(kind, member, _DeprecatedMember(vars(kind)[member], f"{name}.{member}", advice))


def _add_old_names(base: Any, renamed: Mapping[str, str]) -> None:
    """Aliases renamed members (old name → new), also in subclasses that override either name."""

    def add_aliases(cls: Any) -> None:
        members = vars(cls)
        for old, new in renamed.items():
            name = f"{base.__name__}.{old}"
            if old in members and new not in members:
                warn(name, f"override {new}", caller())
                setattr(cls, new, members[old])
            elif new in members and old not in members:
                setattr(cls, old, _DeprecatedMember(members[new], name, f"use {new}"))
        for subclass in cls.__subclasses__():
            add_aliases(subclass)

    add_aliases(base)
    base.__init_subclass__ = classmethod(add_aliases)
    for old, new in renamed.items():
        if new in getattr(base, "__dataclass_fields__", ()):
            _add_old_field(base, old, new)
        elif not hasattr(base, old):  # The constructor sets this attribute.
            member = property(operator.attrgetter(new))
            setattr(base, old, _DeprecatedMember(member, f"{base.__name__}.{old}", f"use {new}"))


def _add_old_field(kind: Any, old: str, new: str) -> None:
    """Makes the old name of a dataclass field work as a keyword argument and as an attribute."""
    construct, name, advice = kind.__init__, f"{kind.__name__}.{old}", f"use {new}"

    @functools.wraps(construct)
    def with_either_name(self: Any, *args: Any, **fields: Any) -> None:
        if old in fields:  # ``dataclasses.replace`` passes the new name too
            warn(name, advice, caller())
            fields[new] = fields.pop(old)
        construct(self, *args, **fields)

    kind.__init__ = with_either_name
    setattr(kind, old, _DeprecatedMember(property(operator.attrgetter(new)), name, advice))
