"""Finds the assistant's answers in a rendered conversation, to build the loss mask.

A chat template may mark answers itself, with ``{% generation %}`` tags. Otherwise two prefixes of
the conversation are rendered: the answer starts where its prompt ends, and stops where the
conversation up to this answer ends.

Many templates render a turn differently when other turns follow, so these renderings are not always
prefixes of the full text. In that case a sentinel string (a "mark") is appended to each message, to
align the two texts. A span is a ``(start, stop)`` range of characters. The *parts* of an answer are
its reply, without the reasoning, and the names of the tools that it calls.
"""

import bisect
import functools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from jdml.models.pretrained.chat_template import Message, Rendered, Span, TemplateError

Render = Callable[[Sequence[Message], bool], str]
"""Messages, and whether to add the prompt for an answer → text."""

_MARK = re.compile(r"JDML\d+MARK")
# An unfinished tag at the end of a text, such as "<t".
_OPEN_TAG = re.compile(r"[<\[(][^\s<>\[\]()]*\Z")
_REASONING = ("reasoning_content", "thinking", "reasoning")
_THINK_TAG = re.compile(r"(</?think>)")
_MASKED_SPANS = "unlearnt"  # the field of an answer that lists its characters without loss
_ALWAYS_USED = ("role", "content", "weight", _MASKED_SPANS, "tool_calls", *_REASONING)


def has_loss(message: Message) -> bool:
    """Checks whether a message is an assistant's answer that contributes to the loss."""
    return message.get("role") == "assistant" and message.get("weight") != 0


def answer_spans(
    render: Render, messages: Sequence[Message], whole: Rendered, ends: Sequence[str], header: str
) -> list[Span]:
    """Returns the spans to train on: each answer with its end token, minus its masked spans.

    Each answer is located by the first method that applies: a search for its exact text (only if
    the template has no generation tags), the generation tags, or renderings of prefixes.

    Args:
      render: runs the template.
      messages: the conversation.
      whole: the rendered conversation.
      ends: the texts of the tokens that end an answer.
      header: the template's prompt for an answer, if it is known; it saves renderings.

    Raises:
      ValueError: the template does not write an answer, or it cannot be located.
    """
    text = whole.text
    answers = [n for n, message in enumerate(messages) if message.get("role") == "assistant"]
    tagged = dict(zip(answers, whole.tagged, strict=False))
    places = _Places(render, messages, text)
    spans = []
    for n in answers:
        if not has_loss(messages[n]):
            continue
        if not whole.tagged and (span := _verbatim(text, messages, n, header, ends)):
            spans.append(span)
            continue
        is_tagged = len(whole.tagged) == len(answers) and _holds(text, tagged[n], messages[n])
        start, stop = tagged[n] if is_tagged else places.of_answer(n)
        content_end = _end_of_parts(text, (start, stop), messages[n])
        if content_end is None and _parts(messages[n]):
            what = "tool calls" if messages[n].get("tool_calls") else "text"
            raise ValueError(
                f"message {n + 1}: the chat template does not write the {what} of this answer; "
                "pass a template that does (--template)"
            )
        # Extend a span that lacks an end token, or shorten an untagged span to its first one.
        end_tokens = [
            (at, end) for end in ends if (at := text.find(end, content_end or start, stop)) >= 0
        ]
        if not end_tokens:
            stop = _with_next_end(text, stop, ends)
        elif not is_tagged:
            at, end = min(end_tokens)
            stop = at + len(end)
        # Leave a gap for each masked span.
        for gap_start, gap_end in sorted(_masked_spans(text, (start, stop), messages, n, ends)):
            # Drop trailing spaces, which share a token with the first masked word.
            if before := text[start:gap_start].rstrip():
                spans.append((start, start + len(before)))
            start = max(start, gap_end)
        spans.append((start, stop))
    return spans


def start_of_last(render: Render, messages: Sequence[Message], text: str) -> int | None:
    """Returns the offset of the last answer in ``text``; None if it cannot be located."""
    start = _Places(render, messages, text).end_of(len(messages) - 1, True)
    answer = next(iter(_parts(messages[-1])), "")
    if start is None or text.find(answer, start) >= 0:
        return start
    # Either the end of the prompt happens to match the first letters of the answer, or the template
    # has changed the answer.
    earlier = text.find(answer, max(start - len(answer), 0))
    return start if earlier < 0 else earlier


def lost_reasoning(render: Render, messages: Sequence[Message]) -> list[int]:
    """Returns the indices of earlier answers with a loss whose reasoning the template omits."""
    marked = {n: _with_marked_reasoning(x, _mark(n)) for n, x in enumerate(messages[:-1])}
    marked = {n: x for n, x in marked.items() if has_loss(x) and x is not messages[n]}
    if not marked:
        return []
    written = set(_MARK.findall(render([marked.get(n, x) for n, x in enumerate(messages)], False)))
    return [n for n in marked if _mark(n) not in written]


def writes_last_reasoning(render: Render, messages: Sequence[Message]) -> bool:
    """Whether the template writes the reasoning of the last message."""
    mark = _mark(len(messages) - 1)
    try:
        return mark in render([*messages[:-1], _with_marked_reasoning(messages[-1], mark)], False)
    except TemplateError:  # some templates need a question
        return False


def unwritten(
    text: str, template: str, messages: Sequence[Message], variables: Mapping[str, Any]
) -> Iterator[str]:
    """Yields a description of each part of the conversation that the template omitted."""
    for message in messages:
        content = message.get("content")
        if isinstance(content, str):
            reasoning, _, content = content.rpartition("</think>")
            if not _occurs(content, text):
                yield f"the content of {message.get('role')} messages"
            reasoning = next(filter(None, map(message.get, _REASONING)), reasoning)
            if has_loss(message) and not _occurs(str(reasoning).replace("<think>", ""), text):
                yield "reasoning"
        if message.get("tool_calls") and "tool_calls" not in template:
            yield "tool calls"
        for name, value in message.items():
            if name not in _ALWAYS_USED and value is not None and name not in template:
                yield f"the field {name} of messages"
    yield from (name for name in variables if name not in template)


def _verbatim(
    text: str, messages: Sequence[Message], n: int, header: str, ends: Sequence[str]
) -> Span | None:
    """Returns the span of answer ``n`` without rendering again, or None if that is not possible.

    The answer must be unique, and appear unchanged between ``header`` and an end token.
    """
    content = messages[n].get("content")
    if not header or not isinstance(content, str) or messages[n].keys() != {"role", "content"}:
        return None
    if sum(content.strip() in str(message.get("content")) for message in messages) > 1:
        return None
    for turn in (header + form + end for form in (content, content.strip()) for end in ends):
        if (start := text.find(turn)) >= 0:
            return start + len(header), start + len(turn)
    return None


def _masked_spans(
    text: str, span: Span, messages: Sequence[Message], n: int, ends: Sequence[str]
) -> Iterator[Span]:
    """Yields the masked spans of answer ``n`` as offsets in ``text``; ``span`` is the answer."""
    message, (cursor, stop) = messages[n], span
    if not message.get(_MASKED_SPANS):
        return
    stop -= next((len(end) for end in ends if text.endswith(end, cursor, stop)), 0)
    # Templates strip the segments between think tags, and may omit all but the last, which is the
    # reply. Locate the reply first, so that none of its words is mistaken for reasoning.
    reply = _THINK_TAG.split(message["content"])[-1].strip()
    find = text.find if message.get("tool_calls") else text.rfind  # calls follow the text
    tag = text.rfind("</think>", cursor, stop)
    reply_at = find(reply, cursor if tag < 0 else tag + len("</think>"), stop) if reply else stop
    if reply_at < 0:
        raise ValueError(
            f"message {n + 1}: the chat template changes this answer, so its parts that are not to "
            "be learned cannot be located; mark the whole answer, or pass another template "
            "(--template)"
        )
    # Masked spans are given as offsets in a field of the message. Locate each of the field's
    # segments in the text, and use these anchors to translate the offsets.
    for field in ("reasoning_content", "content"):
        segments, offset = _THINK_TAG.split(message.get(field) or ""), 0
        field_starts, text_starts = [], []
        for number, segment in enumerate(segments, 1):
            core, is_reply = segment.strip(), field == "content" and number == len(segments)
            if core and (found := reply_at if is_reply else text.find(core, cursor, reply_at)) >= 0:
                field_starts.append(offset + segment.index(core))
                text_starts.append(found)
                cursor = found + len(core)
            offset += len(segment)
        text_starts.append(cursor)
        for bounds in message[_MASKED_SPANS].get(field, ()) if field_starts else ():
            first, end = (_place_of(x, field_starts, text_starts) for x in bounds)
            if first < end:
                yield first, end


def _place_of(offset: int, offsets: list[int], places: list[int]) -> int:
    """Maps an offset in a message's field to an offset in the rendered text.

    Args:
      offset: the offset to map.
      offsets: the start of each segment in the field.
      places: the start of each segment in the rendered text, followed by the end of the last one.
    """
    n = bisect.bisect_right(offsets, offset) - 1
    return places[0] if n < 0 else min(places[n] + offset - offsets[n], places[n + 1])


class _Places:
    """Locates message boundaries in the text of a conversation by rendering its prefixes."""

    def __init__(self, render: Render, messages: Sequence[Message], text: str) -> None:
        self._render, self._messages, self._text = render, messages, text

    def of_answer(self, n: int) -> Span:
        """Returns the span of the answer at index ``n``."""
        start, stop = self.end_of(n, True), self.end_of(n + 1, False)
        parts = _parts(self._messages[n])
        if start is None and stop is not None and parts:  # the template has no prompt for it
            first = self._text.rfind(parts[0], 0, stop)
            start = first if first >= 0 else None
        if start is None or stop is None or stop < start:
            raise ValueError(
                f"message {n + 1}: this answer cannot be located in the text of the chat template; "
                "pass a template (--template) that encloses answers in {% generation %} and "
                "{% endgeneration %}"
            )
        return start, stop

    def end_of(self, number: int, answer_follows: bool) -> int | None:
        """Returns the offset at which the first ``number`` messages end; None if unknown.

        With ``answer_follows``, the offset is after the generation prompt for the next answer.
        """
        if number == len(self._messages):
            return len(self._text)
        try:
            prefix = self._render(self._messages[:number], answer_follows)
            if self._text.startswith(prefix):
                return len(prefix)
            marked, whole = self._marked
            prefix = self._render(marked[:number], answer_follows)
        except TemplateError:  # some templates need a question, or at least one message
            return None
        # Align the two renderings at the last mark that both contain. The boundary is where they
        # stop agreeing after this mark.
        for n in reversed(range(number)):
            mark_in_prefix, mark_in_whole = prefix.find(_mark(n)), whole.find(_mark(n))
            if mark_in_prefix >= 0 and mark_in_whole >= 0:
                common = _common_start(prefix[mark_in_prefix:], whole[mark_in_whole:])
                # Different tags may start alike, as <think> and <tool_call> do; drop the "<t".
                if answer_follows and common != prefix[mark_in_prefix:]:
                    common = _OPEN_TAG.sub("", common)
                before = _MARK.sub("", whole[:mark_in_whole] + common)
                return len(before) if self._text.startswith(before) else None
        return None

    @functools.cached_property
    def _marked(self) -> tuple[list[Message], str]:
        marked = [_with_mark(message, _mark(n)) for n, message in enumerate(self._messages)]
        return marked, self._render(marked, False)


def _common_start(one: str, other: str) -> str:
    differences = (n for n, (x, y) in enumerate(zip(one, other, strict=False)) if x != y)
    return one[: next(differences, len(other))]


def _mark(n: int) -> str:
    return f"JDML{n}MARK"


def _with_mark(message: Message, mark: str) -> Message:
    """The message with a mark at the end of its last tool call's name, or else of its content."""
    if calls := message.get("tool_calls"):
        function = calls[-1].get("function", calls[-1])
        named = {**function, "name": f"{function.get('name')}{mark}"}
        last = {**calls[-1], "function": named} if "function" in calls[-1] else named
        return {**message, "tool_calls": [*calls[:-1], last]}
    content = message.get("content")
    if not isinstance(content, str) or not content.strip():
        return message
    # Insert the mark before closing tags and spaces, which templates test for and remove.
    end = len(re.sub(r"</tool_response>$", "", content.rstrip()).rstrip())
    return {**message, "content": content[:end] + mark + content[end:]}


def _with_marked_reasoning(message: Message, mark: str) -> Message:
    """The message with a mark at the end of its reasoning; itself if it has none."""
    names = [x for x in _REASONING if isinstance(message.get(x), str) and message[x].strip()]
    if names:
        return {**message, **{name: message[name] + mark for name in names}}
    content = message.get("content")
    thought, tag, reply = content.partition("</think>") if isinstance(content, str) else ("",) * 3
    if not tag or not thought.replace("<think>", "").strip():
        return message
    return {**message, "content": thought + mark + tag + reply}


def _parts(message: Message) -> list[str]:
    """The content of an answer without its reasoning, and the names of the tools that it calls."""
    content = message.get("content")
    reply = content.rpartition("</think>")[2].strip() if isinstance(content, str) else ""
    names = [call.get("function", call).get("name") for call in message.get("tool_calls") or ()]
    return [part for part in (reply, *names) if part]


def _end_of_parts(text: str, span: Span, message: Message) -> int | None:
    """The end of the last part of an answer that the span contains; None if it contains none."""
    (start, stop), end = span, None
    for part in _parts(message):
        # A template may escape or replace some characters, but then it still writes the last word.
        for form in (part, *re.findall(r"\w+", part[-40:])[-1:]):
            if (at := text.find(form, end or start, stop)) >= 0:
                end = at + len(form)
                break
    return end


def _holds(text: str, span: Span, message: Message) -> bool:
    """Checks whether a tagged span contains the answer; tags inside macros get wrong offsets."""
    parts = _parts(message)
    return not parts or any(text.find(part, *span) >= 0 for part in parts)


def _with_next_end(text: str, stop: int, ends: Sequence[str]) -> int:
    """Returns ``stop``, advanced past an end token if one follows after optional whitespace."""
    after = stop + len(text[stop : stop + 8]) - len(text[stop : stop + 8].lstrip())
    return next((after + len(end) for end in ends if text.startswith(end, after)), stop)


def _occurs(part: str, text: str) -> bool:
    part = part.strip()
    return part in text or json.dumps(part, ensure_ascii=False)[1:-1] in text
