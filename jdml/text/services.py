"""Converts the messages and tools of Gemini, Vertex AI, Bedrock and Anthropic to OpenAI's form.

These services store tool calls and their results among the content parts of a message. Anything
unrecognized is passed through, for ``jdml.text.messages`` to accept or reject.
"""

import json
from collections.abc import Mapping
from typing import Any

from jdml.text.tables import as_list

PAIRS = (
    *(("human", "assistant"), ("user", "assistant"), ("human", "gpt"), ("human", "bot")),
    ("input_text", "output_text"),  # Vertex AI
    ("text_input", "output"),  # Gemini's API
)
"""Further names of a question and its answer, as columns or as one entry of a conversation."""

_CALLS = ("tool_use", "toolUse", "functionCall", "function_call")
_RESULTS = ("tool_result", "toolResult", "functionResponse", "function_response")
_IDS = ("id", "tool_use_id", "toolUseId")
_MEDIA = ("image", "video", "document", "inlineData", "inline_data", "fileData", "file_data")


def openai_messages(given: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The messages for one entry of a conversation; each result of a tool becomes a message."""
    message = {str(name).lower(): x for name, x in given.items()}
    # An entry with just a question and its answer becomes two messages.
    for question, answer in PAIRS:
        if message.keys() == {question, answer}:
            turns = {"user": message[question], "assistant": message[answer]}
            return [{"role": role, "content": text} for role, text in turns.items()]
    # Normalize the field names to role and content.
    if "author" in message and not message.keys() & {"role", "from"}:
        message["role"] = message.pop("author")
    if "parts" in message and not message.keys() & {"content", "value"}:
        message["content"] = as_list(message.pop("parts"))
        message.setdefault("role", "user")
    elif message.get("role") not in ("system", "user", "assistant"):
        return [message]  # the result of a tool may be any list
    if not isinstance(message.get("content"), list):
        return [message]
    # Separate tool calls and tool results from the ordinary content.
    parts, calls, results = [], [], []
    for part in map(_typed, message["content"]):
        kind = _field(part, "type")
        if kind in _CALLS:
            arguments = _field(part, "input", "args", "arguments")
            calls.append(_given(id=_field(part, *_IDS), name=part.get("name"), arguments=arguments))
        elif kind in _RESULTS:
            content = _field(part, "content", "response") or ""
            content = list(map(_typed, content)) if isinstance(content, list) else content
            call_fields = _given(name=part.get("name"), tool_call_id=_field(part, *_IDS))
            results.append({"role": "tool", "content": content, **call_fields})
        else:
            parts.append(part)
    if results and not parts and not calls:
        return results
    return [*results, message | _given(content=parts, tool_calls=calls or None)]


def openai_functions(tool: Any) -> list[Any]:
    """The functions that one entry of ``tools`` declares, each with ``parameters``."""
    if listed := _field(tool, "functionDeclarations", "function_declarations", "tools"):
        return [function for inner in as_list(listed) for function in openai_functions(inner)]
    tool = _field(tool, "toolSpec") or tool
    names = ("input_schema", "inputSchema")
    if (schema := _field(tool, *names)) is None:
        return [tool]
    rest = {name: x for name, x in tool.items() if name not in names}
    return [rest | {"parameters": _field(schema, "json") or schema}]


def _typed(part: Any) -> Any:
    """Adds an Anthropic-style ``type`` to a content part; Gemini and Bedrock use a key instead."""
    if not isinstance(part, Mapping) or "type" in part:
        return part
    if part.get("text") is not None:
        return {**part, "type": "thinking" if part.get("thought") else "text"}
    if thoughts := _field(part.get("reasoningContent"), "reasoningText"):
        return {"type": "thinking", "text": _field(thoughts, "text")}
    if "json" in part:
        return json.dumps(part["json"], ensure_ascii=False)
    kinds = [x for x in (*_CALLS, *_RESULTS, *_MEDIA) if isinstance(part.get(x), Mapping)]
    return {**part[kinds[0]], "type": kinds[0]} if kinds else part


def _field(value: Any, *names: str) -> Any:
    """The first of these fields that an object has; None also if the value is no object."""
    found = map(value.get, names) if isinstance(value, Mapping) else ()
    return next((x for x in found if x is not None), None)


def _given(**fields: Any) -> dict[str, Any]:
    """Returns the fields that are not None."""
    return {name: x for name, x in fields.items() if x is not None}
