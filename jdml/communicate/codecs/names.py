"""Formats a codec for messages, as the call that creates it, such as ``int8(block=64)``.

A codec's ``repr`` must not change, because checkpoints store it to detect a changed setting. So
this module translates that text, which also works for the codec of a saved run.
"""

import ast
import inspect
from collections.abc import Callable
from typing import Any

from jdml.communicate import codecs

_INTEGER_CODECS = {"8": codecs.int8, "4": codecs.int4, "2": codecs.int2}
_FUNCTION_BY_CLASS: dict[str, Callable[..., Any]] = {
    "Bf16": codecs.bf16,
    "E3M0": codecs.e3m0,
    "E3M0Row": codecs.e3m0_row,
    "Fp8": codecs.fp8,
    "Identity": codecs.identity,
    "OneBit": codecs.one_bit,
    "PowerSgd": codecs.power_sgd,
    "Qsgd": codecs.qsgd,
    "RandomK": codecs.random_k,
    "TernGrad": codecs.terngrad,
    "Threshold": codecs.threshold,
    "TopK": codecs.top_k,
}


def format_codec(codec: object) -> str:
    """Returns the call that creates one of jdml's codecs, and the ``repr`` of anything else."""
    return translate_codec_repr(repr(codec))


def translate_codec_repr(text: str) -> str:
    """Turns ``BlockInt(bits=8, block=256, ...)`` into ``int8()``; other text is unchanged."""
    try:
        call = ast.parse(text, mode="eval").body
    except SyntaxError, ValueError:
        return text
    if not isinstance(call, ast.Call) or call.args:
        return text
    class_name = ast.unparse(call.func)
    fields = {field.arg: translate_codec_repr(ast.unparse(field.value)) for field in call.keywords}
    if class_name == "ErrorFeedback" and "codec" in fields:
        option = ", two_sided=False" if fields.get("two_sided") == "False" else ""
        return f"error_feedback({fields['codec']}{option})"
    function = _FUNCTION_BY_CLASS.get(class_name)
    if class_name == "BlockInt":
        function = _INTEGER_CODECS.get(fields.pop("bits", ""))
    if function is None:
        return text
    parameters = inspect.signature(function).parameters
    if fields.keys() != parameters.keys():  # A user's class may have the same name.
        return text
    arguments = []
    for name, parameter in parameters.items():
        if parameter.default is parameter.empty:
            arguments.append(fields[name])
        elif fields[name] != repr(parameter.default):
            arguments.append(f"{name}={fields[name]}")
    return f"{function.__name__}({', '.join(arguments)})"
