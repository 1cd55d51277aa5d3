"""The entry point of the ``jdml`` command, which dispatches to a subcommand.

Only the requested subcommand is imported, so ``jdml --help`` does not import JAX.
"""

import difflib
import gc
import importlib
import io
import os
import signal
import sys
import warnings
from collections.abc import Sequence

from jdml import __version__
from jdml.cli import environment
from jdml.runtime.broken_flax import FlaxImportError, explaining_flax_errors

# Each is a module of this package with a function ``command(arguments)``.
SUBCOMMANDS = {
    "train": "pre-train a language model from scratch",
    "finetune": "fine-tune a pretrained model on conversations or text (LoRA, QLoRA or full)",
    "check": "test and time the attached devices, and write a short report",
    "data": "show how a file is read and tokenized, or prepare it ahead of a run",
    "generate": "generate text with a trained or a pretrained model",
    "export": "write the model of a run, at any checkpoint, in Hugging Face's format",
    "checkpoint": "list, show, verify, compare or export the checkpoints of a run",
    "plan": "predict time and memory of a run on TPUs or GPUs, for every mesh",
    "choose": "rank the training methods for a network's bandwidth and latency",
    "launch": "run a command or a script as several processes on this machine",
    "islands": "watch, verify or export a fault-tolerant run of machines that share a bucket",
}


def program() -> None:
    """Configures the process, re-executing it if necessary, and then calls :func:`main`."""
    name = sys.argv[1] if sys.argv[1:] else None
    if sys.platform == "win32" and name in ("train", "finetune", "generate", "check", "launch"):
        sys.exit(f"jdml {name} does not run on Windows; use Linux, for example in WSL 2.")
    if name in ("train", "finetune"):
        environment.restart_tuned()
    if name in ("train", "finetune", "generate", "export"):
        os.environ.update(environment.for_compilation_cache(os.environ))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # its encoding may be ASCII
            stream.reconfigure(errors="backslashreplace")
    # A user of the command needs the message, and not the line of jdml that it came from.
    warnings.formatwarning = lambda message, *_, **__: f"Warning: {message}\n"
    if name != "launch":  # the user's scripts would inherit the variables
        os.environ.update(environment.for_gpu_memory(os.environ))
        os.environ.setdefault("USE_TORCH", "0")  # see ``chat_template.from_transformers``
    main()


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the subcommand that the first argument names."""
    name, *rest = (sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if name == "help" and rest:
        name, rest = rest[0], ["--help"]
    try:
        if name in ("-h", "--help", "help"):
            print(_help())
        elif name in ("-V", "--version"):
            print(f"jdml {__version__}")
        elif name in SUBCOMMANDS:
            # Ctrl-C during the imports prints no traceback; ``options.run`` restores the handler.
            if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                signal.signal(signal.SIGINT, signal.SIG_DFL)
            with explaining_flax_errors():
                if arguments is None:  # collecting garbage would take a tenth of the imports' time
                    gc.disable()
                    importlib.import_module(f"jdml.cli.{name}")
                    gc.freeze()
                    gc.enable()
                importlib.import_module(f"jdml.cli.{name}").command(rest)
        else:
            print(_unknown(name), file=sys.stderr)
            sys.exit(2)
        sys.stdout.flush()
    except FlaxImportError as error:
        sys.exit(f"jdml {name}: {error}")
    except BrokenPipeError:  # the reader closed the pipe, as in `jdml data show … | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(128 + signal.SIGPIPE)


def _help() -> str:
    rows = "\n".join(f"  {name:<12}{about}" for name, about in SUBCOMMANDS.items())
    return (
        "usage: jdml COMMAND [OPTIONS]\n\nDistributed machine learning in JAX.\n\n"
        f"commands:\n{rows}\n\n"
        "jdml COMMAND --help lists the options of a command; jdml --version prints the version."
    )


def _unknown(name: str) -> str:
    nearest = difflib.get_close_matches(name.lower(), SUBCOMMANDS, n=1)
    guess = f"perhaps you meant jdml {nearest[0]}. The commands are" if nearest else "expected"
    return f"{name!r} is not a command of jdml; {guess} {', '.join(SUBCOMMANDS)}."
