"""The tokenizer of a pretrained model: converts texts and conversations to ids, and back.

``tokenizer_files`` reads it with ``transformers``; ``conversations`` applies its chat template.

A *marked* text comes with the character spans of the answers, on which the loss is computed. Long
texts are tokenized in *fragments*: chunks that each begin with the end of the previous chunk.
"""

import bisect
import dataclasses
import datetime
import functools
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from jdml.models.pretrained import tokenizer_files
from jdml.models.pretrained.chat_template import Message, Span, TemplateError
from jdml.models.pretrained.companions import ids_of
from jdml.models.pretrained.conversations import Chat, MarkedText
from jdml.models.pretrained.fragments import Fragment, fragments
from jdml.runtime.storage import as_epath
from jdml.weight_files.folder import GENERATION, TEMPLATE
from jdml.weight_files.hub import local_path

Ids = npt.NDArray[np.int32]

_FINGERPRINT_VERSION = 2  # another value makes every run prepare its text again
_AT_ONCE = 1 << 18  # characters per batch; the tokenizer needs hundreds of bytes per token


class Conversation(NamedTuple):
    """A tokenized conversation for training.

    ``ids``: int32 [seq]; ``is_answer``: bool [seq], whether a token is part of an answer of the
    assistant, including the end of its turn. The loss is computed for these tokens.
    """

    ids: Ids
    is_answer: npt.NDArray[np.bool_]


@dataclasses.dataclass(frozen=True)
class Tokenizer:
    """A tokenizer; create it with ``load_tokenizer``.

    Attributes:
      model: a tokenizer of the package ``tokenizers``.
      template: the Jinja template for conversations; None if the model has none.
      tokens: the text of special tokens, by name, such as ``eos_token``.
      stop: ids that end an answer, according to the model's files.
      tool_template: the template for conversations with tools, if the model has a separate one.
      date: the day that a template writes as today; None reads the clock.
      generation: the fields of the model's ``generation_config.json``.
    """

    model: Any
    template: str | None
    tokens: dict[str, str]
    stop: tuple[int, ...]
    tool_template: str | None = None
    date: datetime.date | None = None
    generation: dict[str, Any] = dataclasses.field(default_factory=dict)

    @property
    def vocab_size(self) -> int:
        """Number of ids, including added tokens."""
        return self.model.get_vocab_size(with_added_tokens=True)

    @property
    def writes_date(self) -> bool:
        """Whether the template's text depends on the day."""
        return any("strftime_now" in (x or "") for x in (self.template, self.tool_template))

    @functools.cached_property
    def end_of_turn(self) -> int | None:
        """The id with which the template ends an answer; None if it writes no special token.

        A base model that is trained on conversations learns to write it, but may not ``stop`` at
        it; see :meth:`files`.
        """
        if self.template is None:
            return None
        # Render a dummy conversation to see which ids follow an answer, both when it is the final
        # turn and when another turn follows.
        probe = [("user", "Why?"), ("assistant", "Because."), ("user", "How?")]
        turns = [{"role": role, "content": content} for role, content in probe]
        try:
            texts = [self.render(turns[:n], answer_follows=False) for n in (2, 3)]
        except TemplateError:  # the template needs other messages
            return self.stop[0] if self.stop else None
        after_final, after_inner = (
            self._plain(x.partition("Because.")[2].partition("How?")[0]) for x in texts
        )
        added = self.model.get_added_tokens_decoder()
        # Prefer ids that occur in both cases. Among the candidates, prefer a stop token, then a
        # special token, then any added token that is not whitespace.
        for ids in ([n for n in after_final if n in after_inner], after_final):
            ends = [n for n in ids if n in self.stop]
            ends += [n for n in ids if n in added and added[n].special]
            ends += [n for n in ids if n in added and added[n].content.strip()]
            if ends:
                return ends[0]
        return None

    @property
    def stop_of_answers(self) -> tuple[int, ...]:
        """``stop`` and ``end_of_turn``: where a model that has learned the template stops."""
        end = self.end_of_turn
        return self.stop if end is None or end in self.stop else (*self.stop, end)

    def on(self, date: datetime.date) -> Tokenizer:
        """Returns a copy whose chat template uses ``date`` as the current date."""
        return dataclasses.replace(self, date=date)

    def fingerprint(self) -> str:
        """Hash of everything that determines the ids of a document, as 16 hex digits."""
        date = str(self.date) if self.writes_date else None
        parts = [self.model.to_str(), self.template, self.tool_template, self.tokens, self.stop]
        text = json.dumps([*parts, date, _FINGERPRINT_VERSION], sort_keys=True)
        return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()

    def encode(self, text: str) -> Ids:
        """Converts a text to ids, int32 [seq], including special tokens that the tokenizer adds."""
        return np.array(self.model.encode(text).ids, np.int32)

    def decode(self, ids: Sequence[int] | npt.NDArray[Any], *, special: bool = False) -> str:
        """Converts ids to text; ``special`` keeps the special tokens."""
        return self.model.decode([int(n) for n in ids], skip_special_tokens=not special)

    def fragments(self, blocks: Iterable[str]) -> Iterator[Fragment]:
        """Splits a long text, given in blocks, into fragments for :meth:`encode_texts`."""
        return fragments(blocks, self._plain)

    def encode_texts(self, texts: Sequence[str | Fragment]) -> list[Ids]:
        """Tokenizes texts for training, on all cores.

        A text begins with one start token, if the tokenizer adds any, and ends with one end token,
        also if it contains them already.
        """
        parts = [Fragment(text) if isinstance(text, str) else text for text in texts]
        encodings = self.model.encode_batch_fast([x.text for x in parts], add_special_tokens=False)
        encoded = []
        for part, encoding in zip(parts, encodings, strict=True):
            ids = encoding.ids[part.num_repeated :]
            start = self._missing_start(ids) if part.is_first else []
            end = self._missing_end(ids) if part.is_last else []
            encoded.append(np.array(start + ids + end, np.int32))
        return encoded

    def render(
        self, messages: Sequence[Message], *, answer_follows: bool = True, **variables: Any
    ) -> str:
        """Converts a conversation to text with the model's template.

        Args:
          messages: each with ``role`` (``"system"``, ``"user"``, ``"assistant"``) and ``content``.
          answer_follows: whether to end with the start of the assistant's turn.
          variables: additional template variables, such as ``tools`` or ``enable_thinking``.

        Raises:
          ValueError: there is no template, or it raises an error or does not end.
        """
        return self._chat(variables).text(messages, answer_follows)

    def prompt(self, messages: Sequence[Message], **variables: Any) -> Ids:
        """Converts a conversation that the assistant should answer to ids, int32 [seq]."""
        return np.array(self._plain(self.render(messages, **variables)), np.int32)

    def conversation(self, messages: Sequence[Message], **variables: Any) -> Conversation:
        """Tokenizes a whole conversation for training, and marks the assistant's answers.

        The arguments and errors are those of :meth:`mark`.
        """
        return self.encode_marked([self.mark(messages, variables)])[0]

    def mark_pair(self, prompt: str, completion: str) -> MarkedText:
        """Joins a prompt and its completion without a template, for :meth:`encode_marked`."""
        text = prompt + completion
        return MarkedText(text, [(len(prompt), len(text) + 1)], needs_start=True, needs_end=True)

    def mark(
        self,
        messages: Sequence[Message],
        variables: Mapping[str, Any] | None = None,
        on_unwritten: Callable[[str], object] | None = None,
    ) -> MarkedText:
        """Renders a conversation and finds its answers, for :meth:`encode_marked`.

        Each answer follows the prompt that the template gives for it at inference, if one text can
        hold all these prompts. Otherwise the text is that of the template, and training needs
        :meth:`mark_samples`. If the template ends turns without a special token, the end token of
        texts follows the last answer.

        Args:
          messages: as for :meth:`render`. Answers with ``"weight": 0`` are not marked, nor are the
            ranges of characters in ``"unlearnt": {"content": [(start, stop), …]}``.
          variables: as for :meth:`render`.
          on_unwritten: is called with the name of each part that the template leaves out.

        Raises:
          ValueError: there is no answer, or the template fails or does not write an answer.
        """
        return self._chat(variables).mark(messages, on_unwritten)

    def mark_samples(
        self,
        messages: Sequence[Message],
        variables: Mapping[str, Any] | None = None,
        on_unwritten: Callable[[str], object] | None = None,
    ) -> Iterator[MarkedText]:
        """As :meth:`mark`, but every answer is learned after its prompt and with its reasoning.

        Many templates write reasoning, or a thinking block, in the last turn only. An earlier
        answer is then marked not in the whole conversation, but in a further sample that ends with
        it.
        """
        return self._chat(variables).mark_samples(messages, on_unwritten)

    def encode_marked(
        self, texts: Sequence[MarkedText], *, enough: int | None = None
    ) -> list[Conversation]:
        """Tokenizes texts on all cores; a token belongs to an answer if it overlaps one.

        A very long text is tokenized in fragments, and is cut off after more than ``enough`` ids.
        """
        # Short texts are batched together; the loop takes their encodings in order.
        short = self._encodings(Fragment(x.text) for x in texts if len(x.text) <= _AT_ONCE)
        conversations = []
        for marked in texts:
            is_short = len(marked.text) <= _AT_ONCE
            parts = [next(short)] if is_short else self._encodings(self.fragments([marked.text]))
            ids, is_answer, size = [], [], 0
            for part, encoding in parts:
                text_ids, mask = self._answers_in(encoding, part, marked.spans)
                start = (
                    self._missing_start(text_ids) if marked.needs_start and part.is_first else []
                )
                end = self._missing_end(text_ids) if marked.needs_end and part.is_last else []
                ids.append(np.array(start + text_ids + end, np.int32))
                is_answer += [np.zeros(len(start), np.bool_), mask, np.ones(len(end), np.bool_)]
                size += len(text_ids)
                if enough is not None and size > enough:
                    break
            conversations.append(Conversation(np.concatenate(ids), np.concatenate(is_answer)))
        return conversations

    def files(self) -> dict[str, str]:
        """Returns the template and stop tokens as files, for ``save_pretrained(…, files=…)``.

        With them, jdml and ``transformers`` prompt a model as in its training on conversations, and
        stop where it has learned to end its turn.
        """
        files, stop = {}, self.stop_of_answers
        if self.template is not None and self.tool_template is None:
            files[TEMPLATE] = self.template
        if stop and ids_of(self.generation.get("eos_token_id")) != stop:
            # With this flag, transformers may replace the file's values by those of config.json.
            fields = {k: x for k, x in self.generation.items() if k != "_from_model_config"}
            files[GENERATION] = json.dumps(fields | {"eos_token_id": stop}, indent=2) + "\n"
        return files

    def _chat(self, variables: Mapping[str, Any] | None) -> Chat:
        return Chat(self, variables) if variables else self._plain_chat

    @functools.cached_property
    def _plain_chat(self) -> Chat:
        """The template without variables; it caches what most conversations share."""
        return Chat(self, {})

    def _encodings(self, parts: Iterable[Fragment]) -> Iterator[tuple[Fragment, Any]]:
        """Yields each fragment with its ``tokenizers.Encoding``; encodes batches on all cores."""
        batch, size = [], 0
        for part in itertools.chain(parts, [None]):  # None flushes the last batch
            if part is not None:
                batch.append(part)
                size += len(part.text)
            if part is None or size >= _AT_ONCE:
                encodings = self.model.encode_batch(
                    [x.text for x in batch], add_special_tokens=False
                )
                yield from zip(batch, encodings, strict=True)
                batch, size = [], 0

    def _answers_in(
        self, encoding: Any, part: Fragment, spans: list[Span]
    ) -> tuple[list[int], npt.NDArray[np.bool_]]:
        """Returns a fragment's ids and answer mask, without its overlap with the previous one."""
        ids, mask = encoding.ids, _in_spans(encoding, part, spans)
        # At inference the newline that ends a prompt is tokenized without the answer. Here it may
        # share a token with a newline of the answer, as in the empty thinking block of Qwen3.5.
        starts = [start - part.start for start, _ in spans]
        # Split each such token in two. Going backward keeps the earlier token indices valid.
        for boundary in reversed(starts):
            if boundary < 1 or part.text[boundary - 1 : boundary] != "\n":
                continue
            n = encoding.char_to_token(boundary)
            if n is None or n < part.num_repeated or encoding.char_to_token(boundary - 1) != n:
                continue
            first, end = encoding.token_to_chars(n)
            before, after = (
                self._plain(part.text[first:boundary]),
                self._plain(part.text[boundary:end]),
            )
            if self.decode(before + after) == self.decode([ids[n]]):  # some tokenizers add a space
                ids[n : n + 1] = before + after
                split = np.repeat([False, True], [len(before), len(after)])
                mask = np.concatenate([mask[:n], split, mask[n + 1 :]])
        return ids[part.num_repeated :], mask[part.num_repeated :]

    def _plain(self, text: str) -> list[int]:
        """Encodes a text without adding special tokens."""
        return self.model.encode(text, add_special_tokens=False).ids

    @functools.cached_property
    def _frame(self) -> tuple[list[int], list[int]]:
        """The ids that begin and end a text for training."""
        # Encode any text to see which special tokens surround it; these have no sequence id. Append
        # a stop token if they do not end with one.
        probe = self.model.encode(self.model.id_to_token(0) or "a")
        text = [n for n, sequence in enumerate(probe.sequence_ids) if sequence is not None]
        start, end = (probe.ids[: text[0]], probe.ids[text[-1] + 1 :]) if text else ([], [])
        return start, end if end and end[-1] in self.stop else [*end, *self.stop[:1]]

    def _missing_start(self, ids: list[int]) -> list[int]:
        start = self._frame[0]
        return [] if ids[: len(start)] == start else start

    def _missing_end(self, ids: list[int]) -> list[int]:
        return [] if ids and ids[-1] in self.stop else self._frame[1]


def load_tokenizer(
    path: Any,
    *,
    template: str | os.PathLike[str] | None = None,
    date: datetime.date | None = None,
) -> Tokenizer:
    """Loads the tokenizer of a model, from its folder with ``transformers``, or from a GGUF file.

    Args:
      path: as for ``load_pretrained``.
      template: a chat template instead of the model's: a file, or Jinja source; ``""`` for none.
      date: the day that the template writes as today; by default it reads the clock.

    Raises:
      ValueError: a file is missing or invalid, or has more ids than the model; names the file.
      ImportError: the package ``transformers`` is not installed.
    """
    overrides: dict[str, Any] = {"date": date}
    if template is not None:
        overrides |= {"template": tokenizer_files.read_template(template), "tool_template": None}
    path = local_path(path)
    if str(path).endswith(".gguf"):
        return Tokenizer(**tokenizer_files.read_gguf(path) | overrides)
    return Tokenizer(**tokenizer_files.read_folder(as_epath(path)) | overrides)


def _in_spans(encoding: Any, part: Fragment, spans: list[Span]) -> npt.NDArray[np.bool_]:
    """For each token of a fragment, whether it overlaps a span."""
    tokens, characters = range(len(encoding)), encoding.token_to_chars
    mask = np.zeros(len(tokens), np.bool_)
    for start, stop in spans:
        if start <= part.start + len(part.text) and stop > part.start:
            first = bisect.bisect_right(tokens, start - part.start, key=lambda n: characters(n)[1])
            end = bisect.bisect_left(tokens, stop - part.start, key=lambda n: characters(n)[0])
            mask[first:end] = True
    return mask
