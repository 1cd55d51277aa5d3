"""Converts the messages of OpenAI, ShareGPT and other trainers to the form that templates read.

Datasets can exclude an answer, or ranges of it, from the loss with fields such as ``weight`` or
``train``, called *marks* here. Text is *learned* if it contributes to the loss. ``where`` is always
the location of the row, for error messages.
"""

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeGuard

from jdml.runtime.printable import printable
from jdml.text.services import openai_functions, openai_messages
from jdml.text.tables import as_list, check_depth, parse_json

Message = dict[str, Any]
Span = tuple[int, int]

MAX_MESSAGES = 10_000
"""The maximum number of messages in a conversation; finding its answers takes quadratic time."""

_STANDARD_ROLES = ("system", "developer", "user", "assistant", "tool", "ipython")
_ROLES = {
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "ai", "model"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "tool_response"), "tool"),
}
_NEW_ROLES = ("prompter", "chatgpt", "bing", "bard", "ai", "tool_response")
_CALLS = ("function_call", "tool_call")  # ShareGPT's roles for a message that is a call
_WEIGHTS = ("weight", "loss_weight", "train", "training")
# The marks of ms-swift and torchtune, with the value that means "learn". Other values than 0 and 1
# stay in the message, because data sets use these names for other things too.
_FLAGS = {"loss": True, "loss_scale": True, "masked": False}
_TRUTH = {"true": True, "false": False}
_DETAILS = ("train_detail", "training_detail")  # Axolotl's ranges of characters
_TEXT_PARTS = ("text", "input_text", "output_text", "refusal")


def parse_messages(value: Any, where: str) -> list[Message]:
    """Messages with ``role``, text in ``content``, ``tool_calls``, and ``weight`` if it is 0.

    If only parts of an answer are to be learned, ``unlearnt`` lists the ranges of the others, for
    ``content`` and ``reasoning_content``. Other fields are kept for the template.

    Raises:
      ValueError: a message is incomplete, or contains something other than text.
    """
    value = parsed(value, where, "its conversation is ")
    if not isinstance(value, Sequence) or not all(isinstance(x, Mapping) for x in value):
        raise ValueError(f"{where}: expected a list of messages, got {shown(value)}.")
    if len(value) > MAX_MESSAGES:
        raise ValueError(
            f"{where}: a conversation may have at most {MAX_MESSAGES:,} messages, and this one has "
            f"{len(value):,}; split it into several rows."
        )
    entries = enumerate(map(openai_messages, value), 1)
    return [_message(x, f"{where}: message {n}") for n, messages in entries for x in messages]


def is_message(value: Any) -> bool:
    """Whether a value has the fields of a message."""
    names = {str(name).strip().lower() for name in value} if isinstance(value, Mapping) else set()
    return bool(names & {"role", "from"} and names & {"content", "value", "parts", "tool_calls"})


def messages_in_json(text: str) -> Any:
    """The list of messages, or the message, that a text holds as JSON; else None."""
    if not text.lstrip().startswith(("[", "{")):
        return None
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        return None
    listed = as_list(value)
    if not listed or not is_message(listed[0]):
        return None
    # A record such as {"from": "depot", "value": 5} has these fields too, but no known role.
    fields = (field for x in listed if is_message(x) for field in x.items())
    roles = {str(x).strip().lower() for name, x in fields if name.lower() in ("role", "from")}
    return value if roles & {*_STANDARD_ROLES, *_ROLES, *_CALLS} else None


def check_messages(messages: list[Message], note: Callable[[str], object]) -> None:
    """Gives empty answers the weight 0, and reports them and other anomalies to ``note``."""
    anomalies = []
    for message in messages:
        role = message["role"]
        if role not in _STANDARD_ROLES:
            anomalies.append(f"the unknown role {role[:40]}, which is not learnt")
        elif role != "assistant" and message.pop("weight", None):
            anomalies.append(
                f"{role} messages that are marked to be learnt, which only answers are"
            )
        elif role == "assistant" and "weight" not in message and _is_empty(message):
            message["weight"] = 0
            anomalies.append("empty answers, which are not learnt")
        calls = message.get("tool_calls", ())
        if not all(isinstance(call["function"]["arguments"], Mapping) for call in calls):
            anomalies.append("a tool call whose arguments are no JSON object")
    for anomaly in dict.fromkeys(anomalies):
        note(f"conversations with {anomaly}")


def has_new_rule(given: Any, messages: list[Message]) -> bool:
    """Whether a conversation may have new tokens since ``packed.VERSION`` 3.

    ``given`` is its column.
    """
    fields = (x for x in as_list(given) if isinstance(x, Mapping))
    roles = {str(x.get("role", x.get("from"))).lower() for x in fields}
    is_marked = any("unlearnt" in x or x.get("weight") == 0 for x in messages)
    return is_marked or not roles.isdisjoint(_NEW_ROLES)


def parse_tools(value: Any, where: str) -> list[dict[str, Any]]:
    """Descriptions of tools, each as ``{"type": "function", "function": {…}}``."""
    tools = parsed(value, where, "its tools are ") or []
    tools = [parsed(x, where, "a tool is ") for x in as_list(tools)]
    tools = [function for tool in tools for function in openai_functions(tool)]
    if not all(isinstance(tool, Mapping) for tool in tools):
        raise ValueError(f"{where}: expected a list of tools, got {shown(value)}.")
    return [{"type": "function", "function": x} if "name" in x else dict(x) for x in tools]


def parsed(value: Any, where: str, what: str) -> Any:
    """Parses a string as JSON, which is how CSV files store lists; returns other values as is."""
    if isinstance(value, str):
        value = parse_json(value, where, what)
        check_depth(value, where)
    return value


def parse_bool(value: Any) -> bool | None:
    """True or false for 1 or 0, also as text such as ``"0,00"``; None for any other value."""
    text = str(value).strip().lower()
    if text in _TRUTH:
        return _TRUTH[text]
    try:
        number = float(text.replace(",", "."))
    except ValueError:
        return None
    return bool(number) if number in (0, 1) else None


def has_new_spelling(value: Any) -> bool:
    """Checks for a 0 that was not recognized before ``packed.VERSION`` 6."""
    return parse_bool(value) is False and str(value).strip().lower() not in ("false", "0", "0.0")


def make_message(role: str, content: str) -> Message:
    """A message in the form that chat templates read."""
    return {"role": role, "content": content}


def shown(value: Any) -> str:
    """The value's ``repr``, shortened for an error message."""
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _message(given: Mapping[str, Any], where: str) -> Message:
    """Converts one message to the form that :func:`parse_messages` describes.

    Known fields are popped in this order: role, content and tool calls; masked character ranges;
    marks for the whole message. The remaining fields are kept for the template. A marked message
    that is not an answer may get ``weight=1``, which :func:`check_messages` reports and removes.
    """
    rest = {name: x for name, x in given.items() if x is not None}
    role = rest.pop("role" if "role" in rest else "from", None)
    content = rest.pop("content" if "content" in rest else "value", None)
    if content is None:
        content = rest.pop("refusal", None)
    calls = rest.pop("tool_calls", None) or rest.pop("function_call", None)
    if not isinstance(role, str) or (content is None and not calls):
        names = printable(
            ", ".join(f"{k} (null)" if x is None else str(k) for k, x in given.items())
        )
        raise ValueError(f"{where} needs role and content; it has {names or 'none'}.")
    role = role.strip().lower()
    if role in _CALLS:
        role, content, calls = "assistant", None, content
    message = make_message(_ROLES.get(role, role), "")
    unlearnt: dict[str, list[Span]] = {}
    if _is_parts(content):
        message |= _joined(content, unlearnt, where)
    elif isinstance(content, (Mapping, list)) and message["role"] == "tool":
        message["content"] = json.dumps(content, ensure_ascii=False)
    elif isinstance(content, (Mapping, list)):
        raise ValueError(f"{where}: expected text or a list of parts, got {shown(content)}.")
    elif content is not None:
        message["content"] = str(content)
    if calls:
        calls = as_list(parsed(calls, where, "its tool calls are "))
        message["tool_calls"] = [_call(call, where) for call in calls]
    if _is_parts(reasoning := rest.get("reasoning_content")):
        reasoning_spans: dict[str, list[Span]] = {}
        rest["reasoning_content"] = _joined(reasoning, reasoning_spans, where)["content"]
        unlearnt["reasoning_content"] = reasoning_spans.get("content", [])
    for name in _DETAILS:
        if name in rest:
            ranges = _find_masked_ranges(
                rest.pop(name), len(message["content"]), f"{where}: {name}"
            )
            unlearnt.setdefault("content", []).extend(ranges)
    for name, default in (("ipython", False), ("eot", True)):  # torchtune writes its defaults
        if rest.get(name) is default:
            del rest[name]
    is_learnt = _take_mark(rest, where)
    message |= rest
    if message["role"] != "assistant":
        return (
            message | {"weight": 1} if is_learnt and message["role"] in _STANDARD_ROLES else message
        )
    unlearnt = {name: spans for name, spans in unlearnt.items() if spans}
    # An answer whose every character is masked is unwanted as a whole, including its end token.
    if is_learnt is False or (unlearnt and _is_empty(_without(message, unlearnt))):
        return message | {"weight": 0}
    return message | {"unlearnt": unlearnt} if unlearnt else message


def _take_mark(fields: dict[str, Any], where: str) -> bool | None:
    """Pops the marks of a message or part; returns whether all enable the loss (None if absent)."""
    marks = []
    for name, learn in (dict.fromkeys(_WEIGHTS, True) | _FLAGS).items():
        if (value := fields.get(name)) is None:
            continue
        if (truth := parse_bool(value)) is not None:
            marks.append(truth == learn)
            del fields[name]
        elif name in _WEIGHTS:
            raise ValueError(f"{where}: {name} must be 0 or 1, got {shown(value)}.")
    return all(marks) if marks else None


def _find_masked_ranges(details: Any, size: int, where: str) -> list[Span]:
    """Returns the character ranges that Axolotl's ``details`` exclude from the loss.

    The ``end_offset`` of a detail is inclusive.
    """
    learnt = []
    for detail in as_list(details):
        fields = dict(detail) if isinstance(detail, Mapping) else {}
        first, last = fields.get("begin_offset"), fields.get("end_offset")
        if not (isinstance(first, int) and isinstance(last, int) and 0 <= first <= last + 1):
            raise ValueError(
                f"{where}: expected ranges with begin_offset, end_offset and train, got "
                f"{shown(detail)}."
            )
        if _take_mark(fields, where) is not False:
            learnt.append((min(first, size), last + 1))
    # Collect the gaps between the learned ranges. The empty range at the end closes the last gap.
    gaps, end = [], 0
    for start, stop in [*sorted(learnt), (size, size)]:
        if end < start:
            gaps.append((end, start))
        end = max(end, stop)
    return gaps if details else []


def _without(message: Message, unlearnt: dict[str, list[Span]]) -> Message:
    """The message without the fields whose characters are all in ``unlearnt``."""
    sizes = {name: sum(stop - start for start, stop in x) for name, x in unlearnt.items()}
    return {name: x for name, x in message.items() if name not in sizes or sizes[name] < len(x)}


def _is_empty(message: Message) -> bool:
    values = (x for name, x in message.items() if name not in ("role", "name"))
    return not any(x.strip() if isinstance(x, str) else x for x in values)


def _is_parts(value: Any) -> TypeGuard[list[Any]]:
    """Checks whether content is a list of parts: strings, or mappings with a ``type``."""
    return isinstance(value, list) and all(
        isinstance(x, str) or (isinstance(x, Mapping) and "type" in x) for x in value
    )


def _joined(parts: list[Any], unlearnt: dict[str, list[Span]], where: str) -> Message:
    """Joins content parts into text and reasoning, and adds the masked ranges to ``unlearnt``."""
    texts: dict[str, list[str]] = {"content": []}
    sizes = {"content": 0, "reasoning_content": 0}
    for given in parts:
        part = {"type": "text", "text": given} if isinstance(given, str) else dict(given)
        if part["type"] in _TEXT_PARTS:
            field, names = "content", ("text", "refusal", "value", "content")
        elif part["type"] in ("thinking", "reasoning"):
            field, names = "reasoning_content", (part["type"], "text", "value", "content")
        else:
            raise ValueError(
                f"{where} has a part of type {shown(part['type'])}, but the model reads only text; "
                "remove the part or the row."
            )
        text = next((part[name] for name in names if part.get(name) is not None), None)
        if not isinstance(text, str):
            raise ValueError(f"{where}: a part has no text: {shown(parts)}.")
        if _take_mark(part, where) is False and text:
            unlearnt.setdefault(field, []).append((sizes[field], sizes[field] + len(text)))
        texts.setdefault(field, []).append(text)
        sizes[field] += len(text)
    return {field: "".join(fragments) for field, fragments in texts.items()}


def _call(given: Any, where: str) -> dict[str, Any]:
    """Converts a tool call to OpenAI's nested form, and parses its JSON arguments."""
    call = dict(given) if isinstance(given, Mapping) else {}
    function = call.pop("function", None)
    if function is None:
        function = {k: call.pop(k) for k in ("name", "arguments", "parameters") if k in call}
    if not isinstance(function, Mapping) or not isinstance(function.get("name"), str):
        raise ValueError(f"{where}: a tool call needs the name of a function, got {shown(given)}.")
    arguments = function.get("arguments", function.get("parameters")) or {}
    arguments = parsed(arguments, where, printable(f"the arguments of {function['name']} are "))
    with contextlib.suppress(ValueError):  # some files hold JSON text within JSON text
        inner = parsed(arguments, where, "")
        arguments = inner if isinstance(inner, dict) else arguments
    return {
        "type": "function",
        **call,
        "function": {"name": function["name"], "arguments": arguments},
    }
