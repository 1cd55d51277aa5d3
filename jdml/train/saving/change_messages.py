"""Builds the messages that report how a restored state differs from the saved one.

``ScriptChanges`` logs them when a run resumes with different workers, dtypes, optimizer or methods.
A *residual* is the compression error that a worker has not sent yet.
"""

import re
from collections.abc import Iterator, Mapping

from jdml._checks import quoted
from jdml.communicate.codecs.names import translate_codec_repr
from jdml.sharding.paths import drop_paths
from jdml.train.saving import chain
from jdml.train.saving.conversion import RestorePlan
from jdml.train.saving.leaves import is_below
from jdml.train.saving.methods import MethodPair, fields_below
from jdml.train.saving.state_match import StateMatch

_METRIC_FIELDS = {"metrics"}
# Matches a repr such as "Codec(a=1, b=2)", and captures the class name and the arguments.
_CALL = re.compile(r"(\w+)\((\w+=.*)\)")
# Matches one "name=value", whose value may be a tuple or a nested call.
_FIELD = re.compile(r"\w+=(?:\w*\(.*\)|[^,]+)")


def describe_worker_changes(match: StateMatch) -> Iterator[str]:
    """Yields a message on how per-worker arrays were redistributed, if they were."""
    conversion = match.conversion
    saved_workers, num_workers = match.saved_workers, match.num_workers
    # A former method's result has its own message.
    sources = drop_paths(match.sources, match.results if num_workers == 1 else ())
    # Each redistributed leaf is either sliced among the workers, a residual, or averaged.
    redistributed = {path: x for path, x in sources.items() if x.is_redistributed}
    sliced = {
        path
        for path, x in redistributed.items()
        if (x.saved.sliced_dim, x.target.sliced_dim) != (None, None)
    }
    residuals = {path for path in redistributed.keys() - sliced if path in conversion.residuals}
    averaged = [redistributed[path] for path in redistributed.keys() - sliced - residuals]
    models = "models and " if any(x.path in conversion.params for x in averaged) else ""
    mean = f"the mean of the former workers' {models}optimizer states"
    effects = {
        f"each resumes from {mean if saved_workers > 1 else 'the saved state'}": averaged,
        f"the residuals keep their {conversion.policy}": residuals,
        "the slices of the optimizer's state are redistributed": sliced,
    }
    if saved_workers != num_workers and redistributed:
        summary = "; ".join(effect for effect, leaves in effects.items() if leaves)
        yield f"the number of workers changes from {saved_workers} to {num_workers}; {summary}"
    elif num_workers > 1 and any(x.saved.workers for x in averaged):
        yield f"the run resumes from the mean state of its {num_workers} workers"
    elif num_workers > 1 and averaged:
        yield f"each of the {num_workers} workers resumes from the saved state"


def describe_conversions(conversion: RestorePlan) -> Iterator[str]:
    """Yields messages about changed optimizer dtypes and a discarded model state."""
    if cast := [x for x in conversion.sources if chain.in_opt_state(x) and conversion.is_cast(x)]:
        saved = conversion.saved[conversion.sources[cast[0]].path]["dtype"]
        yield (
            f"the optimizer's state is converted from {saved} to "
            f"{conversion.wanted[cast[0]].dtype} in {quoted(cast, 2)}"
        )
    had_state, has_state = (
        any(is_below(path, ["model_state"]) for path in paths)
        for paths in (conversion.saved, conversion.wanted)
    )
    if had_state and not has_state:
        yield (
            "the checkpoint's model state, including any moving average of ema=, is left out, "
            "because the step has none"
        )


def describe_method_changes(match: StateMatch, knows_methods: bool) -> Iterator[str]:
    """Yields a message for each method that was removed, added or changed."""
    for method in match.replaced if knows_methods else ():
        lost = sorted(fields_below(method.path, match.unused) - _METRIC_FIELDS)
        state = f", and without {quoted(lost, 8)} of its state" if lost else ""
        yield f"the run resumes without {method.name}{state}"
    if match.results:
        yield "the parameters start from the result of the former method"
    if match.moments:
        yield "Adam's moments are kept"
    for pair in match.pairs:
        if pair.saved is not None and (changes := list(_describe_pair(pair, match))):
            yield f"{pair.current.name} resumes with changes: {'; '.join(changes)}"
        # A checkpoint without descriptions may have had a method that has no state.
        elif not pair.saved and (
            match.is_described or fields_below(pair.current.path, match.initial)
        ):
            yield f"the run resumes with {pair.current.name}"


def _describe_pair(pair: MethodPair, match: StateMatch) -> Iterator[str]:
    assert pair.saved is not None
    for name, (before, now) in pair.changed_settings.items():
        yield f"{name} from {_format_setting(before, now)} to {_format_setting(now, before)}"
    if new := fields_below(pair.current.path, match.initial) - _METRIC_FIELDS:
        yield f"initialized in its state: {quoted(sorted(new), 8)}"
    if lost := fields_below(pair.saved.path, match.unused) - _METRIC_FIELDS:
        yield f"left out of its state: {quoted(sorted(lost), 8)}"


def _format_setting(setting: object, other: object) -> str:
    """Formats a setting. A repr like ``Codec(a=1, b=2)`` shows only fields that ``other`` lacks.

    If ``other`` has a different class, only the first field is shown. One of jdml's codecs is
    shown as the call that creates it.
    """
    if (codec := translate_codec_repr(str(setting))) != str(setting):
        return codec
    calls = [_CALL.fullmatch(str(x)) for x in (setting, other)]
    if not calls[0]:
        return str(setting)
    kind, fields = calls[0][1], _FIELD.findall(calls[0][2])
    if not calls[1] or calls[1][1] != kind:  # the first field usually matters most
        return f"{kind}({', '.join(fields[:1])})"
    others = _FIELD.findall(calls[1][2])
    return f"{kind}({', '.join(x for x in fields if x not in others)})"


def describe_optimizer(
    match: StateMatch, root: str, starts: Mapping[chain.ChainEntry, int]
) -> str | None:
    """Describes the changes of the Optax state at ``root`` outside of its methods, if any.

    ``starts`` has the step at which each new transformation is added.
    """
    methods = [pair.current.path for pair in match.pairs if pair.current.path]

    def is_own(path: str) -> bool:
        return is_below(path, [root]) and not is_below(path, methods)

    effects = []
    for entry, step in starts.items():
        if is_own(entry.path) and entry.counts_steps:
            effects.append(f"a new schedule starts at step {step}")
        elif is_own(entry.path):
            effects.append(f"{entry.name} starts from its initial state")
    if unused := find_unused_leaves(match, root):
        effects.append(f"{quoted(unused)} of its state cannot be used")
    if effects:
        effects.append("the rest of the state is kept")
    elif any(path != x.path and is_own(path) for path, x in match.sources.items()):
        effects.append("its state is kept")
    else:
        return None
    return f"the optimizer at {root!r} has changed: {'; '.join(dict.fromkeys(effects))}"


def find_unused_leaves(match: StateMatch, root: str) -> list[str]:
    """Returns an optimizer's discarded leaves that no message about a method covers."""
    return [x for x in match.unused if is_below(x, [root]) and not is_below(x, match.saved_methods)]
