"""Implements ``step.restore``, which reads a checkpoint into the shards of a step's plan."""

import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal

import jax

from jdml._checks import get_signature, refuse
from jdml.compiler.planning.kept_workers import plans_workers
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.creation import PlannedState
from jdml.custom_step.options import JitOptions
from jdml.runtime.hosts import initialize
from jdml.sharding.paths import leaves_with_paths
from jdml.step.call.step_log import StepLog
from jdml.step.capture.refs import to_ref_values
from jdml.train.saving.checkpointer import Checkpointer, Restored
from jdml.train.saving.rewinding import find_chosen_step
from jdml.train.saving.saved_mesh import SavedMesh, read_saved_mesh
from jdml.train.saving.target import RestoreTarget
from jdml.weights.loading.primitive import has_loads


class RestoredState:
    """Recognizes the state from a checkpoint among a step's arguments, without keeping it alive.

    A loop that trains the state of an earlier checkpoint *rewinds* its run: its next save moves the
    later checkpoints aside. A loop that only evaluates that state, or uses it as a frozen
    reference, must not. So the step calls :meth:`report_training` before each training call.
    """

    def __init__(self, checkpointer: Checkpointer, state: Any) -> None:
        self._checkpointer = weakref.ref(checkpointer)
        self._choice = checkpointer.rewinding.choice
        self._array_by_id: weakref.WeakValueDictionary[int, jax.Array]
        self._array_by_id = weakref.WeakValueDictionary()
        if self._choice is not None:  # Training the newest state rewinds nothing.
            for leaf in jax.tree.leaves(to_ref_values(state)):
                if isinstance(leaf, jax.Array):
                    self._array_by_id[id(leaf)] = leaf

    @property
    def is_pending(self) -> bool:
        """Whether training this state could still rewind the run."""
        checkpointer = self._checkpointer()
        has_choice = checkpointer is not None and checkpointer.rewinding.choice is not None
        return has_choice and bool(self._array_by_id)

    def report_training(self, analysis: StepAnalysis, leaves: Sequence[Any]) -> None:
        """Tells the checkpointer if a step with these arguments trains the state."""
        trained = _find_trained_leaves(analysis)
        if not any(id(leaves[index]) in self._array_by_id for index in trained):
            return
        self._array_by_id.clear()
        if (checkpointer := self._checkpointer()) is not None and self._choice is not None:
            checkpointer.rewinding.continue_from(self._choice)


def _find_trained_leaves(analysis: StepAnalysis) -> set[int]:
    """Returns the indices of the parameters among the step's flattened arguments.

    The analysis misses those that plain ``jax.grad`` trains, so then every changed array counts.
    """
    if analysis.params and not analysis.plain_gradient_lines:
        return analysis.params
    return analysis.params | analysis.changed_leaves


def restore_state(
    checkpointer: Checkpointer,
    function: Callable[..., Any],
    options: JitOptions,
    plan_state: Callable[[dict[str, Any], SavedMesh | None], PlannedState],
    kwargs: dict[str, Any],
    log: StepLog,
) -> Restored:
    """Restores or creates the state that ``plan_state`` plans for these keyword arguments."""
    if not isinstance(checkpointer, Checkpointer):
        refuse("restore", "checkpointer", checkpointer, "a jdml.train.Checkpointer(folder)")
    initialize()
    checkpointer.wait()  # Otherwise only some processes might see a save that is just ending.
    choices = _find_choice_keywords(function, kwargs)
    examples = {name: value for name, value in kwargs.items() if name not in choices}
    if "step" in examples and not choices:
        _check_step_example(examples["step"], checkpointer.steps(), log)
    given = kwargs[choices[0]] if choices else None
    step = find_chosen_step(checkpointer.folder, given)  # A wrong one fails before planning.
    is_best = isinstance(given, str) and given == "best"
    choice: int | Literal["best"] | None = "best" if is_best else step
    if step not in (None, checkpointer.latest_step()) and choice == checkpointer.rewound_to:
        log(
            f"the run has already continued from step={choice!r}, and has reached step "
            f"{checkpointer.latest_step()}; to resume there, restore without choosing a step"
        )
    # With `workers=` or `codec=`, the result depends on the size of the mesh axis "data". Unless
    # the user has set that size, the plan tries to keep the checkpoint's.
    saved = None
    if (options.workers or options.codec is not None) and plans_workers(options):
        saved = read_saved_mesh(checkpointer.folder, step)
    planned = plan_state(examples, saved)
    if step is None and checkpointer.latest_step() is None:
        return checkpointer.restore(planned.create(), missing_ok=True)
    shapes = planned.hand_over(planned.abstract_leaves)  # the state as shapes with shardings
    # Arrays that the checkpoint lacks are created as by `step.init`.
    target = RestoreTarget(shapes, None, None, functools.partial(_create_leaves, planned))
    restored = checkpointer.restore(target, choice, say=log)
    if has_loads(planned.traced.jaxpr):
        log(f"the weights come from step {restored.step} of the run, and not from jdml.load")
    return restored._replace(state=planned.with_refs(restored.state))


def _find_choice_keywords(function: Callable[..., Any], kwargs: dict[str, Any]) -> list[str]:
    """Returns which of ``step`` and ``checkpoint_step`` chooses the checkpoint, as a list.

    A keyword that the user's function accepts is an example of its argument instead.
    """
    if not kwargs:
        return []
    own = set()
    for parameter in get_signature(function).parameters.values():
        if parameter.kind == parameter.VAR_KEYWORD:
            own.add("step")
        elif parameter.kind != parameter.POSITIONAL_ONLY:
            own.add(parameter.name)
    choices = list(kwargs.keys() & ({"step", "checkpoint_step"} - own))
    if len(choices) > 1:
        raise ValueError("restore: step= and checkpoint_step= both choose a checkpoint; pass one.")
    return choices


def _check_step_example(example: Any, steps: list[int], log: StepLog) -> None:
    """Says that ``step=`` chooses no checkpoint; raises if it may be meant to."""
    message = (
        "restore: step= is an example of the function's own argument; to choose a checkpoint, pass "
        "checkpoint_step=, or checkpoint_step=None for the newest"
    )
    if isinstance(example, int | str) and example in ("best", *steps[:-1]):
        raise ValueError(f"{message}.")
    if steps:
        log(message)


def _create_leaves(
    planned: PlannedState, wanted: Mapping[str, Any], restored: Mapping[str, jax.Array]
) -> dict[str, jax.Array]:
    """Creates only the arrays at these paths, from the restored ones where they depend on them."""
    types = planned.traced.types
    index_by_id = {id(leaf): index for index, leaf in enumerate(types)}
    indices = {}
    for path, leaf in leaves_with_paths(planned.assemble(types)):
        if id(leaf) in index_by_id:  # Other leaves are static.
            indices[path] = index_by_id[id(leaf)]
    user_mesh = planned.signature.user_mesh
    known = {index: restored[path] for path, index in indices.items() if path in restored}
    created = planned.create_leaves([indices[path] for path in wanted], known)
    return dict(zip(wanted, user_mesh.to_user(created), strict=True))
