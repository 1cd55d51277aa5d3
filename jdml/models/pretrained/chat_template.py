"""Renders chat templates with ``transformers``, on a fixed date and within a time limit.

A chat template is a program that is distributed with the weights. ``transformers`` runs it in
Jinja's sandbox, in which it cannot change any object or access attributes that begin with an
underscore. The sandbox does not limit its time.
"""

import contextlib
import ctypes
import datetime
import functools
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jdml.runtime.extras import import_optional

Message = Mapping[str, Any]
Span = tuple[int, int]

MAX_SECONDS = 2.0
"""Time after which a template is stopped; both wall-clock time and CPU time must exceed it."""

_DIRECTIVES = "aAbBcdeHIjmMpSuUwWxXyYzZ"


class Rendered(NamedTuple):
    """A conversation as text, and the characters that the template's ``generation`` tags mark."""

    text: str
    tagged: list[Span]


class TemplateError(ValueError):
    """A template fails for some messages; it may work for others."""


def render(
    template: str, messages: Sequence[Message], variables: Mapping[str, Any], *, tags: bool = False
) -> Rendered:
    """Runs a template as ``apply_chat_template`` does.

    Args:
      template: its source.
      messages: the conversation.
      variables: additional template variables, such as ``tools`` and ``eos_token``.
      tags: whether to record the text within ``{% generation %}`` tags.

    Raises:
      TemplateError: the template fails.
      ValueError: it does not end.
    """
    run = from_transformers("utils.chat_template_utils").render_jinja_template
    chat = [{name: x for name, x in message.items() if x is not None} for message in messages]
    try:
        with _WATCH.limited():
            texts, spans = run(
                [chat], chat_template=template, return_assistant_tokens_mask=tags, **variables
            )
    except _Overdue:
        raise ValueError(
            f"the chat template did not end within {MAX_SECONDS:g} seconds and was stopped; "
            "correct its loops, or pass another template (--template)"
        ) from None
    except ImportError:
        raise
    except Exception as error:  # a template can cause any error
        line = f" (line {error.lineno} of the template)" if hasattr(error, "lineno") else ""
        raise TemplateError(f"the chat template fails for these messages: {error}{line}") from None
    return Rendered(texts[0], spans[0] if tags else [])


@functools.lru_cache(maxsize=8)
def on_date(template: str, date: datetime.date) -> str:
    """The template with a ``strftime_now`` that formats midnight of ``date``.

    ``transformers`` passes only plain data to a template, so the function is a Jinja macro.
    """
    values = {letter: date.strftime(f"%{letter}") for letter in _DIRECTIVES}
    values |= {f"-{letter}": values[letter].lstrip("0") or "0" for letter in "dHIjmMS"}
    values |= {"F": date.isoformat(), "T": "00:00:00"}
    # The macro splits the format at each "%", and looks up the directive that follows, such as "d"
    # or the unpadded "-d". Unknown directives stay as they are.
    macro = (
        "{% macro strftime_now(format) %}{% set parts = format.split('%') %}{{ parts[0] }}"
        "{% for part in parts[1:] %}{% set n = 2 if part[:1] == '-' else 1 %}"
        "{{ VALUES.get(part[:n], '%' + part[:n]) + part[n:] }}{% endfor %}{% endmacro %}\n"
    )
    return macro.replace("VALUES", json.dumps(values)) + template


@functools.cache
def from_transformers(module: str) -> Any:
    """Imports a module of ``transformers``, without its notice that PyTorch is missing.

    If PyTorch is installed, ``transformers`` imports it, which takes seconds and hundreds of
    megabytes. With ``USE_TORCH=0``, which the commands set, PyTorch is hidden during this import.
    """

    def is_shown(record: logging.LogRecord) -> bool:
        return "PyTorch was not found" not in record.getMessage()

    log = logging.getLogger("transformers")
    log.addFilter(is_shown)
    hides_torch = os.environ.get("USE_TORCH") == "0" and "torch" not in sys.modules
    if hides_torch:
        sys.modules["torch"] = None  # type: ignore[assignment]
    try:
        return import_optional(f"transformers.{module}", "a model's tokenizer", "pretrained")
    finally:
        log.removeFilter(is_shown)
        if hides_torch:
            del sys.modules["torch"]


class _Overdue(BaseException):
    """Raised in a thread whose time is up; no ``except Exception`` of Jinja catches it."""


class _Watch:
    """Interrupts threads that exceed the time limit.

    Signals reach only the main thread and belong to the application, and tracing would slow every
    template down. So one thread, which exists only while templates run, polls their run times.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Thread id -> (wall time, process CPU time) at which its template started.
        self._began: dict[int, tuple[float, float]] = {}
        self._thread: threading.Thread | None = None

    @contextlib.contextmanager
    def limited(self) -> Iterator[None]:
        thread_id = threading.get_ident()
        with self._lock:
            self._began[thread_id] = time.monotonic(), time.process_time()
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="templates", daemon=True)
                self._thread.start()
        try:
            yield
        finally:
            with self._lock:
                self._began.pop(thread_id, None)

    def _run(self) -> None:
        while True:
            time.sleep(0.1)
            with self._lock:
                if not self._began:
                    self._thread = None
                    return
                for thread, (wall_start, cpu_start) in list(self._began.items()):
                    if (
                        min(time.monotonic() - wall_start, time.process_time() - cpu_start)
                        > MAX_SECONDS
                    ):
                        del self._began[thread]
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(
                            ctypes.c_ulong(thread), ctypes.py_object(_Overdue)
                        )


_WATCH = _Watch()
