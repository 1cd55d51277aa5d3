"""Detects the format of a dataset row from its columns, and converts the row to a document.

``read_documents`` calls this for every row. A *form* is one supported schema, such as a
conversation, a question with its answer, plain text, a preference pair or token ids. Each has a
function in ``_FORMS``, which returns None if the row does not match.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from jdml.runtime.printable import printable
from jdml.text.contents import Messages, Pair, Tokenized
from jdml.text.messages import (
    Message,
    check_messages,
    has_new_rule,
    has_new_spelling,
    is_message,
    make_message,
    messages_in_json,
    parse_bool,
    parse_messages,
    parse_tools,
    parsed,
    shown,
)
from jdml.text.services import PAIRS
from jdml.text.summary import Summary
from jdml.text.tables import TextRow, as_list, check_depth

Content = str | Messages | Pair | Tokenized

CONVERSATIONS = ("messages", "conversations", "conversation")
QUESTIONS = {  # column of the question: columns that may hold its answer
    "prompt": ("completion", "response", "answer"),
    "instruction": ("output", "response"),
    "question": ("answer", "response"),
}
TEXTS = ("text", "content", "document", "body")

_QUESTION_COLUMNS = (*QUESTIONS, "query", "input")
_CHOSEN, _REJECTED = ("chosen", "preferred_output"), ("rejected", "non_preferred_output")
_ANSWERS = ("completion", "output", "response", "answer", *_CHOSEN, "completions")
_SYSTEM = ("system", "system_prompt", "systeminstruction", "system_instruction")
_MASKS = ("completion_mask", "assistant_masks", "attention_mask")
_FURTHER = ("context", "history", "tools", "functions", "documents", "chat_template_kwargs")
KNOWN = (
    *(*CONVERSATIONS, *TEXTS, *_QUESTION_COLUMNS, *_ANSWERS, *_REJECTED, *_SYSTEM, *_FURTHER),
    *("label", "labels", "kto_tag", "weight", "input_ids", *_MASKS),
)
"""The columns that have a meaning."""

# Columns that are counted without a warning if they are not used.
_MINOR = ("", "id", "idx", "index", "uuid", "__index_level_0__", "text", "schemaversion")
# Matches the start of a list of messages in JSON or Python syntax, such as [{"role".
_BEGINS_MESSAGES = re.compile(r"""\s*\[\s*\{\s*['"](role|from|content)['"]""")


class FormatDetector:
    """Detects a row's form and converts it; the arguments are those of ``read_documents``."""

    def __init__(
        self, column: str | None, columns: Mapping[str, str] | None, summary: Summary
    ) -> None:
        self.column, self.summary = column, summary
        # Maps a name in KNOWN to the dataset's column that the user has assigned to it.
        self.columns = {_plain(name): own for name, own in (columns or {}).items()}
        if unknown := [name for name in self.columns if name not in KNOWN]:
            raise ValueError(
                f"{unknown[0]!r} has no meaning as a column; map one of {', '.join(KNOWN)} to "
                "your column (--columns prompt=problem)."
            )
        if column is not None and self.columns:
            raise ValueError(
                "name one column (--column) or several (--columns), not both; the latter can name "
                "text or messages too."
            )
        # The forms of the columns that the user has named come first.
        ordered = sorted(_FORMS, key=lambda form: self.columns.keys().isdisjoint(form[0]))
        self._forms = [form for _, form in ordered]

    def num_known(self, names: Iterable[str]) -> int:
        """Counts the columns that make a document: 2 for a pair, 1, or 0 if none is recognized."""
        present = set(map(_plain, names))
        if named := {_plain(x) for x in (self.column, *self.columns.values()) if x is not None}:
            return len(named) if named <= present else 0
        return (
            2
            if any(map(present.issuperset, PAIRS))
            else _count_standard_columns(present) or int("contents" in present)
        )

    def content(self, given: Any, where: str) -> Content | None:
        """Returns the document of a row, or None if the row is left out.

        The row is converted by the first matching form, or from ``column`` if that is set. It is
        left out if it is empty, incomplete or marked as unwanted. The summary counts such rows and
        unused columns. ``where`` is the row's location, for messages.
        """
        if isinstance(given, str):
            return given or self._left_out("empty rows", where, expected=True)
        if not isinstance(given, Mapping):
            raise ValueError(f"{where}: expected an object with named fields, got {shown(given)}.")
        check_depth(given, where)
        if all(map(_is_empty, given.values())):
            return self._left_out("empty rows", where, expected=True)
        row = _Row(given, self.columns, where)
        content = self._convert_by_form(row) if self.column is None else _named(row, self.column)
        if content is None:
            return self._left_out("rows without text, question or answer", where)
        is_unwanted = _is_unwanted(row, content)
        if isinstance(content, Messages):
            if not is_unwanted:
                check_messages(content, lambda what: self.summary.note(what, where))
            if row.has_messages_as_text or has_new_rule(row.peek(*CONVERSATIONS), content):
                self.summary.note_new_rule(3)
            # Arguments, schemas and Gemini's name of the system prompt were once not converted.
            has_tools = "tools" in content.variables or any("tool_calls" in x for x in content)
            if has_tools or row.has("systeminstruction", "system_instruction"):
                self.summary.note_new_rule(4)
        if any(has_new_spelling(row.peek(name)) for name in ("weight", "kto_tag", "label")):
            self.summary.note_new_rule(6)
        if is_unwanted:
            return self._left_out("rows that are marked as unwanted", where, expected=True)
        if isinstance(content, Messages) and self._is_rejected_by_label(row):
            return self._left_out("rows whose label is false", where, "label" in self.columns)
        if isinstance(content, Messages) and _has_no_wanted_answer(content):
            return self._left_out("rows without text, question or answer", where)
        if row.has_messages_as_text:
            self.summary.note("rows with messages as JSON text, which stay text", where)
        if row.take(*_REJECTED) is not None:
            self.summary.note("rejected answers, left out", where, expected=True)
        for name, value in given.items():
            if name not in row.used and not _is_empty(value):
                is_minor = self.column is not None or _plain(name) in _MINOR
                self.summary.note(f"rows with the unused column {name}", where, expected=is_minor)
        return content

    def _is_rejected_by_label(self, row: _Row) -> bool:
        """Checks for a false ``label``, which rejects an answer in TRL; numbers may be classes."""
        label = row.peek("label")
        if _plain(label) in ("true", "false") or "label" in self.columns:
            return parse_bool(label) is not None and not parse_bool(row.take("label"))
        if parse_bool(label) is False:
            what = "rows with the label 0, learnt (--columns weight=label leaves them out)"
            self.summary.note(what, row.where)
            self.summary.note_new_rule(4)
        return False

    def _convert_by_form(self, row: _Row) -> Content | None:
        """Converts by the first matching form; returns None if known columns lack values."""
        for form in self._forms:
            row.used.clear()
            if (content := form(row)) is not None:
                return content
        if _count_standard_columns(row.names):
            return None
        if row.has(*_QUESTION_COLUMNS):
            raise ValueError(
                f"{row.where}: the columns {row} hold a question, but none has a known name for "
                "its answer; name it (--columns completion=NAME)."
            )
        raise ValueError(
            f"{row.where}: found no text, conversation or question in the columns ({row}); name "
            "the one with the text (--column NAME), or those with question and answer (--columns "
            "question=NAME answer=NAME)."
        )

    def _left_out(self, what: str, where: str, expected: bool = False) -> Content | None:
        self.summary.note(f"{what}, left out", where, expected=expected)
        return None


class _Row:
    """The columns of a row by their known names, in any letter case; records which are used."""

    def __init__(self, given: Mapping[Any, Any], columns: Mapping[str, str], where: str) -> None:
        self.where = where
        # The keys of ``given`` that ``take`` has consumed; ``peek`` consumes nothing.
        self.used: set[Any] = set()
        self.holds_only_text = isinstance(given, TextRow)  # lists can only be JSON text
        self.has_messages_as_text = False  # set if messages in JSON are left as plain text
        self._given, self._named = given, columns
        # Maps each name under which a column can be looked up to its key in ``given``.
        self._keys = {_plain(key): key for key in given} | {key: key for key in given}
        if columns:
            named = {name: self.key_of(own) for name, own in columns.items()}
            self._keys = {k: x for k, x in self._keys.items() if x not in named.values()} | named
        # Accept the names of other services only without standard columns, beside which they may
        # mean other things.
        if not _count_standard_columns(self.names):
            for asked, answer in filter(self.names.issuperset, PAIRS):
                self._keys |= {"question": self._keys[asked], "answer": self._keys[answer]}
            if isinstance(self.peek("contents"), list):
                self._keys["messages"] = self._keys["contents"]

    @property
    def names(self) -> set[str]:
        return set(self._keys)

    def __str__(self) -> str:
        return printable(", ".join(map(str, self._given)))

    def key_of(self, column: str) -> Any:
        """The key of a column that the user has named."""
        key = self._keys.get(column, self._keys.get(_plain(column)))
        if key is None:
            raise ValueError(f"{self.where}: there is no column {column!r}; it has {self}.")
        return key

    def has(self, *names: str) -> bool:
        return any(name in self._keys for name in names)

    def first(self, *names: str) -> str | None:
        """The first of these columns that is not empty; one named by the user hides the rest."""
        for name in [x for x in names if x in self._named] or names:
            if name in self._keys and not _is_empty(self._given[self._keys[name]]):
                return name
        return None

    def peek(self, *names: str) -> Any:
        name = self.first(*names)
        return None if name is None else self._given[self._keys[name]]

    def take(self, *names: str) -> Any:
        """Returns the value of the first non-empty column, and marks that column as used."""
        if (name := self.first(*names)) is not None:
            self.used.add(self._keys[name])
        return self.peek(*names)

    def text(self, *names: str) -> str:
        """A column as text: numbers are written out, and the texts of a list are joined."""
        value = self.take(*names)
        if isinstance(value, list) and all(isinstance(x, str) for x in value):
            return "\n\n".join(value)
        parts = value.get("parts") if isinstance(value, Mapping) else value
        if names == _SYSTEM and _is_list_of_objects(parts):
            return parse_messages([{"parts": parts}], self.where)[0]["content"]
        if isinstance(value, (str, int, float)) or value is None:
            return "" if value is None else str(value)
        raise ValueError(
            f"{self.where}: expected text for {self.first(*names)}, got {shown(value)}."
        )

    def holds_list_as_text(self, name: str) -> bool:
        """Whether a column is the JSON text of a list of messages."""
        value = self.peek(name)
        return isinstance(value, str) and isinstance(messages_in_json(value), list)

    def turns(self, *names: str, in_text: bool = True) -> list[Message] | None:
        """Parses a column as messages, or returns None. ``in_text`` also accepts a JSON string."""
        value = self.peek(*names)
        if isinstance(value, str) and in_text:
            value = messages_in_json(value)
            check_depth(value, self.where)
        if not is_message(value[0] if isinstance(value, list) and value else value):
            return None
        self.take(*names)
        return parse_messages(as_list(value), self.where)


def _count_standard_columns(names: set[str]) -> int:
    """Returns 2 for question and answer columns, 1 for a column with a whole document, else 0."""
    if names.intersection(_QUESTION_COLUMNS) and names.intersection(_ANSWERS):
        return 2
    return int(not names.isdisjoint((*CONVERSATIONS, *TEXTS, *_CHOSEN, "input_ids")))


def _named(row: _Row, column: str) -> Content | None:
    """Converts the single column that the user has selected."""
    name = row.key_of(column)
    value = row.take(name)
    if isinstance(value, str) and not row.holds_list_as_text(name):
        if _BEGINS_MESSAGES.match(value):  # Malformed messages raise instead of being read as text.
            parsed(value, row.where, "its conversation is ")
        return value.strip()
    return (
        None if value is None else _with_system_and_variables(row, parse_messages(value, row.where))
    )


def _conversation(row: _Row) -> Content | None:
    if (value := row.take(*CONVERSATIONS)) is None:
        return None
    messages = parse_messages(value, row.where)
    if _is_list_of_objects(value) and value[0].keys() == {"author", "content"}:  # Vertex AI's chats
        messages[:0] = [make_message("system", row.text("context"))] if row.first("context") else []
    if messages and messages[-1]["role"] != "assistant" and row.first(*_CHOSEN):
        answer = row.turns(*_CHOSEN) or [make_message("assistant", row.text(*_CHOSEN))]
        messages = [*_exclude_from_loss(messages), *answer]
    return _with_system_and_variables(row, messages) if messages else None


def _standard_question(row: _Row) -> Content | None:
    """Converts a row whose question and answer columns are paired in ``QUESTIONS``."""
    for asked, answers in QUESTIONS.items():
        if row.first(asked) and row.first(*answers):
            return _question(row, [asked], answers)
    return None


def _question(
    row: _Row, asked: Sequence[str] = _QUESTION_COLUMNS, answers: Sequence[str] = _ANSWERS
) -> Content | None:
    """Converts a question and its answer to a conversation; returns None if either is missing.

    Each is read from the first non-empty column of ``asked`` or ``answers``. The cases, in order:

    1. The question is a request object with ``messages``, to which the answer is appended.
    2. The chosen answer is a full conversation, so the question is not needed.
    3. Each side is messages or text, and the result is history + question + answer.
    """
    question_name, answer_name = row.first(*asked), row.first(*answers)
    if question_name is None or answer_name is None:
        return None
    request = row.peek(question_name)
    if isinstance(request, Mapping) and "messages" in request:  # OpenAI's form for preferences
        answer = parse_messages(row.take(answer_name), row.where)
        prompt = parse_messages(row.take(question_name)["messages"], row.where)
        return _with_system_and_variables(
            row, [*_exclude_from_loss(prompt), *answer], request.get("tools")
        )
    # A task may be about JSON, so a text stays a text. It stands for messages only if the other
    # side is messages too, or if it is the question in a table that cannot hold lists.
    question_is_json, answer_is_json = (
        row.holds_list_as_text(question_name),
        row.holds_list_as_text(answer_name),
    )
    answer_is_list = isinstance(row.peek(answer_name), list)
    question_turns = row.turns(
        question_name,
        in_text=question_is_json and (answer_is_json or answer_is_list or row.holds_only_text),
    )
    in_text = answer_is_json and (question_turns is not None or answer_name in _CHOSEN)
    answer_turns = row.turns(answer_name, in_text=in_text)
    row.has_messages_as_text = (question_is_json and not question_turns) or (
        answer_is_json and not answer_turns
    )
    if answer_turns and answer_name in _CHOSEN and answer_turns[0]["role"] != "assistant":
        row.take(question_name)  # the preferred conversation repeats the prompt
        return _preferred(row)
    text = ""
    if question_turns is None:
        question_columns = dict.fromkeys((question_name, "input", "context"))
        text = "\n\n".join(filter(None, map(row.text, question_columns)))
    reply = "" if answer_turns else row.text(answer_name)
    prompt, history = (
        _exclude_from_loss(question_turns or [make_message("user", text)]),
        _history(row),
    )
    messages = _with_system_and_variables(
        row, [*history, *prompt, *(answer_turns or [make_message("assistant", reply)])]
    )
    # Only a single question and answer can also be learned without a chat template.
    if not (question_turns or answer_turns or history or messages.variables):
        needs_no_separator = question_name == "prompt" or text[-1:].isspace() or reply[:1].isspace()
        text = "\n\n".join(filter(None, [row.text(*_SYSTEM), text]))
        messages.pair = Pair(text if needs_no_separator else text + "\n", reply)
    return messages


def _preferred(row: _Row) -> Content | None:
    """The preferred one of two conversations or texts that begin with the same prompt."""
    if row.first(*_CHOSEN) is None or (row.has(*_QUESTION_COLUMNS) and not row.used):
        return None
    if chosen := row.turns(*_CHOSEN):
        last = max((n for n, x in enumerate(chosen) if x["role"] == "user"), default=0)
        return _with_system_and_variables(row, [*_exclude_from_loss(chosen[:last]), *chosen[last:]])
    text, other = row.text(*_CHOSEN), row.text(*_REJECTED)
    # The prompt is the common prefix of both texts, shortened to a word boundary.
    end = next((n for n, x in enumerate(text) if x != other[n : n + 1]), len(text))
    end = max(text.rfind(" ", 0, end + 1), text.rfind("\n", 0, end + 1), 0)
    return Pair(text[:end], text[end:])


def _text(row: _Row) -> Content | None:
    value = row.take(*TEXTS)
    if value is not None and not isinstance(value, str):
        raise ValueError(f"{row.where}: expected text for {row.first(*TEXTS)}, got {shown(value)}.")
    return value and value.strip()


def _tokenized(row: _Row) -> Content | None:
    if row.first("input_ids") is None:
        return None
    names = [name for name in ("input_ids", "labels", *_MASKS) if row.first(name)]
    lists = {name: parsed(row.take(name), row.where, f"{name} is ") for name in names}
    ids = lists["input_ids"]
    for name, values in lists.items():
        is_list = isinstance(values, list) and all(isinstance(x, int) for x in values)
        has_ids = is_list and bool(values) and len(values) == len(ids)
        if not has_ids or not 0 <= min(ids) <= max(ids) < 2**31:
            raise ValueError(
                f"{row.where}: expected an integer for each token in {name}, got {shown(values)}."
            )
    # By Hugging Face's convention, the label -100 excludes a token from the loss.
    labels = lists.get("labels", ids)
    if any(label not in (-100, n) for label, n in zip(labels, ids, strict=True)):
        raise ValueError(f"{row.where}: each of the labels must be -100 or equal to its input id.")
    masks = [[x != -100 for x in labels], *(lists[name] for name in _MASKS if name in lists)]
    kept = [n for n, x in enumerate(lists.get("attention_mask", [1] * len(ids))) if x]
    return Tokenized([ids[n] for n in kept], [all(mask[n] for mask in masks) for n in kept])


_FORMS: list[tuple[Sequence[str], Callable[[_Row], Content | None]]] = [
    (CONVERSATIONS, _conversation),
    ((), _standard_question),
    (TEXTS, _text),
    ((*_QUESTION_COLUMNS[:-1], *_ANSWERS), _question),
    ((), _preferred),
    (("input_ids",), _tokenized),
]
"""The forms in the order of their precedence, each with the columns that select it by name."""


def _with_system_and_variables(row: _Row, messages: list[Message], tools: Any = None) -> Messages:
    """The conversation with the row's system prompt, and with its variables for the template."""
    if not messages or messages[0]["role"] not in ("system", "developer"):
        if system := row.text(*_SYSTEM):
            messages = [make_message("system", system), *messages]
    elif row.peek(*_SYSTEM) == messages[0]["content"]:
        row.take(*_SYSTEM)
    variables = parsed(row.take("chat_template_kwargs") or {}, row.where, "its options are ")
    if not isinstance(variables, Mapping):
        raise ValueError(
            f"{row.where}: expected an object for chat_template_kwargs, got {shown(variables)}."
        )
    more = {
        "tools": parse_tools(tools or row.take("tools", "functions", "toolconfig"), row.where),
        "documents": row.take("documents") if _is_list_of_objects(row.peek("documents")) else None,
    }
    return Messages(messages, {**variables, **{name: x for name, x in more.items() if x}})


def _history(row: _Row) -> list[Message]:
    """Earlier turns: messages, or Alpaca's pairs of question and answer."""
    if turns := row.turns("history"):
        return turns
    pairs = parsed(row.take("history") or [], row.where, "its history is ")
    if not isinstance(pairs, list) or not all(isinstance(x, list) and len(x) == 2 for x in pairs):
        raise ValueError(
            f"{row.where}: expected pairs of question and answer for history, got {shown(pairs)}."
        )
    turns = [
        make_message(*x) for pair in pairs for x in zip(("user", "assistant"), pair, strict=True)
    ]
    return parse_messages(turns, row.where)


def _is_unwanted(row: _Row, content: Content) -> bool:
    """Whether a mark or weight says that nothing of the row is to be learned."""
    marks = ["weight"]
    if isinstance(content, Messages):
        if _has_no_wanted_answer(content):
            return True
        marks.append("kto_tag")
        if row.first("completions") and isinstance(row.peek("labels"), list):  # one for each step
            return not all(row.take("labels"))
    parsed_marks = {name: parse_bool(row.peek(name)) for name in marks}
    for name, mark in parsed_marks.items():
        if mark is not None:
            row.take(name)
    return False in parsed_marks.values()


def _exclude_from_loss(messages: list[Message]) -> list[Message]:
    """Returns the messages with the assistant's turns excluded from the loss."""
    return [x | {"weight": 0} if x["role"] == "assistant" else x for x in messages]


def _has_no_wanted_answer(messages: Messages) -> bool:
    answers = [message for message in messages if message["role"] == "assistant"]
    return bool(answers) and all(message.get("weight") == 0 for message in answers)


def _is_list_of_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(x, Mapping) for x in value)


def _plain(name: Any) -> str:
    return str(name).strip().lower()


def _is_empty(value: Any) -> bool:
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or (isinstance(value, (list, dict)) and not value)
