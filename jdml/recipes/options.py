"""The base class and types of options; the types define valid values, checked before any work.

A command's options are a frozen dataclass derived from :class:`Options`::

    class Config(Options):
        steps: Count = 200
        clip: Positive = 1.0
        out: Folder = Path("runs/mine")

    if __name__ == "__main__":
        run(main, Config)

``--config run.yaml`` reads them from a file (``config_file.py``); the command line overrides it.
Invalid options, and other errors that a user can correct, print one line on standard error.
"""

import contextlib
import dataclasses
import math
import os
import re
import signal
import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import tyro

from jdml.recipes.config_file import read_config
from jdml.recipes.parse import command_line, fields, usage
from jdml.recipes.parse.overrides import Overrides, created, merged
from jdml.runtime import storage
from jdml.runtime.out_of_memory import needing_memory
from jdml.runtime.printable import printable
from jdml.runtime.switches import wants_traceback

__all__ = ["run"]
# For the options of scripts; not shown in the reference.
__all__ += ["Options", "Among", "Within", "Count", "CountOrNone", "Folder", "Fraction"]
__all__ += ["NotNegative", "Positive", "Seed", "Share"]


USAGE_ERROR = 2
"""Exit status after invalid options; nothing has been read, compiled or written."""

_STOPPED = 75  # jdml.train.STOPPED, whose import needs JAX
_CORRECTABLE = (ValueError, OSError, RuntimeError, ArithmeticError, ImportError)


@dataclasses.dataclass(frozen=True)
class Within:
    """A finite number within bounds; in a tuple, every number."""

    least: float = -math.inf
    most: float = math.inf
    above: float = -math.inf
    below: float = math.inf

    def refusal(self, value: Any) -> str | None:
        """The error message for an invalid value, without the option's name; or None."""
        if isinstance(value, str):  # a word beside the numbers, such as auto
            return None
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
            return _bucket_write_error(value)
        nearest_existing = value.expanduser().absolute()
        while not nearest_existing.exists():
            nearest_existing = nearest_existing.parent
        if not nearest_existing.is_dir():
            return f"{value} is not a folder: {nearest_existing} is a file."
        return (
            None
            if os.access(nearest_existing, os.W_OK)
            else f"{value}: {nearest_existing} is not writable."
        )


class _NewFile:
    """A file that can be written, in an existing folder."""

    def refusal(self, value: Path) -> str | None:
        if storage.scheme_of(value):
            return _bucket_write_error(value.parent)
        folder = value.expanduser().absolute().parent
        if value.is_dir():
            return f"{value} is a folder; expected the name of a file."
        if not folder.is_dir():
            return f"{value}: there is no folder {folder}."
        return None if os.access(folder, os.W_OK) else f"{value}: {folder} is not writable."


def _bucket_write_error(folder: Path) -> str | None:
    """The reason why a bucket's folder is not writable, or None."""
    try:
        storage.check_writable(folder)
    except OSError as error:
        return str(error)
    return None


Count = Annotated[int, Within(least=1)]
# "None" means a count of 0 here, not the value None.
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
Choice = Annotated[str, fields.AnyCase()]
"""A choice that may have a parameter, such as ``interleaved:2``. Any letter case is accepted."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Options that are checked when they are created, including those of nested dataclasses.

    ``pathlib`` removes a slash from the path of a bucket. Such paths are converted with
    :mod:`jdml.runtime.storage`.
    """

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if isinstance(value, Path):
                try:
                    object.__setattr__(self, name, storage.as_path(value))
                except ValueError as error:
                    raise ValueError(f"--{fields.spelled(name)} {error}") from None
        check(self)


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
    """Checks a value against rules, whose ``refusal`` returns an error message or None."""
    if isinstance(value, tuple):
        if rules and not value:
            raise ValueError(f"{name} is empty; give at least one.")
        for one in value:
            _check(name, one, rules)
    elif value is not None:
        if isinstance(value, float) and not math.isfinite(value):
            rules = (*rules, Within())
        if rules and isinstance(value, Path) and os.path.expanduser(value).startswith("~"):
            raise ValueError(f"{name} {value} is not in a known user's home; give the full path.")
        for rule in rules:
            if refusal := rule.refusal(value):
                raise ValueError(f"{name} {refusal}")


def parse[T](
    kind: type[T],
    arguments: Sequence[str] | None = None,
    *,
    default: T | None = None,
    prog: str | None = None,
    files_of: type | None = None,
    amend: Callable[[Overrides], Overrides] | None = None,
) -> T:
    """Parses the options of a command line; a union of dataclasses has a subcommand for each.

    ``--config FILE`` replaces the defaults by a file's values; of several files the last wins. The
    options are created, and thereby checked, once: from the files and the command line together.
    If ``files_of`` is another command's options class, its config files are accepted too.
    ``amend`` may change what was given before that, for example by defaults that depend on it.

    Raises:
      SystemExit: with status 2 and one line for invalid options; with 0 after ``--help``.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    prog = prog or Path(sys.argv[0]).name
    try:
        kinds = fields.alternatives(kind)
        if len(kinds) > 1 and all(map(dataclasses.is_dataclass, kinds)):
            kind = _subcommand(kinds, words[0] if words else None, default, prog)
            if words and words[0][:1] != "-":
                prog += f" {words.pop(0)}"
            default = default if isinstance(default, kind) else None
        return _parsed(kind, words, default, prog, files_of, amend or dict)
    except ValueError as error:
        print(printable(str(error)).replace("\n", "\\n"), file=sys.stderr)
        raise SystemExit(USAGE_ERROR) from None


def _subcommand(kinds: list[Any], name: str | None, default: Any, prog: str) -> Any:
    """Returns the options class that the first argument, ``name``, selects; exits for help."""
    # A class named FineTune becomes the subcommand fine-tune.
    named = {re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", x.__name__).lower(): x for x in kinds}
    if name in ("-h", "--help"):
        rows = "".join(f"\n  {word:<11} {usage.summary(kind)}" for word, kind in named.items())
        print(f"usage: {prog} COMMAND [OPTIONS]\n\ncommands:{rows}")
        raise SystemExit(0)
    if default is not None and (name or "-")[0] == "-":
        return type(default)
    choice = fields.spelled(name or "").lower()
    if choice not in named:
        raise ValueError(f"{prog}: expected one of {', '.join(named)}, got {name or 'nothing'}.")
    return named[choice]


def _parsed(
    kind: Any,
    words: list[str],
    default: Any,
    prog: str,
    files_of: Any,
    amend: Callable[..., Overrides],
) -> Any:
    """Parses the arguments ``words`` and any config files into the dataclass ``kind``.

    The command line overrides the config files, a later file overrides an earlier one, and all
    override ``default``. Options are keyed by their field paths, such as ``("schedule", "peak")``.
    ``amend`` is applied only if all types are plain.
    """
    if dataclasses.is_dataclass(default):
        kind = type(default)  # a subclass has further options
    known = fields.options_of(kind) if dataclasses.is_dataclass(kind) else {}
    given: Overrides = {}
    for file in [] if ("config",) in known else command_line.take(words, "--config"):
        if not file:
            raise ValueError("--config needs a file, such as --config run.yaml.")
        given = merged(given, read_config(kind, file, files_of))
    if unused := dict.fromkeys(fields.spelled(key[0]) for key in given if key[:1] not in known):
        print(f"Not needed by {prog}: {', '.join(unused)}.", file=sys.stderr)
    if not fields.is_plain(kind):
        default = created(kind, default, given) if given else default
        keywords: dict[str, Any] = {} if default is None else {"default": default}
        return tyro.cli(kind, args=words, prog=prog, **keywords)
    if topics := command_line.take(words, "-h", "--help"):
        with contextlib.suppress(ValueError, OSError):  # help is also for a line with mistakes
            given = amend(merged(given, command_line.read(words, known)))
        print(usage.help_text(kind, default, given, prog, topics[0]))
        raise SystemExit(0)
    from_command_line = command_line.read(words, known)
    # A command-line option also overrides its alternative in a file, as --epochs overrides steps.
    for exclusive_names in getattr(kind, "alternatives", ()):
        if any((name,) in from_command_line for name in exclusive_names):
            given = {key: entry for key, entry in given.items() if key[0] not in exclusive_names}
    return created(kind, default, amend(merged(given, from_command_line)))


def run[T](
    main: Callable[[T], object],
    kind: type[T],
    *,
    default: T | None = None,
    prog: str | None = None,
    arguments: Sequence[str] | None = None,
    files_of: type | None = None,
    amend: Callable[[Overrides], Overrides] | None = None,
) -> None:
    """Runs a command with its options, from ``arguments`` or the command line; see :func:`parse`.

    Options are numbers, text, paths, switches, ``Literal``s, tuples and lists of these, or nested
    dataclasses. If a field has another type, or a tyro marker other than ``Positional``, the
    command line and ``--help`` are those of ``tyro.cli``. A class variable ``main_options``, such
    as ``("steps", "schedule.peak")``, shortens ``--help`` to these options.

    Errors that a user can correct, raised by the code of jdml or of the script, print one line, and
    a traceback with ``JDML_TRACEBACK=1``. The exit status is 2, or 1 if a file, another process
    or a lack of memory caused the error. Any error with an attribute ``exit_status`` prints its
    line and exits with that status. Ctrl-C exits with 130 and without a traceback.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_DFL:  # as the command sets it for its imports
        signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        options = parse(kind, arguments, default=default, prog=prog, files_of=files_of, amend=amend)
        with needing_memory(prog or "The command", "stop other programs, or use a larger machine"):
            main(options)
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        _leave(130)
    except Exception as error:
        # All processes exit together, and the reason has already been printed.
        if getattr(error, "is_orderly", False):
            sys.exit(error.exit_status)  # type: ignore[attr-defined]
        can_be_corrected = isinstance(error, _CORRECTABLE) and _is_own(error, main)
        with_traceback = wants_traceback()
        if not hasattr(error, "exit_status") and (with_traceback or not can_be_corrected):
            raise
        text = traceback.format_exc() if with_traceback else _error_message(error)
        print(printable(text), file=sys.stderr)
        _leave(getattr(error, "exit_status", USAGE_ERROR if isinstance(error, ValueError) else 1))


def _error_message(error: Exception) -> str:
    """The message of an error, without the "[Errno 2]" that Python puts before an ``OSError``'s."""
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    return error.strerror if error.filename is None else f"{error.filename}: {error.strerror}"


def _is_own(error: Exception, main: Callable[..., object]) -> bool:
    """Whether the code of jdml or of the script has raised an error."""
    script = getattr(sys.modules[main.__module__], "__file__", None) or __file__
    last = Path(traceback.extract_tb(error.__traceback__)[-1].filename).resolve()
    own_folders = (Path(__file__).resolve().parents[1], Path(script).resolve().parent)
    return any(map(last.is_relative_to, own_folders))


def _leave(status: int) -> None:
    """Exits; with several processes this waits for the others only if all have stopped together."""
    if status != _STOPPED and "jdml.runtime.exit_on_failure" in sys.modules:
        sys.modules["jdml.runtime.exit_on_failure"].note_failure(status)
    sys.exit(status)
