"""Turns a conversation into the texts on which a model is trained, with their answers marked.

``chat_template`` runs the template, and ``answers`` finds the answers in the text.

Each answer of a conversation is put after the prompt that the model gets for it at inference.
That prompt is the template's text for the earlier messages, with its generation prompt. The text of
the whole conversation need not begin with it. Gemma 4 adds an empty thinking block to the prompt
alone, Qwen3.5 removes such a block from earlier turns, and Mistral moves the system message.
"""

import functools
import itertools
import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jdml.models.pretrained import chat_template
from jdml.models.pretrained.answers import (
    Render,
    answer_spans,
    has_loss,
    lost_reasoning,
    start_of_last,
    unwritten,
    writes_last_reasoning,
)
from jdml.models.pretrained.chat_template import Message, Rendered, Span, TemplateError

# The delimiters of a thinking block, such as <think>, [THINK] and <|channel>.
_OPENS_THOUGHT = re.compile(r"<\|channel>|[<\[][\w:]*think\w*[>\]]", re.IGNORECASE)
_CLOSES_THOUGHT = re.compile(r"<channel\|>|[<\[]/[\w:]*think\w*[>\]]", re.IGNORECASE)


class Sample(NamedTuple):
    """One training example, which covers some of the answers of a conversation.

    Attributes:
      messages: the conversation or a prefix of it; the answers not covered have ``"weight": 0``.
      text: the template's text for these messages, unless ``is_joined``.
      is_joined: whether the text was concatenated from the last answer's prompt and that answer.
      follows_prompts: whether every answer with a loss follows its inference-time prompt.
    """

    messages: Sequence[Message]
    text: str
    is_joined: bool = False
    follows_prompts: bool = True


def prompted_samples(render: Render, messages: Sequence[Message], text: str) -> Iterator[Sample]:
    """Splits a conversation into examples in which answers follow their inference-time prompts.

    An answer is *misplaced* if its prompt is not a prefix of ``text``. From last to first, each
    misplaced answer is trained in the first of these texts that works:

    1. the rendering of the conversation up to that answer, if it starts with the prompt;
    2. the prompt concatenated with the answer;
    3. ``text``, like all other answers. That example then has ``follows_prompts=False``.

    Args:
      render: A function ``(messages, add_generation_prompt) -> text``.
      messages: The conversation.
      text: The rendering of the whole conversation.
    """
    # Prompts are not cached, because their total size is quadratic in the conversation's length.
    misplaced = _misplaced(render, messages, text)
    in_full_text = {n for n, message in enumerate(messages) if has_loss(message)}.difference(
        misplaced
    )
    has_misplaced, follows_prompts = bool(misplaced), True
    while misplaced:
        last = misplaced.pop()
        prefix, prompt = messages[: last + 1], render(messages[:last], True)
        prefix_text = text if len(prefix) == len(messages) else render(prefix, False)
        if prefix_text.startswith(prompt):
            # The calls of tools within one turn usually fit into the same text.
            shared = [last]
            while misplaced and prefix_text.startswith(render(messages[: misplaced[-1]], True)):
                shared.append(misplaced.pop())
            yield Sample(with_loss_on(prefix, shared), prefix_text)
        elif (joined := _after_prompt(render, prefix, prefix_text, prompt)) is not None:
            yield Sample(with_loss_on(prefix, [last]), joined, is_joined=True)
        else:  # a separate example would not match the prompt either
            in_full_text.add(last)
            follows_prompts = False
    if in_full_text or not has_misplaced:
        yield Sample(with_loss_on(messages, in_full_text), text, follows_prompts=follows_prompts)


def keeps_prompts(render: Render) -> bool:
    """Whether the text of a plain conversation begins with the prompt for each of its answers."""
    turns = [{"role": role, "content": "Hm."} for role in ["system", *2 * ["user", "assistant"]]]
    for messages in (turns, turns[1:]):
        try:
            text = render(messages, False)
        except TemplateError:  # some templates take no system message
            continue
        if _misplaced(render, messages, text):
            return False
    return True


def with_loss_on(messages: Sequence[Message], numbers: Collection[int]) -> list[Message]:
    """Returns the messages with weight 0 on all answers except those at the indices ``numbers``."""
    return [
        {**message, "weight": 0} if has_loss(message) and n not in numbers else message
        for n, message in enumerate(messages)
    ]


def _misplaced(render: Render, messages: Sequence[Message], text: str) -> list[int]:
    """Returns the indices of the answers with a loss whose prompts are not prefixes of ``text``."""
    indices = []
    for n, message in enumerate(messages):
        try:
            if n and has_loss(message) and not text.startswith(render(messages[:n], True)):
                indices.append(n)
        except TemplateError:  # some templates need a question, so there is no prompt
            continue
    return indices


def _after_prompt(
    render: Render, messages: Sequence[Message], text: str, prompt: str
) -> str | None:
    """Returns ``prompt`` followed by the last answer in ``text``; None if they are incompatible."""
    start = start_of_last(render, messages, text)
    if start is None:
        return None
    joined = prompt + text[start:]
    # An answer must neither be in a thinking block that it never closes, nor close a block that
    # the prompt has closed. Messages may mention the tags, so the count need not be 0.
    allowed_counts = _count_open_thoughts(text), _count_open_thoughts(render(messages[:-1], False))
    return joined if _count_open_thoughts(joined) in allowed_counts else None


def _count_open_thoughts(text: str) -> int:
    """Counts the thinking blocks that are opened but not closed."""
    return len(_OPENS_THOUGHT.findall(text)) - len(_CLOSES_THOUGHT.findall(text))


OnUnwritten = Callable[[str], object] | None
ChatTokenizer = Any
"""A ``Tokenizer``, whose module imports this one."""

# The Jinja tag {% generation %}, with which a template marks the answers itself.
_TAG = re.compile(r"\{%-?\s*generation\s*-?%\}")
_PLAIN_ROLES = {"developer": "system", "ipython": "tool"}
_PLAIN_FIELDS = {"role", "content", "weight"}
_READS_THINKING_PARTS = re.compile(r"""==\s*['"]thinking['"]""")


class MarkedText(NamedTuple):
    """A text, the spans of its answers, and whether it needs a start and an end token.

    ``follows_prompts``: whether each answer follows the prompt that it gets at inference.
    """

    text: str
    spans: list[Span]
    needs_start: bool
    needs_end: bool
    follows_prompts: bool = True


class Chat:
    """The chat template of a tokenizer, with values for its variables, such as ``tools``.

    ``mark_samples`` adapts the messages to the template, splits the conversation where the template
    would drop reasoning, splits it again where an answer would not follow its prompt, and finds the
    answers in each text. ``mark`` never splits. Both call ``on_unwritten``, if given, with a
    description of each part of the conversation that the template omitted.
    """

    def __init__(self, tokenizer: ChatTokenizer, variables: Mapping[str, Any]) -> None:
        template = tokenizer.tool_template if variables.get("tools") else None
        if (template := template or tokenizer.template) is None:
            raise ValueError(
                "the model has no chat template; pass one (--template), or use pairs of prompt and "
                "completion, or text"
            )
        self._tokenizer, self._template, self._variables = tokenizer, template, variables

    def text(self, messages: Sequence[Message], answer_follows: bool) -> str:
        """Renders the messages; see ``Tokenizer.render``."""
        return self._render(messages, answer_follows, tags=False).text

    def mark(self, messages: Sequence[Message], on_unwritten: OnUnwritten) -> MarkedText:
        """Renders a conversation as one text, and finds its answers; see ``Tokenizer.mark``."""
        messages, whole = self._prepared(messages)
        sample, *others = itertools.islice(self._split_by_prompts(messages, whole), 2)
        if others or len(sample.messages) < len(messages):
            sample = Sample(messages, whole.text, follows_prompts=False)
        return self._marked(sample, whole, on_unwritten)

    def mark_samples(
        self, messages: Sequence[Message], on_unwritten: OnUnwritten
    ) -> Iterator[MarkedText]:
        """Yields the training examples of a conversation; see ``Tokenizer.mark_samples``."""
        for part, whole in self._split_by_reasoning(messages):
            for sample in self._split_by_prompts(part, whole):
                yield self._marked(sample, whole, on_unwritten)

    def _render(
        self, messages: Sequence[Message], answer_follows: bool = False, tags: bool = True
    ) -> Rendered:
        tokenizer, template = self._tokenizer, self._template
        if tokenizer.date is not None and tokenizer.writes_date:
            template = chat_template.on_date(template, tokenizer.date)
        variables = {**tokenizer.tokens, **self._variables, "add_generation_prompt": answer_follows}
        if _takes_reasoning_in_parts(template):
            messages = [_with_thinking_part(message) for message in messages]
        tags = tags and _TAG.search(template) is not None
        return chat_template.render(template, messages, variables, tags=tags)

    def _prepared(self, messages: Sequence[Message]) -> tuple[list[Message], Rendered]:
        """The messages as the template takes them, and their text."""
        roles = dict.fromkeys(message.get("role") for message in messages)
        if "assistant" not in roles:
            raise ValueError(
                "the conversation has no answer; expected a message with role 'assistant', got "
                f"{', '.join(map(repr, roles)) or 'none'}"
            )
        messages = [self._adapted(message) for message in messages]
        calls = [call for message in messages for call in message.get("tool_calls") or ()]
        arguments = [call.get("function", {}).get("arguments") for call in calls]
        dict_arguments = [x for x in arguments if isinstance(x, Mapping)]
        try:
            whole = self._render(messages)
            # A dict's Python repr in the text shows that the template did not serialize it.
            if not any(x and str(x) in whole.text for x in dict_arguments):
                return messages, whole
        except TemplateError:
            if not dict_arguments:
                raise
        # The template takes the arguments of tool calls only as JSON text.
        messages = [_with_json_arguments(message) for message in messages]
        return messages, self._render(messages)

    def _adapted(self, message: Message) -> Message:
        """Replaces a role that the template lacks, or strips an end token that it would repeat."""
        role, content = message.get("role"), message.get("content")
        if role in _PLAIN_ROLES and role not in self._template:
            return {**message, "role": _PLAIN_ROLES[role]}
        adds_end = self._tokenizer.end_of_turn is not None
        if role == "assistant" and isinstance(content, str) and adds_end:
            for end in self._ends:
                if content.rstrip().endswith(end):
                    return {**message, "content": content.rstrip().removesuffix(end)}
        return message

    def _split_by_reasoning(
        self, messages: Sequence[Message]
    ) -> Iterator[tuple[list[Message], Rendered]]:
        """Yields the conversation, then prefixes for answers whose reasoning the template omits."""
        messages, whole = self._prepared(messages)
        lost_indices = lost_reasoning(self.text, messages)
        while lost_indices and writes_last_reasoning(self.text, messages[: lost_indices[-1] + 1]):
            without_lost = with_loss_on(
                messages, set(range(len(messages))).difference(lost_indices)
            )
            if any(map(has_loss, without_lost)):
                yield without_lost, whole
            messages = with_loss_on(messages[: lost_indices[-1] + 1], lost_indices)
            whole = self._render(messages)
            lost_indices = lost_reasoning(self.text, messages)
        yield messages, whole

    def _split_by_prompts(self, messages: Sequence[Message], whole: Rendered) -> Iterable[Sample]:
        # Rendering every prompt takes most of the time, and most conversations do not need it.
        is_plain = not self._variables and all(x.keys() <= _PLAIN_FIELDS for x in messages)
        if is_plain and self._keeps_prompts:
            return [Sample(messages, whole.text)]
        return prompted_samples(self.text, messages, whole.text)

    def _marked(self, sample: Sample, whole: Rendered, on_unwritten: OnUnwritten) -> MarkedText:
        """Finds the answers of a sample of the conversation whose text is ``whole``."""
        messages = sample.messages
        if sample.text != whole.text:
            has_tags = whole.tagged and not sample.is_joined
            whole = self._render(messages) if has_tags else Rendered(sample.text, [])
        header = "" if self._variables else self._header
        spans = answer_spans(self.text, messages, whole, self._ends, header)
        if on_unwritten is not None:
            lacking = unwritten(whole.text, self._template, messages, self._variables)
            for name in dict.fromkeys(lacking):
                on_unwritten(name)
        needs_end = self._tokenizer.end_of_turn is None and has_loss(messages[-1])
        if needs_end:
            # Extend the last answer past the text, to cover the end token that is still to come.
            spans[-1] = spans[-1][0], len(whole.text) + 1
        return MarkedText(whole.text, spans, False, needs_end, sample.follows_prompts)

    @functools.cached_property
    def _ends(self) -> list[str]:
        """The texts of the tokens that end an answer."""
        texts = map(self._tokenizer.model.id_to_token, self._tokenizer.stop_of_answers)
        return [text for text in texts if text]

    @functools.cached_property
    def _header(self) -> str:
        """The generation prompt that the template appends to a question; ``""`` if unknown."""
        question = [{"role": "user", "content": "Why?"}]
        try:
            without, whole = self.text(question, False), self.text(question, True)
        except ValueError:
            return ""
        return whole[len(without) :] if whole.startswith(without) else ""

    @functools.cached_property
    def _keeps_prompts(self) -> bool:
        # The output of a template that supports thinking may depend on a message's content.
        return "think" not in self._template and keeps_prompts(self.text)


@functools.lru_cache(maxsize=8)
def _takes_reasoning_in_parts(template: str) -> bool:
    """Whether a template reads reasoning only from the parts of a content, as Ministral's does."""
    return "reasoning_content" not in template and bool(_READS_THINKING_PARTS.search(template))


def _with_thinking_part(message: Message) -> Message:
    thought, reply = message.get("reasoning_content"), message.get("content") or ""
    if not thought or not isinstance(reply, str):
        return message
    parts = [{"type": "thinking", "thinking": thought}, {"type": "text", "text": reply}]
    return {**message, "content": parts}


def _with_json_arguments(message: Message) -> Message:
    def converted(call: Message) -> Message:
        arguments = call.get("function", {}).get("arguments")
        if not isinstance(arguments, Mapping):
            return call
        text = json.dumps(arguments, ensure_ascii=False)
        return {**call, "function": {**call["function"], "arguments": text}}

    calls = message.get("tool_calls")
    return {**message, "tool_calls": [converted(call) for call in calls]} if calls else message
