"""Tokenizes a stream of documents on all cores, preserving their order.

Documents are grouped into jobs of about ``JOB_SIZE`` characters, and long texts are split into
fragments. The tokenizer parallelizes a batch of texts with its own threads. Chat templates run in
Python, where threads can use only a few cores, so large sets of conversations go to a process pool.
"""

import collections
import concurrent.futures
import contextlib
import datetime
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from jdml.runtime.cluster import usable_cores
from jdml.runtime.decoding import MAX_LINE
from jdml.runtime.extras import import_optional
from jdml.runtime.printable import printable
from jdml.text.contents import Document, LongText, Messages, Pair, Tokenized
from jdml.text.summary import Summary

MaskedTokens = npt.NDArray[np.uint32]
"""Token ids whose highest bit says whether their prediction contributes to the loss."""

COUNTS = np.uint32(1 << 31)
"""The loss-mask bit of ``MaskedTokens``."""

CONVERSATIONS = "conversations"
"""The entry of a summary that counts the documents to which a chat template was applied."""
PAIRS = "pairs, joined without a template"

JOB_SIZE = 1 << 19
"""Characters in a job, roughly."""

_UNPROMPTED = (
    "conversations with an answer that is learnt after another prompt than at inference, because "
    "the template's prompt opens a thinking block and the answer has no reasoning, or the reverse "
    "(set enable_thinking in the column chat_template_kwargs, or give --template)"
)
_THINKS = re.compile(r"[<[]\W?(think|channel)", re.IGNORECASE)  # the tags around reasoning
_LONG = 1 << 16  # Texts with more characters are split into fragments.
_THREADS = 3
_JOBS_BEFORE_PROCESSES = 16  # starting them takes as long as several jobs


@runtime_checkable
class BatchEncoder(Protocol):
    """The interface of ``jdml.models.pretrained.Tokenizer``, which documents the members."""

    @property
    def template(self) -> str | None: ...
    @property
    def date(self) -> datetime.date | None: ...
    @property
    def writes_date(self) -> bool: ...
    def on(self, date: datetime.date) -> Any: ...
    def fingerprint(self) -> str: ...
    def fragments(self, blocks: Iterable[str]) -> Iterator[Any]: ...
    def encode_texts(self, texts: Sequence[Any]) -> list[npt.NDArray[np.int32]]: ...
    def encode_marked(self, texts: Sequence[Any], *, enough: int | None) -> list[Any]: ...


class TokenizedText(NamedTuple):
    """The tokens of a document, or of a fragment of a long text.

    Attributes:
      tokens: The ids with their loss-mask bits.
      where: The document's location, for messages.
      is_last: False if more fragments of the same text follow.
      is_further: Whether this is an additional sample from the same conversation as the last one.
    """

    tokens: MaskedTokens
    where: str
    is_last: bool
    is_further: bool = False


class _Part(NamedTuple):
    """A fragment of a long text, as the tokenizer has made it."""

    fragment: Any


Job = list[tuple[Any, str]]
"""A list of ``(content of a document or fragment, its location for messages)``."""
Result = tuple[list[TokenizedText], Summary]


def tokenize(
    documents: Iterable[Document],
    tokenizer: BatchEncoder,
    *,
    first_job: int = 0,
    processes: int | None = None,
    enough: int | None = None,
) -> Iterator[Result]:
    """Yields the result of each job from ``first_job`` on; the split into jobs is deterministic.

    A conversation of more than ``enough`` tokens may be cut off anywhere after them.

    ``processes`` is the size of the process pool: 0 disables it, and None chooses by the cores.
    """
    jobs = itertools.islice(_jobs(documents, tokenizer), first_job, None)
    if processes is None:
        processes = cores if (cores := usable_cores()) >= _THREADS else 0
    pending: collections.deque[concurrent.futures.Future[Result]] = collections.deque()
    with contextlib.ExitStack() as stack:
        threads = stack.enter_context(concurrent.futures.ThreadPoolExecutor(_THREADS))
        pool, num_chat_jobs = None, 0
        for job in jobs:
            # A job is classified by its first document. A conversation is a list of messages.
            is_chat = isinstance(job[0][0], list)
            num_chat_jobs += int(is_chat)
            if pool is None and processes and num_chat_jobs > _JOBS_BEFORE_PROCESSES:
                pool = _process_pool(tokenizer, processes)
                stack.callback(pool.shutdown, kill_workers=True)
            if pool is not None and is_chat:
                pending.append(pool.submit(_run_in_process, job, enough))
            else:
                pending.append(threads.submit(_run, tokenizer, job, enough))
            max_pending = 2 * processes if pool is not None and is_chat else _THREADS
            while len(pending) >= max_pending:
                yield _result(pending.popleft())
        while pending:
            yield _result(pending.popleft())


def _jobs(documents: Iterable[Document], tokenizer: Any) -> Iterator[Job]:
    job: Job = []
    size = 0
    for content, where in documents:
        for part, num_characters in _parts(content, tokenizer):
            job.append((part, where))
            size += num_characters + 64  # limits the number of short documents too
            if size >= JOB_SIZE:
                yield job
                job, size = [], 0
    if job:
        yield job


def _parts(content: Any, tokenizer: Any) -> Iterable[tuple[Any, int]]:
    """A document or its fragments, each with its number of characters."""
    if isinstance(content, str):
        if len(content) <= _LONG:
            return [(content, len(content))]
        blocks: Iterable[str] = (content[n : n + _LONG] for n in range(0, len(content), _LONG))
    elif isinstance(content, LongText):
        blocks = content
    elif isinstance(content, Pair):
        return [(content, len(content.prompt) + len(content.completion))]
    elif isinstance(content, Tokenized):
        return [(content, 4 * len(content.ids))]
    else:
        return [(content, sum(64 + sum(map(len, map(str, x.values()))) for x in content))]
    return ((_Part(x), len(x.text)) for x in tokenizer.fragments(blocks))


def _run(tokenizer: Any, job: Job, enough: int | None) -> Result:
    """Tokenizes one job: plain texts in one batch, and conversations and pairs in another.

    The first loop collects the two batches, and the second restores the order of the job. A
    conversation or (prompt, completion) pair becomes one or more *marked* samples: texts with the
    spans of their answers. ``num_samples`` holds their number for each such document.
    """
    summary = Summary()
    texts, marked = [], []
    num_samples: collections.deque[int] = collections.deque()
    for content, where in job:
        if isinstance(content, (str, _Part)):
            texts.append(content if isinstance(content, str) else content.fragment)
        elif not isinstance(content, Tokenized):
            try:
                samples = _marked(tokenizer, content, where, summary)
            except ValueError as error:
                raise ValueError(printable(f"{where}: {error}")) from None
            marked += samples
            num_samples.append(len(samples))
    try:
        encoded_texts = iter(tokenizer.encode_texts(texts))
        encoded_samples = iter(tokenizer.encode_marked(marked, enough=enough))
    except TypeError, UnicodeError:
        _check_unicode(job)
        raise
    encoded = []
    for content, where in job:
        is_last = not isinstance(content, _Part) or content.fragment.is_last
        if isinstance(content, (str, _Part)):
            tokens = next(encoded_texts).astype(np.uint32) | COUNTS
            if is_last:
                summary.note("texts", expected=True)
        elif isinstance(content, Tokenized):
            tokens = _with_loss_mask(*content)
            summary.note("rows of token ids", expected=True)
        else:
            document_samples = list(itertools.islice(encoded_samples, num_samples.popleft()))
            encoded += [
                TokenizedText(_with_loss_mask(*x), where, True, n > 0)
                for n, x in enumerate(document_samples[::-1])
            ]
            continue
        encoded.append(TokenizedText(tokens, where, is_last))
    return encoded, summary


def _marked(tokenizer: Any, content: Any, where: str, summary: Summary) -> list[Any]:
    """Renders a conversation or pair to one or more texts, with the spans of their answers."""
    if isinstance(content, Messages) and tokenizer.template is None:
        content = content.pair or content
    if isinstance(content, Pair):
        summary.note(PAIRS, expected=True)
        return [tokenizer.mark_pair(*content)]
    summary.note(CONVERSATIONS, expected=True)
    variables = content.variables if isinstance(content, Messages) else {}
    omitted: list[str] = []
    samples = []
    for sample in tokenizer.mark_samples(content, variables, omitted.append):
        samples.append(sample)
        if len(samples) > 1 and sum(len(x.text) for x in samples) > MAX_LINE:
            raise ValueError(
                "the samples of a row, one for each answer that the template rewrites, may have "
                f"{MAX_LINE:,} characters together, and these have more; split the conversation"
            )
    for what in dict.fromkeys(omitted):
        summary.note(f"conversations in which the chat template leaves out {what}", where)
    if not all(sample.follows_prompts for sample in samples):
        summary.note(_UNPROMPTED, where)
    if samples[1:] or _THINKS.search(samples[0].text):
        summary.note_new_rule(3)
    for _ in samples[1:]:
        summary.note(
            "further samples, for earlier answers that the template rewrites", expected=True
        )
    for stop_id in tokenizer.stop_of_answers[len(tokenizer.stop) :]:
        end = tokenizer.decode([stop_id], special=True)
        summary.note(f"conversations with a new end of turn, {end}, which Tokenizer.files exports")
    return samples


def _with_loss_mask(ids: Any, counts: Any) -> MaskedTokens:
    return np.asarray(ids, np.uint32) | np.asarray(counts, np.uint32) * COUNTS


def _check_unicode(job: Job) -> None:
    """Rejects lone surrogates, which JSON allows and for which tokenizers have no clear error."""
    for content, where in job:
        try:
            json.dumps(content, ensure_ascii=False, default=repr).encode()
        except UnicodeEncodeError as error:
            raise ValueError(
                f"{where}: the text contains {error.object[error.start]!a}, which is half of a "
                "character; correct or remove the row."
            ) from None


def _result(future: concurrent.futures.Future[Result]) -> Result:
    try:
        return future.result()
    except ValueError as error:  # Raised again here, so that the CLI prints it as one line.
        raise ValueError(str(error)) from None


def _process_pool(tokenizer: Any, processes: int) -> Any:
    # Forking is unsafe beside JAX, and the processes of multiprocessing run the main script again.
    loky = import_optional("joblib.externals.loky", "tokenizing conversations on all cores")
    return loky.ProcessPoolExecutor(
        processes,
        initializer=_start_process,
        initargs=(tokenizer,),
        env={"TOKENIZERS_PARALLELISM": "false", "JAX_PLATFORMS": "cpu"},
    )


_process_tokenizer: list[Any] = []  # the tokenizer, in the processes of the pool


def _start_process(tokenizer: Any) -> None:
    _process_tokenizer.append(tokenizer)


def _run_in_process(job: Job, enough: int | None) -> Result:
    return _run(_process_tokenizer[0], job, enough)
