"""Restores a training state for a script that has changed since the checkpoint was saved.

The optimizer, the distributed training methods (such as DiLoCo), the hyperparameters and the number
of workers may all differ. ``reading.read_step`` builds a ``ScriptChanges`` from the checkpoint's
metadata, reads the arrays that its ``conversion`` asks for, and calls ``apply`` to initialize the
remaining leaves and report the differences.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import quoted
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume
from jdml.migrations.checkpoints import migrate_trainer_state, migrate_tree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import CheckpointWarning
from jdml.sharding.paths import drop_paths, leaves_with_paths
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.step.state.offload import fetch_eagerly
from jdml.train.saving import change_messages
from jdml.train.saving.conversion import CheckpointMismatch, RestorePlan
from jdml.train.saving.inputs import ScriptInputs
from jdml.train.saving.method_records import get_subtree
from jdml.train.saving.methods import MethodPair, fields_below
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.saving.state_match import StateMatch

Arrays = dict[str, jax.Array]

_RESTORED = "the parameters and the rest of the state are restored"


class ScriptChanges:
    """The differences between a checkpoint and the full state from ``init_state.abstract``.

    Args:
      metadata: The checkpoint's metadata record.
      wanted: The abstract leaves of the state to restore, by path.
      inputs: The step, initial values and frozen weights of the current script.
      policy: The policy for restoring error feedback residuals.

    Attributes:
      conversion: The plan for all leaves that are not newly initialized.

    Raises:
      CheckpointMismatch: the checkpoint belongs to another model.
    """

    def __init__(
        self,
        metadata: Json,
        wanted: Mapping[str, Any],
        inputs: ScriptInputs,
        policy: ResidualPolicy,
    ) -> None:
        if inputs.step.rules_version is not None:  # a Trainer's step
            metadata = migrate_trainer_state(metadata, wanted)
        else:
            metadata = migrate_tree(metadata, wanted)
        if reason := inputs.describe_trainable_mismatch(metadata) or inputs.describe_other_base(
            metadata
        ):
            raise CheckpointMismatch(reason)
        self._metadata, self._wanted, self._inputs = metadata, wanted, inputs
        # match.sources maps current paths to saved leaves, and match.initial lists the paths to
        # initialize. match.pairs relates current methods to saved ones, and match.moments describes
        # the optimizer moments to transfer, if any.
        self._match = match = StateMatch(metadata, wanted, inputs.step, policy)
        restored = drop_paths(wanted, match.initial)
        extra_sources = match.moments.extra_sources if match.moments else {}
        self.conversion = RestorePlan(
            metadata["leaves"],
            restored | dict.fromkeys(extra_sources, wanted["step"]),
            match.sources | extra_sources,
            match.residuals,
            policy,
            match.model_weight,
            filled=metadata["filled"],
        )
        self._saved_workers = match.saved_workers or inputs.num_workers

    def apply(self, arrays: Arrays, name: str, log: Callable[[str], None]) -> Arrays:
        """Returns the full state by path, given the converted arrays, and reports each change.

        In order, it initializes new leaves, rescales a transferred second moment, runs each
        method's ``convert``, and applies the hyperparameters that the script has changed.

        Changes that may harm the run are warnings, in which ``name`` describes the checkpoint. The
        others are passed to ``log``.
        """
        metadata, inputs, match = self._metadata, self._inputs, self._match
        arrays = arrays | self._place(self._initial_leaves(arrays))
        if transfer := match.moments:
            on_device = fetch_eagerly(
                {path: arrays[path] for path in transfer.sources | transfer.extra_sources}
            )
            arrays |= self._place(transfer.rescale_second_moment(on_device))
        messages = [
            *metadata["notes"],
            *change_messages.describe_worker_changes(
                self.conversion, self._saved_workers, inputs.num_workers
            ),
            *change_messages.describe_conversions(self.conversion),
            *change_messages.describe_method_changes(match),
        ]
        for pair in match.pairs:
            arrays |= self._run_method_converter(pair, arrays, messages.append)
        # A method with a convert function handles its scalars itself, such as ADMM's penalty.
        converted = {x.current.path for x in match.pairs if x.placed.description.convert}
        saved_paths = {
            p: x.path for p, x in match.sources.items() if p.rpartition("/")[0] not in converted
        }
        updated, setting_messages = inputs.compare_settings(metadata, arrays, saved_paths)
        # Copied, because the state is donated to the step.
        arrays |= self._place({path: jnp.copy(inputs.settings[path]) for path in updated})
        messages += setting_messages
        new_entries = change_messages.describe_new_entries(match, metadata["step"])
        if unused := change_messages.find_unused_optimizer_leaves(match):
            warn_once_per_job(
                f"The {name} belongs to another optimizer: {quoted(unused)} of its state cannot be "
                f"used; {', '.join([*new_entries, _RESTORED])}.",
                CheckpointWarning,
            )
        elif new_entries:
            messages.append(
                "the checkpoint belongs to another optimizer: "
                f"{', '.join([*new_entries, _RESTORED])}"
            )
        if frozen := inputs.describe_unverified_frozen(metadata):
            warn_once_per_job(
                f"The {name} was trained with other values of the frozen weights {frozen}, and "
                "does not record whether only their rounding differs. The run continues with the "
                "given ones; if that is not intended, pass the former weights.",
                CheckpointWarning,
            )
        for message in (*messages, *inputs.describe_overridden_inputs(metadata)):
            log(message)
        return arrays

    def _unflatten(self, arrays: Arrays) -> Any:
        structure = jax.tree.structure(self._inputs.step.abstract_state)
        return jax.tree.unflatten(structure, map(arrays.get, self._wanted))

    def _place(self, arrays: Arrays) -> Arrays:
        return {path: jax.device_put(x, self._wanted[path].sharding) for path, x in arrays.items()}

    def _initial_leaves(self, arrays: Arrays) -> Arrays:
        """Initializes the leaves that were not restored. New schedules start at the saved step."""
        new = self._inputs.step.initial_leaves(self._match.initial, self._unflatten(arrays).params)
        for path in (
            x for entry in self._match.new_entries if entry.counts_steps for x in entry.leaves
        ):
            new[path] = jnp.broadcast_to(jnp.copy(arrays["step"]), new[path].shape)
        return new

    def _run_method_converter(
        self, pair: MethodPair, arrays: Arrays, log: Callable[[str], None]
    ) -> Arrays:
        """Calls a method's ``convert`` on its restored state, and returns the changed leaves."""
        (description, prefix), match = pair.placed, self._match
        has_moments = match.moments is not None and match.moments.path == pair.current.path
        if description.convert is None or prefix is None or not (pair.saved or has_moments):
            return {}
        state = self._unflatten(arrays)
        resume = Resume(
            self._saved_workers,
            self._inputs.num_workers,
            pair.saved.settings if pair.saved else {},
            fields_below(pair.current.path, match.initial),
            state.params,
            log,
            fields_below(pair.saved and pair.saved.path, match.unused),
            frozenset(pair.changed_settings),
        )
        has_changed = resume.saved_workers != resume.num_workers or any(
            (resume.new_fields, resume.lost_fields, resume.changed_settings)
        )

        def convert(before: PyTree, params: PyTree) -> Arrays:
            if has_changed:  # an offloaded state stays on the host unless there is work to do
                before = fetch_eagerly(before)
            return run_converter(description, before, resume._replace(params=params))

        mesh = self._inputs.step.mesh
        changed = call_on_auto_axes(
            convert, mesh, get_subtree(prefix, state.opt_state), state.params, explicit=True
        )
        # A state that is a single array has the path "<root>".
        return self._place({f"{prefix}/{x}".removesuffix("/<root>"): y for x, y in changed.items()})


def run_converter(description: MethodDescription, before: PyTree, resume: Resume) -> Arrays:
    """Calls a method's ``convert``, and returns the changed leaves by their paths in its state."""
    assert description.convert is not None
    after = description.convert(before, resume)
    _check_converted(description.name, before, after)
    pairs = zip(leaves_with_paths(before), jax.tree.leaves(after), strict=True)
    # Copied, because no two leaves of a donated state may share a buffer.
    return {path: jnp.copy(new) for (path, old), new in pairs if new is not old}


def _check_converted(name: str, before: PyTree, after: PyTree) -> None:
    old, new = (
        {path: f"{jax.typeof(x).dtype}{list(jnp.shape(x))}" for path, x in leaves_with_paths(tree)}
        for tree in (before, after)
    )
    for path in {**old, **new}:
        if old.get(path) != new.get(path):
            raise TypeError(
                f"{name}: its convert got {old.get(path)} as {path!r}, but returned "
                f"{new.get(path)}. It must return a state with the same leaves, shapes and dtypes."
            )
