"""Records a training script's inputs in each checkpoint, so that a resume can report changes.

A checkpoint does not contain the frozen weights, and restoring it overrides the initial weights,
the model state, the random key and the hyperparameters in the optimizer state. Comparing these
inputs with the saved state would not reveal an edited script, because training changes them too.
The checkpoint's metadata therefore has an optional entry ``inputs``:

- ``frozen``: the checksum (digest) of each frozen weight;
- ``frozen_sums``: its shape, and an order-independent digest that survives a different split into
  pipeline stages;
- ``frozen_sketches``: its ``Sketch``, which tells other values from those that are rounded anew;
- ``initial``: the digests of the initial trainable weights and model state, and of the function
  with which a Trainer created them;
- ``key``: the digest of the random key that the script has passed;
- ``settings``: the initial values of the hyperparameters and float scalars in the optimizer state;
- ``per_worker``: the paths of the leaves that have a leading dim with one entry per worker;
- ``results``: the paths of the subtrees in which distributed training methods store the model;
- ``overridden``: the parameters, if any, that are not read from these subtrees;
- ``rules``: for a Trainer's run, the version of its state.
"""

from collections.abc import Collection, Mapping
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jdml._checks import abridged, quoted
from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod, result_trees
from jdml.migrations.checkpoints import infer_per_worker_paths
from jdml.sharding.multihost.sketches import Sketch, sketch_arrays
from jdml.sharding.paths import leaves_with_paths, replace_leaves
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.record import Json
from jdml.train.saving.target import CreateLeaves

_HYPERPARAMETER = "/hyperparams/"  # the field of optax.inject_hyperparams
_SCHEDULE = "/hyperparams_states/"
_INITIAL_TREES = {"params": "initial weights", "model_state": "initial model state"}


class CheckpointedStep(Protocol):
    """The interface that checkpoints need from a ``TrainStep``, once ``init_state`` was called."""

    frozen: tuple[jax.Array, ...]

    @property
    def rules_version(self) -> int | None: ...

    @property
    def abstract_state(self) -> Any: ...

    @property
    def per_worker(self) -> Any: ...

    @property
    def methods(self) -> tuple[PlacedMethod, ...]: ...

    @property
    def overridden_results(self) -> frozenset[str]: ...

    @property
    def mesh(self) -> Mesh: ...

    @property
    def workers(self) -> str | tuple[str, ...]: ...

    def with_frozen(self, params: PyTree) -> PyTree: ...

    def initial_leaves(self, paths: Collection[str], params: PyTree = None) -> dict[str, Any]: ...


class AbstractStepCounter(jax.ShapeDtypeStruct):
    """The abstract ``step`` leaf of a training state, which also carries its ``TrainStep``.

    This lets ``Checkpointer.restore`` find the step function from the abstract state alone. It is
    attached to a leaf because ``jax.tree`` functions preserve leaves.
    """

    train_step: CheckpointedStep

    def __init__(self, like: jax.ShapeDtypeStruct, train_step: CheckpointedStep) -> None:
        super().__init__(like.shape, like.dtype, sharding=like.sharding)
        object.__setattr__(self, "train_step", train_step)


def get_train_step(abstract_state: PyTree) -> CheckpointedStep | None:
    """Returns the step attached to a state from ``init_state.abstract``; None for other trees."""
    counter = getattr(abstract_state, "step", None)
    return counter.train_step if isinstance(counter, AbstractStepCounter) else None


class ScriptInputs:
    """The inputs of the current script. All processes must make the same calls.

    Args:
      step: The run's step.
      params, key, model_state: The arguments of ``init_state``; each may be None or abstract.
      digests: Further entries of ``initial``.

    Attributes:
      settings: The initial values of the optimizer's constant hyperparameters and float scalars.
    """

    def __init__(
        self,
        step: CheckpointedStep,
        params: PyTree,
        key: jax.Array | int | None,
        model_state: PyTree,
        digests: Json | None = None,
    ) -> None:
        self.step, self._frozen_arrays = step, step.frozen
        key = jax.random.key(key) if isinstance(key, int) else key
        given = leaves_with_paths({"params": params, "model_state": model_state, "key": key})
        stored = dict(leaves_with_paths(step.abstract_state))
        self._initial = (digests or {}) | digest_inputs(
            {p: x for p, x in given if p in stored and not isinstance(x, jax.ShapeDtypeStruct)}
        )
        self._key = self._initial.pop("key", None)  # training does not change the saved key
        frozen = _frozen_by_path(step)
        self._frozen = digest_inputs(frozen)
        sums = digest_inputs(frozen, ordered=False)
        self._frozen_sums = {path: (list(x.shape), sums[path]) for path, x in frozen.items()}
        self._frozen_sketches = sketch_arrays(frozen)
        self.settings = step.initial_leaves(_setting_paths(step.abstract_state.opt_state))

    def covers(self, step: CheckpointedStep) -> bool:
        """Returns whether these inputs belong to ``step`` and its current frozen weights."""
        return step is self.step and step.frozen is self._frozen_arrays

    def as_json(self) -> Json:
        """Returns the ``inputs`` entry of a checkpoint's metadata."""
        settings = {path: _to_floats(x) for path, x in self.settings.items()}
        version, overridden = self.step.rules_version, sorted(self.step.overridden_results)
        return {
            **({} if version is None else {"rules": version}),
            "frozen": self._frozen,
            "frozen_sums": self._frozen_sums,
            "frozen_sketches": {path: list(x) for path, x in self._frozen_sketches.items()},
            "initial": self._initial,
            "key": self._key,
            "settings": settings,
            "per_worker": [path for path, flag in leaves_with_paths(self.step.per_worker) if flag],
            "results": result_trees(self.step.methods),
            **({"overridden": overridden} if overridden else {}),
        }

    def create_leaves(
        self, wanted: Mapping[str, Any], restored: Mapping[str, jax.Array]
    ) -> dict[str, jax.Array]:
        """Initializes leaves of the state from the restored parameters; see ``CreateLeaves``."""
        params = replace_leaves({"params": self.step.abstract_state.params}, restored)["params"]
        new = self.step.initial_leaves(wanted, params)
        return {path: jax.device_put(x, wanted[path].sharding) for path, x in new.items()}

    def describe_mismatch(self, metadata: Json) -> str | None:
        """Returns an error message if other weights are trained or frozen, else None."""
        return self._describe_other_trainable(metadata) or self._describe_other_base(metadata)

    def _describe_other_trainable(self, metadata: Json) -> str | None:
        """Returns an error message if the set of trainable weights has changed, else None."""
        trained = dict(leaves_with_paths(self.step.abstract_state))
        unfrozen = [path for path in _get_recorded_input(metadata, "frozen") if path in trained]
        newly_frozen = [path for path in self._frozen if path in metadata["leaves"]]
        changes = [f"{quoted(unfrozen)} frozen, now trained"] if unfrozen else []
        changes += [f"{quoted(newly_frozen)} trained, now frozen"] if newly_frozen else []
        if not changes:
            return _describe_missing_adapters(metadata["leaves"] | metadata["filled"], trained)
        return (
            f"was saved with {', and '.join(changes)}. Resume with the same frozen weights, or "
            "start a new run in another folder from this run's parameters."
        )

    def _describe_other_base(self, metadata: Json) -> str | None:
        """Returns an error message if frozen weights differ by more than rounding, else None."""
        if not (saved := _get_recorded_input(metadata, "frozen_sketches")):
            return None
        sketches = self._frozen_sketches
        other = [
            path
            for path in self._find_changed_frozen(metadata)
            if path not in saved.keys() & sketches.keys()
            or Sketch(*saved[path]).differs_from(sketches[path])
        ]
        if not other:
            return None
        return (
            f"was trained with other values of the frozen weights {quoted(other)}. Pass the former "
            "weights (random ones need a fixed seed), or start a new run in another folder."
        )

    def describe_unverified_frozen(self, metadata: Json) -> str | None:
        """Lists the frozen weights whose bits have changed, if the checkpoint has no sketches."""
        if _get_recorded_input(metadata, "frozen_sketches"):
            return None
        changed = self._find_changed_frozen(metadata)
        return quoted(changed) if changed else None

    def _find_changed_frozen(self, metadata: Json) -> list[str]:
        """Returns the frozen weights whose bits differ from the checkpoint's."""
        before = _get_recorded_input(metadata, "frozen")
        if not self._frozen or not before:
            return []
        for path, (shape, total) in _get_recorded_input(metadata, "frozen_sums").items():
            new_shape, new_total = self._frozen_sums.get(path, (shape, None))
            if new_shape != shape and new_total == total:  # only the pipeline split changed
                before[path] = self._frozen[path]
        # A frozen LoRA adapter that the run began without has no effect.
        paths = {**before, **{p: x for p, x in self._frozen.items() if "/lora/" not in p}}
        return [path for path in paths if before.get(path) != self._frozen.get(path)]

    def describe_overridden_inputs(self, metadata: Json) -> list[str]:
        """Returns a message for each changed input that the checkpoint overrides."""
        messages = [
            f"the checkpoint overrides the {what}, changed since the last start in {quoted(paths)}"
            for what, paths in self._find_changed_initial(metadata).items()
        ]
        if self._key not in (None, metadata["digests"].get("key")):
            messages.append("the checkpoint's random key overrides the given one, which differs")
        return messages

    def find_changed(self, metadata: Json) -> list[str]:
        """Names the inputs that are neither the saved script's nor the checkpoint's own values."""
        digests = metadata["digests"]
        changed = [
            what
            for what, paths in self._find_changed_initial(metadata).items()
            if any(self._initial[path] != digests.get(path) for path in paths)
        ]
        if self._key not in (None, digests.get("key"), metadata.get("inputs", {}).get("key")):
            changed.append("random key")
        return changed

    def _find_changed_initial(self, metadata: Json) -> dict[str, list[str]]:
        """Returns the paths of the initial weights and model state that the script has changed."""
        before, changed = _get_recorded_input(metadata, "initial"), dict[str, list[str]]()
        for path, digest in self._initial.items():
            what = _INITIAL_TREES.get(path.split("/")[0])
            if what and before.get(path, digest) != digest:
                changed.setdefault(what, []).append(path)
        return changed

    def compare_settings(
        self, metadata: Json, restored: Mapping[str, jax.Array], sources: Mapping[str, str]
    ) -> tuple[list[str], list[str]]:
        """Decides which hyperparameters take the script's value instead of the saved one.

        If the script passes the same initial value as before, the saved value wins, because a hook
        may have changed it during the run. Other scalars, such as a loss scale, are always
        restored.

        Args:
          metadata: The checkpoint's metadata record.
          restored: The arrays that were read, by their paths in the state.
          sources: Maps those paths to the paths in the checkpoint.

        Returns:
          The paths that take the script's value, and a message for each change.
        """
        updated, messages = [], []
        for path in sorted(self.settings.keys() & sources.keys()):
            given, saved = _to_floats(self.settings[path]), _to_floats(restored[path])
            old_initial = _get_recorded_input(metadata, "settings").get(sources[path])
            is_hyperparameter = _HYPERPARAMETER in path
            # Nothing to report if the script's value equals the saved one, or has not been edited.
            # Without a recorded initial value, only hyperparameters are reported.
            if _are_close(given, saved) or (
                _are_close(given, old_initial) if old_initial else not is_hyperparameter
            ):
                continue
            if old_initial and is_hyperparameter:
                updated.append(path)
                messages.append(
                    f"{path!r} changes from {_format_floats(saved)} to {_format_floats(given)}"
                )
            else:
                messages.append(_describe_override(path, saved, given))
        return updated, messages


def describe_kept_hyperparameters(state: PyTree, create_leaves: CreateLeaves) -> list[str]:
    """Reports constants of ``inject_hyperparams`` in a restored tree that are not the script's."""
    restored = dict(leaves_with_paths(state))
    constants = {}
    for path, leaf in restored.items():
        if _is_constant_hyperparameter(path, restored) and isinstance(leaf, jax.Array):
            constants[path] = leaf
    if not constants:
        return []
    try:
        initial = create_leaves(constants, restored)
    except ValueError, RuntimeError:  # The script has passed only shapes, or donated arrays.
        return []
    messages = []
    for path, leaf in constants.items():
        saved = _to_floats(leaf)
        given = _to_floats(initial[path])
        if not _are_close(saved, given):
            override = _describe_override(path, saved, given)
            messages.append(f"{override}; to change it, set it in the restored state")
    return messages


def _describe_override(path: str, saved: list[float], given: list[float]) -> str:
    return (
        f"the checkpoint's {_format_floats(saved)} overrides the initial value "
        f"{_format_floats(given)} of {path!r}"
    )


def _is_constant_hyperparameter(path: str, state: Mapping[str, object]) -> bool:
    """Checks for a hyperparameter without a schedule, which would compute it anew in each step."""
    if _HYPERPARAMETER not in path:
        return False
    schedule = path.replace(_HYPERPARAMETER, _SCHEDULE) + "/"
    return not any(f"{other}/".startswith(schedule) for other in state)


def get_per_worker_paths(metadata: Json) -> frozenset[str]:
    """Returns the paths of a checkpoint's leaves that may have a worker dim."""
    if (recorded := metadata.get("inputs", {}).get("per_worker")) is not None:
        return frozenset(recorded)
    return infer_per_worker_paths(metadata)


def _describe_missing_adapters(saved: Json, trained: Json) -> str | None:
    """Returns an error message if the checkpoint has only some of the model's LoRA adapters."""
    saved_adapters, model_adapters = (
        {path for path in paths if path.startswith("params/") and "/lora/" in path}
        for paths in (saved, trained)
    )
    if not (saved_adapters and saved_adapters < model_adapters):
        return None
    return (
        f"lacks the adapters {quoted(sorted(model_adapters - saved_adapters))}. Pass add_lora the "
        "targets with which the run began."
    )


def _frozen_by_path(step: CheckpointedStep) -> dict[str, jax.Array]:
    if not step.frozen:  # there are none, or the step got only their shapes
        return {}
    # The per-worker flags stand in for the trained weights, so only frozen leaves are arrays.
    joined = leaves_with_paths({"params": step.with_frozen(step.per_worker.params)})
    return {path: x for path, x in joined if isinstance(x, jax.Array)}


def _setting_paths(opt_state: PyTree) -> list[str]:
    """Returns the paths of unscheduled hyperparameters, and of float scalars except metrics."""
    state = dict(leaves_with_paths({"opt_state": opt_state}))

    def is_setting(path: str) -> bool:
        if _HYPERPARAMETER in path:
            return _is_constant_hyperparameter(path, state)
        is_float = jnp.issubdtype(state[path].dtype, jnp.floating)
        return is_float and not state[path].shape and "/metrics/" not in path

    return list(filter(is_setting, state))


def _get_recorded_input(metadata: Json, name: str) -> Json:
    return dict(metadata.get("inputs", {}).get(name, {}))


def _to_floats(x: jax.Array) -> list[float]:
    """Returns the elements of a small array's first local shard, that is, one worker's values."""
    return np.asarray(x.addressable_data(0)).astype(float).ravel().tolist()


def _are_close(a: list[float], b: list[float]) -> bool:
    # Other devices may round an initial value differently.
    return len(a) == len(b) and np.allclose(a, b, rtol=1e-6, atol=0, equal_nan=True)


def _format_floats(numbers: list[float]) -> str:
    return abridged([f"{x:.6g}" for x in numbers], 4)
