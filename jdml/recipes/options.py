"""Command line options; their types define the valid values, which are checked before any work.

A command's options are a frozen dataclass derived from :class:`Options`, read by ``tyro``::

    class Config(Options):
        steps: Count = 200
        clip: Positive = 1.0
        out: Folder = Path("runs/mine")

    if __name__ == "__main__":
        run(main, Config)

``--config run.yaml`` reads them from a file (``config_file.py``), below the command line.
Invalid options, and other errors that a user can correct, print one line on standard error.
"""

import contextlib
import dataclasses
import io
import itertools
import math
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, NoReturn, TypeVar, get_type_hints

from jdml.recipes import fields
from jdml.recipes.config_file import Entry, Key, read_config
from jdml.runtime import storage

__all__ = ["run"]
# Released too, but not shown in the reference.
__all__ += ["Options", "Among", "Within", "Count", "CountOrNone", "Folder", "Fraction"]
__all__ += ["NotNegative", "Positive", "Seed", "Share"]

T = TypeVar("T")

MISTYPED = 2
"""Exit status after invalid options; nothing has been read, compiled or written."""


@dataclasses.dataclass(frozen=True)
class Within:
    """A finite number within bounds; in a tuple, every number."""

    least: float = -math.inf
    most: float = math.inf
    above: float = -math.inf
    below: float = math.inf

    def refusal(self, value: Any) -> str | None:
        """The error message for an invalid value, without the option's name; or None."""
        inside = self.least <= value <= self.most and self.above < value < self.below
        if inside and math.isfinite(value):
            return None
        bounds = [
            f"{word} {bound:.10g}"
            for word, bound in (
                ("at least", self.least),
                ("above", self.above),
                ("at most", self.most),
                ("below", self.below),
            )
            if math.isfinite(bound)
        ]
        return f"must be {' and '.join(bounds) or 'finite'}, got {value}."


@dataclasses.dataclass(frozen=True)
class Among:
    """One of these names; in a tuple, every name."""

    names: tuple[str, ...]

    def refusal(self, value: Any) -> str | None:
        return None if value in self.names else f"{value!r} is not one of {', '.join(self.names)}."


class _Folder:
    """A writable folder, or one that can be created; also in a bucket."""

    def refusal(self, value: Path) -> str | None:
        if storage.scheme_of(value):
            return _why_not(value)
        there = value.expanduser().absolute()
        while not there.exists():
            there = there.parent
        if not there.is_dir():
            return f"{value} is not a folder: {there} is a file."
        return None if os.access(there, os.W_OK) else f"{value}: {there} is not writable."


class _NewFile:
    """A file that can be written, in an existing folder."""

    def refusal(self, value: Path) -> str | None:
        if storage.scheme_of(value):
            return _why_not(value.parent)
        folder = value.expanduser().absolute().parent
        if value.is_dir():
            return f"{value} is a folder; expected the name of a file."
        if not folder.is_dir():
            return f"{value}: there is no folder {folder}."
        return None if os.access(folder, os.W_OK) else f"{value}: {folder} is not writable."


def _why_not(folder: Path) -> str | None:
    """The reason why a bucket's folder is not writable, or None."""
    try:
        storage.check_writable(folder)
    except OSError as error:
        return str(error)
    return None


Count = Annotated[int, Within(least=1)]
CountOrNone = Annotated[int, Within(least=0)]
Positive = Annotated[float, Within(above=0)]
NotNegative = Annotated[float, Within(least=0)]
Fraction = Annotated[float, Within(least=0, most=1)]
Share = Annotated[float, Within(above=0, below=1)]
Seed = Annotated[int, Within(least=0, most=2**32 - 1)]
Folder = Annotated[Path, _Folder()]
NewFile = Annotated[Path, _NewFile()]
NameOrPath = Annotated[str, fields.MAY_BE_PATH]
"""Text that names a file or folder if there is one, such as a model's folder or its hub name."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Options that are checked when they are created, including those of nested dataclasses.

    ``pathlib`` removes a slash from the path of a bucket. Such paths are converted with
    :mod:`jdml.runtime.storage`.
    """

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if isinstance(value, Path):
                object.__setattr__(self, name, _opened(name, value))
        check(self)


def _opened(name: str, path: Path) -> Path:
    try:
        return storage.as_path(path)
    except ValueError as error:
        raise ValueError(f"--{name.replace('_', '-')} {error}") from None


def check(options: Any, prefix: str = "--") -> None:
    """Raises a ``ValueError`` for the first value that violates its type's annotation.

    Floating point numbers must always be finite.
    """
    hints = get_type_hints(type(options), include_extras=True)
    for field in dataclasses.fields(options):
        name, value = prefix + field.name.replace("_", "-"), getattr(options, field.name)
        if dataclasses.is_dataclass(value):
            check(value, f"{name}.")
        else:
            _check(name, value, fields.rules(hints[field.name]))


def _check(name: str, value: Any, rules: tuple[Any, ...]) -> None:
    if isinstance(value, tuple):
        if rules and not value:
            raise ValueError(f"{name} is empty; give at least one.")
        for one in value:
            _check(name, one, rules)
    elif value is not None:
        if isinstance(value, float) and not math.isfinite(value):
            rules = (*rules, Within())
        for rule in rules:
            if refusal := rule.refusal(value):
                raise ValueError(f"{name} {refusal}")


def parse(
    kind: type[T],
    arguments: Sequence[str] | None = None,
    *,
    default: T | None = None,
    prog: str | None = None,
    files_of: type | None = None,
) -> T:
    """Parses the options of a command line with ``tyro``.

    ``--config FILE`` replaces the defaults by a file's values; of several files the last wins. The
    options are created, and thereby checked, once: from the files and the command line together.
    With ``files_of``, the options of another command, that command's files are accepted too.

    Raises:
      SystemExit: with status 2 and one line for invalid options; with 0 after ``--help``.
    """
    import tyro

    words = list(sys.argv[1:] if arguments is None else arguments)
    entries: dict[Key, Entry] = {}
    if dataclasses.is_dataclass(kind) and "config" not in fields.hints_of(kind):  # no subcommands
        try:
            for file in _take_files(words):
                entries |= read_config(kind, file, files_of)
        except ValueError as error:
            _refuse(str(error))
        if unused := [key for key in entries if key[0] not in fields.hints_of(kind)]:
            names = ", ".join(dict.fromkeys(fields.spelled(key[0]) for key in unused))
            print(f"Not needed by {prog or 'this command'}: {names}.", file=sys.stderr)
        if entries:
            default = _unchecked(kind, default, entries)
        _help_if_asked(kind, default, prog or Path(sys.argv[0]).name, words)
    errors = io.StringIO()
    given: dict[str, Any] = {} if default is None else {"default": default}
    try:
        with contextlib.redirect_stderr(errors):
            return tyro.cli(kind, args=words, prog=prog, **given)
    except SystemExit as leaving:
        if leaving.code:
            _refuse(_with_place(_in_one_line(errors.getvalue()), entries, words))
        raise


def _refuse(line: str) -> NoReturn:
    print(line, file=sys.stderr)
    raise SystemExit(MISTYPED) from None


def _take_files(words: list[str]) -> Iterator[str]:
    """Removes each ``--config FILE`` from a command line."""
    while found := [n for n, word in enumerate(words) if word.partition("=")[0] == "--config"]:
        _, joined, file = words.pop(found[0]).partition("=")
        if not joined and found[0] < len(words):
            file = words.pop(found[0])
        if not file or file.startswith("--"):
            raise ValueError("--config needs a file, such as --config run.yaml.")
        yield file


def _unchecked(kind: Any, default: Any, entries: dict[Key, Entry]) -> Any:
    """The defaults with the entries in their place, created without ``__post_init__``.

    The command line may still complete or correct them. tyro then creates the real dataclasses.
    """
    import tyro

    values = fields.defaults_of(kind) if default is None else dict(vars(default))
    for name, hint in fields.hints_of(kind).items():
        inner = {key[1:]: entry for key, entry in entries.items() if key[0] == name}
        if inner and next(reversed(inner)) == ():
            values[name] = inner[()].value
        elif inner:
            inner.pop((), None)  # an earlier file has switched the group off
            values[name] = _unchecked(fields.group_of(hint), values.get(name), inner)
        values.setdefault(name, tyro.MISSING)
    made = object.__new__(kind)
    vars(made).update(values)
    return made


def _help_if_asked(kind: Any, default: Any, prog: str, words: list[str]) -> None:
    if asked := [n for n, word in enumerate(words) if word in ("-h", "--help")]:
        from jdml.recipes.usage import help_text

        topics = itertools.takewhile(lambda word: word[:1] != "-", words[asked[0] + 1 :])
        print(help_text(kind, default, prog, list(topics)))
        raise SystemExit(0)


def _with_place(line: str, entries: dict[Key, Entry], words: list[str]) -> str:
    """Puts file and line before a message that begins with an option from a file."""
    name = line.partition(" ")[0].rstrip(":")
    if name not in (word.partition("=")[0].replace("_", "-") for word in words):
        for key, entry in entries.items():
            if name == f"--{fields.spelled(*key)}":
                return f"{entry.place}: {line}"
    return line


def _in_one_line(box: str) -> str:
    """Shortens an error box of tyro to one line: its message, and the values that are accepted."""
    parts: list[list[str]] = [[]]
    for line in box.splitlines()[1:]:
        text = line.strip("│| \t")
        if set(text) <= set("─-╰╯"):
            parts.append([])
        else:
            parts[-1].append(text)
    messages = [" ".join(part) for part in parts if part]
    if not messages:
        return box
    # "Error parsing Config: --steps must be …"
    line = re.sub(r"^Error parsing \S+: (?=--)|^Error parsing ", "", messages[0])
    for part in messages[1:]:
        option = r": (--\S+) ?([A-Z|]+(?= |$)|[{\[].*?[}\]]+)?"
        if found := re.match("Argument helptext" + option, part):
            line += f"; expected {found[2]}"
        elif found := re.match("Perhaps you meant" + option, part):
            line += f"; perhaps you meant {found[1]}"
    return line


def run(
    main: Callable[[T], object],
    kind: type[T],
    *,
    default: T | None = None,
    prog: str | None = None,
    arguments: Sequence[str] | None = None,
    files_of: type | None = None,
) -> None:
    """Runs a command with its options, from ``arguments`` or the command line; see :func:`parse`.

    Errors that a user can correct, raised by the code of jdml or of the script, print one line, and
    a traceback with ``JDML_TRACEBACK=1``. The exit status is the error's attribute ``exit_status``
    if it has one; otherwise 2, or 1 if a file or another process caused the error. Ctrl-C exits
    with 130 and without a traceback.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # as the command sets it for its imports
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        main(parse(kind, arguments, default=default, prog=prog, files_of=files_of))
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        _leave(130)
    except (ValueError, OSError, RuntimeError, ArithmeticError, ImportError) as error:
        script = getattr(sys.modules[main.__module__], "__file__", None) or __file__
        own = [Path(__file__).parents[1], Path(script).resolve().parent]
        if os.environ.get("JDML_TRACEBACK") or not _raised_in(own, error):
            raise
        print(_line_of(error), file=sys.stderr)
        _leave(getattr(error, "exit_status", MISTYPED if isinstance(error, ValueError) else 1))


def _line_of(error: Exception) -> str:
    """The message of an error, without the "[Errno 2]" that Python puts before an ``OSError``'s."""
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    return error.strerror if error.filename is None else f"{error.filename}: {error.strerror}"


def _raised_in(folders: Iterable[Path], error: BaseException) -> bool:
    last = Path(traceback.extract_tb(error.__traceback__)[-1].filename).resolve()
    return any(last.is_relative_to(folder) for folder in folders)


def _leave(status: int) -> None:
    """Exits; with several processes this does not wait for the others."""
    if "jdml.runtime.exit_on_failure" in sys.modules:
        sys.modules["jdml.runtime.exit_on_failure"].note_failure(status)
    sys.exit(status)
