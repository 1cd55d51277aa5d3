"""Checks options such as ``donate_argnums`` against the signature of the user's function.

A *selector* is one entry of such an option: the position or the name of an argument.
"""

import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any

from jdml._checks import get_signature, refuse


def read_parameters(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """Returns the parameters by name. A function without a signature takes only ``*args``."""
    try:
        return get_signature(function).parameters
    except TypeError, ValueError:  # such as a built-in function
        return {"args": inspect.Parameter("args", inspect.Parameter.VAR_POSITIONAL)}


def find_unknown_selectors(
    function: Callable[..., Any], selectors: Collection[int | str]
) -> list[int | str]:
    """Returns the selectors that match no parameter of ``function``."""
    parameters = read_parameters(function)
    kinds = [parameter.kind for parameter in parameters.values()]
    count = sum(kind < inspect.Parameter.VAR_POSITIONAL for kind in kinds)
    unknown = []
    for selector in selectors:
        if isinstance(selector, str):
            is_known = selector in parameters or inspect.Parameter.VAR_KEYWORD in kinds
        else:
            is_known = -count <= selector < count or inspect.Parameter.VAR_POSITIONAL in kinds
        if not is_known:
            unknown.append(selector)
    return unknown


def check_donated(
    function: Callable[..., Any], selectors: Collection[int | str], caller: str
) -> None:
    """Raises an error if a donated position or name is not a parameter of ``function``."""
    for selector in find_unknown_selectors(function, selectors):
        option = "donate_argnames" if isinstance(selector, str) else "donate_argnums"
        names = ", ".join(read_parameters(function))
        refuse(caller, option, selector, f"one of the arguments ({names})")
