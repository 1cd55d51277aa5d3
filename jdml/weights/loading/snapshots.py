"""Copies the options of a deferred load, because the user's function may still change them.

Without a copy, all loads in this loop would see its last ``prefix``::

    for prefix in prefixes:
        models.append(jdml.load(Model, source, rename=lambda name: name.removeprefix(prefix)))
"""

import contextlib
import copy
import dataclasses
import types
from typing import Any

from jdml.weights.translation import TensorTranslation


def snapshot_translation(translation: TensorTranslation) -> TensorTranslation:
    """Returns the options with copies of their containers, and of their functions' variables."""
    options = {name: _snapshot(value, {}) for name, value in vars(translation).items()}
    return dataclasses.replace(translation, **options)


def _snapshot(value: Any, copied_cells: dict[int, types.CellType]) -> Any:
    if isinstance(value, list | dict | set):
        return copy.copy(value)
    if not isinstance(value, types.FunctionType) or not value.__closure__:
        return value
    for cell in value.__closure__:
        if id(cell) not in copied_cells:  # A function may refer to itself.
            copied_cells[id(cell)] = new_cell = types.CellType()
            with contextlib.suppress(ValueError):  # The variable has no value yet.
                new_cell.cell_contents = _snapshot(cell.cell_contents, copied_cells)
    cells = tuple(copied_cells[id(cell)] for cell in value.__closure__)
    function = types.FunctionType(
        value.__code__, value.__globals__, value.__name__, value.__defaults__, cells
    )
    function.__kwdefaults__ = value.__kwdefaults__
    return function
