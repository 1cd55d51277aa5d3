"""What a script gives to a run, which its checkpoints record so that a later change is noticed.

A checkpoint does not hold the frozen weights, and it replaces the initial weights, the model's
state, the random key and the numbers in the optimizer's state. Comparing these with the saved state
shows nothing, because training changes them. The record therefore has an optional entry ``inputs``:

- ``frozen``: the digest of each frozen weight;
- ``frozen_sums``: its shape, and a digest that survives the layout of a pipeline's stages;
- ``initial``: the digest of each trained weight and each leaf of the model's state, at the start,
  and of the function with which a Trainer has created them;
- ``settings``: the initial values of the hyperparameters and float scalars of the chain's state;
- ``per_worker``: the paths of the leaves that have a worker dim;
- ``results``: the paths of the trees in which methods keep the trained model;
- ``rules``: for a run of the Trainer, the version of its rules; 1 if it is missing.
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
from jdml.sharding.divisibility import count_shards
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.record import Json

_HYPERPARAMETER = "/hyperparams/"  # the field of optax.inject_hyperparams
_SCHEDULE = "/hyperparams_states/"


class PreparedStep(Protocol):
    """What checkpoints use of a ``TrainStep`` whose ``init_state`` has been called."""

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
    def mesh(self) -> Mesh: ...

    @property
    def workers(self) -> str | tuple[str, ...]: ...

    def with_frozen(self, params: PyTree) -> PyTree: ...

    def initial_leaves(self, paths: Collection[str], params: PyTree = None) -> dict[str, Any]: ...


class AbstractStepCounter(jax.ShapeDtypeStruct):
    """The abstract step number of a training state, with the step that trains this state.

    The step is stored in a leaf because ``jax.tree`` functions preserve leaves.
    """

    train_step: PreparedStep

    def __init__(self, like: jax.ShapeDtypeStruct, train_step: PreparedStep) -> None:
        super().__init__(like.shape, like.dtype, sharding=like.sharding)
        object.__setattr__(self, "train_step", train_step)


def get_train_step(abstract_state: PyTree) -> PreparedStep | None:
    """The step of a whole state from ``init_state.abstract``; None for any other tree."""
    first = getattr(abstract_state, "step", None)
    return first.train_step if isinstance(first, AbstractStepCounter) else None


class ScriptInputs:
    """What the script gives to this start of a run. Every process must make the same calls.

    Args:
      step: The run's step.
      params, key, model_state: The arguments of ``init_state``; each may be None or abstract.
      digests: Further entries of ``initial``.

    Attributes:
      settings: The initial values of the chain's constant hyperparameters and float scalars.
    """

    def __init__(
        self,
        step: PreparedStep,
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
        self.settings = step.initial_leaves(_setting_paths(step.abstract_state.opt_state))

    @property
    def num_workers(self) -> int:
        """The number of the step's workers; 1 if it has none."""
        return count_shards(self.step.workers, self.step.mesh)

    def covers(self, step: PreparedStep) -> bool:
        """Whether these are the inputs of this step; ``init_state`` replaces its frozen weights."""
        return step is self.step and step.frozen is self._frozen_arrays

    def as_json(self) -> Json:
        """The entry ``inputs`` of a record."""
        settings = {path: _to_floats(x) for path, x in self.settings.items()}
        rules = self.step.rules_version
        return {
            **({} if rules is None else {"rules": rules}),
            "frozen": self._frozen,
            "frozen_sums": self._frozen_sums,
            "initial": self._initial,
            "settings": settings,
            "per_worker": [path for path, flag in leaves_with_paths(self.step.per_worker) if flag],
            "results": result_trees(self.step.methods),
        }

    def describe_trainable_mismatch(self, metadata: Json) -> str | None:
        """Why the checkpoint cannot be restored, if other weights were frozen when it was saved."""
        trained = dict(leaves_with_paths(self.step.abstract_state))
        thawed = [path for path in _get_recorded_input(metadata, "frozen") if path in trained]
        stopped = [path for path in self._frozen if path in metadata["leaves"]]
        changes = [f"{quoted(thawed)} frozen, now trained"] if thawed else []
        changes += [f"{quoted(stopped)} trained, now frozen"] if stopped else []
        if not changes:
            return _describe_missing_adapters(metadata["leaves"], trained)
        return (
            f"was saved with {', and '.join(changes)}. Resume with the same frozen weights, or "
            "start a new run in another folder from this run's parameters."
        )

    def describe_changed_frozen(self, metadata: Json) -> str | None:
        """Names the frozen weights that differ from those of the checkpoint, if there are any."""
        before = _get_recorded_input(metadata, "frozen")
        if not self._frozen or not before:
            return None
        for path, (shape, total) in _get_recorded_input(metadata, "frozen_sums").items():
            new_shape, new_total = self._frozen_sums.get(path, (shape, None))
            if new_shape != shape and new_total == total:  # the same weight on other stages
                before[path] = self._frozen[path]
        # A run of 0.4 freezes the adapters that it did not have, and they add nothing.
        paths = {**before, **{p: x for p, x in self._frozen.items() if "/lora/" not in p}}
        changed = [path for path in paths if before.get(path) != self._frozen.get(path)]
        return quoted(changed) if changed else None

    def describe_overridden_inputs(self, metadata: Json) -> list[str]:
        """A message for each input that the script has changed, and the checkpoint replaces."""
        lines, before = [], _get_recorded_input(metadata, "initial")
        for tree, what in (("params", "weights"), ("model_state", "model state")):
            changed = [
                path
                for path, digest in self._initial.items()
                if path.split("/")[0] == tree and before.get(path, digest) != digest
            ]
            if changed:
                lines.append(
                    f"the checkpoint overrules the initial {what}, changed since the last start in "
                    f"{quoted(changed)}"
                )
        if self._key not in (None, metadata["digests"].get("key")):
            lines.append("the checkpoint's random key overrules the given one, which differs")
        return lines

    def compare_settings(
        self, metadata: Json, restored: Mapping[str, jax.Array], sources: Mapping[str, str]
    ) -> tuple[list[str], list[str]]:
        """The hyperparameters that take the script's value, and a message for each change.

        A hyperparameter that the script gives as before keeps its saved value, because a program
        may have changed it during the run. Other scalars, such as a loss scale, always keep theirs.

        Args:
          about: The checkpoint's record.
          restored: The arrays that were read, by their paths in the state.
          sources: Their paths in the checkpoint.
        """
        taken, lines = [], []
        for path in sorted(self.settings.keys() & sources.keys()):
            given, saved = _to_floats(self.settings[path]), _to_floats(restored[path])
            before = _get_recorded_input(metadata, "settings").get(sources[path])
            is_hyperparameter = _HYPERPARAMETER in path
            if _are_close(given, saved) or (
                _are_close(given, before) if before else not is_hyperparameter
            ):
                continue
            if before and is_hyperparameter:
                taken.append(path)
                lines.append(
                    f"{path!r} changes from {_format_floats(saved)} to {_format_floats(given)}"
                )
            else:
                lines.append(
                    f"the checkpoint's {_format_floats(saved)} overrules the initial value {_format_floats(given)} "
                    f"of {path!r}"
                )
        return taken, lines


def get_per_worker_paths(metadata: Json) -> frozenset[str]:
    """The paths of a checkpoint's leaves that may have a worker dim."""
    if (recorded := metadata.get("inputs", {}).get("per_worker")) is not None:
        return frozenset(recorded)
    # Records up to 0.4 lack the list. Methods whose workers have own models count their `steps`.
    paths = metadata["leaves"]
    has_own_models = any(x.startswith("opt_state/") and x.endswith("/steps") for x in paths)
    return frozenset(x for x in paths if has_own_models or x.startswith("model_state/"))


def _describe_missing_adapters(saved: Json, trained: Json) -> str | None:
    """Why a checkpoint that has only some of the model's adapters cannot be restored."""
    before, now = (
        {path for path in paths if path.startswith("params/") and "/lora/" in path}
        for paths in (saved, trained)
    )
    if not (before and before < now):
        return None
    return (
        f"lacks the adapters {quoted(sorted(now - before))}. If jdml 0.4 or older began this run, "
        "pass add_lora(..., only_linear=True); otherwise pass the targets with which it began."
    )


def _frozen_by_path(step: PreparedStep) -> dict[str, jax.Array]:
    if not step.frozen:  # there are none, or the step got only their shapes
        return {}
    joined = leaves_with_paths({"params": step.with_frozen(step.per_worker.params)})
    return {path: x for path, x in joined if isinstance(x, jax.Array)}


def _setting_paths(opt_state: PyTree) -> list[str]:
    state = dict(leaves_with_paths({"opt_state": opt_state}))

    def is_setting(path: str) -> bool:
        if _HYPERPARAMETER in path:  # a schedule computes its value anew in each step
            schedule = path.replace(_HYPERPARAMETER, _SCHEDULE) + "/"
            return not any(f"{other}/".startswith(schedule) for other in state)
        is_float = jnp.issubdtype(state[path].dtype, jnp.floating)
        return is_float and not state[path].shape and "/metrics/" not in path

    return list(filter(is_setting, state))


def _get_recorded_input(metadata: Json, name: str) -> Json:
    return dict(metadata.get("inputs", {}).get(name, {}))


def _to_floats(x: jax.Array) -> list[float]:
    """The elements of a small array; of one with a worker dim, those of one worker."""
    return np.asarray(x.addressable_data(0)).astype(float).ravel().tolist()


def _are_close(a: list[float], b: list[float]) -> bool:
    # Other devices may round an initial value differently.
    return len(a) == len(b) and np.allclose(a, b, rtol=1e-6, atol=0, equal_nan=True)


def _format_floats(numbers: list[float]) -> str:
    return abridged([f"{x:.6g}" for x in numbers], 4)
