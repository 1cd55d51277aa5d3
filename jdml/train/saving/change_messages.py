"""The lines with which a resumed run says how its state differs from the saved one."""

import re
from collections.abc import Iterator

from jdml._checks import quoted
from jdml.train.saving import chain
from jdml.train.saving.conversion import RestorePlan
from jdml.train.saving.methods import MethodPair, fields_below
from jdml.train.saving.state_match import StateMatch
from jdml.train.saving.worker_layouts import is_below

_METRIC_FIELDS = {"metrics"}
_CALL = re.compile(r"(\w+)\((\w+=.*)\)")
_FIELD = re.compile(r"\w+=(?:\w*\(.*\)|[^,]+)")


def describe_worker_changes(
    conversion: RestorePlan, saved_workers: int, num_workers: int
) -> Iterator[str]:
    """What has become of the arrays that each worker has for itself."""
    moved = {path: x for path, x in conversion.sources.items() if x.is_redistributed}
    sliced = {
        path
        for path, x in moved.items()
        if (x.saved.sliced_dim, x.target.sliced_dim) != (None, None)
    }
    unsent = {path for path in moved.keys() - sliced if path in conversion.residuals}
    own = [moved[path] for path in moved.keys() - sliced - unsent]
    # The parameters may come from the former method's result instead.
    models = "models and " * any(is_below(x.path, ["params"]) for x in own)
    mean = f"the mean of the former workers' {models}optimizer states"
    effects = {
        f"each goes on from {mean if saved_workers > 1 else 'the saved state'}": own,
        f"the residuals keep their {conversion.policy}": unsent,
        "the slices of the optimizer's state are cut anew": sliced,
    }
    if saved_workers != num_workers and moved:
        said = "; ".join(effect for effect, leaves in effects.items() if leaves)
        yield f"the number of workers changes from {saved_workers} to {num_workers}; {said}"
    elif num_workers > 1 and any(x.saved.workers for x in own):
        yield f"the run goes on from the mean state of its {num_workers} workers"
    elif num_workers > 1 and own:
        yield f"each of the {num_workers} workers goes on from the saved state"


def describe_conversions(conversion: RestorePlan) -> Iterator[str]:
    """Which dtypes have changed, and whether the model's state is left out."""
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
        yield "the checkpoint's model state is left out, because the step has none"


def describe_method_changes(match: StateMatch) -> Iterator[str]:
    """One line for each method that is gone, is new, or has changed."""
    for method in match.replaced:
        lost = sorted(fields_below(method.path, match.unused) - _METRIC_FIELDS)
        state = f", and without {quoted(lost, 8)} of its state" if lost else ""
        yield f"the run goes on without {method.name}{state}"
    if any(
        chain.in_opt_state(x.path)
        for path, x in match.sources.items()
        if not chain.in_opt_state(path)
    ):
        yield "the parameters start from the result of the former method"
    if match.moments:
        yield "Adam's moments are kept"
    for pair in match.pairs:
        if pair.saved is not None and (changes := list(_describe_pair(pair, match))):
            yield f"{pair.current.name} goes on with changes: {'; '.join(changes)}"
        # A checkpoint without descriptions may have had a method that has no state.
        elif not pair.saved and (
            match.is_described or fields_below(pair.current.path, match.initial)
        ):
            yield f"the run goes on with {pair.current.name}"


def _describe_pair(pair: MethodPair, match: StateMatch) -> Iterator[str]:
    assert pair.saved is not None
    for name, (before, now) in pair.changed_settings.items():
        yield f"{name} from {_format_setting(before, now)} to {_format_setting(now, before)}"
    if new := fields_below(pair.current.path, match.initial) - _METRIC_FIELDS:
        yield f"initialized in its state: {quoted(sorted(new), 8)}"
    if lost := fields_below(pair.saved.path, match.unused) - _METRIC_FIELDS:
        yield f"left out of its state: {quoted(sorted(lost), 8)}"


def _format_setting(setting: object, other: object) -> str:
    """A setting, which may be the ``repr`` of a codec; then only with the fields that differ."""
    calls = [_CALL.fullmatch(str(x)) for x in (setting, other)]
    if not calls[0]:
        return str(setting)
    kind, fields = calls[0][1], _FIELD.findall(calls[0][2])
    if not calls[1] or calls[1][1] != kind:  # the first field says most, such as bits or rank
        return f"{kind}({', '.join(fields[:1])})"
    others = _FIELD.findall(calls[1][2])
    return f"{kind}({', '.join(x for x in fields if x not in others)})"


def describe_new_entries(match: StateMatch, step: int) -> list[str]:
    """How each new transformation outside the methods starts."""
    methods = [x.current.path for x in match.pairs if x.current.path]
    starts = (
        f"a new schedule starts at step {step}"
        if part.counts_steps
        else f"{part.name} starts from its initial state"
        for part in match.new_entries
        if not is_below(part.path, methods)
    )
    return list(dict.fromkeys(starts))


def find_unused_optimizer_leaves(match: StateMatch) -> list[str]:
    """The saved leaves that are left out, and that no line of a method names."""
    return [path for path in match.unused if not is_below(path, match.saved_methods)]
