"""Restores a training state for a script that has changed since the checkpoint was saved."""

import warnings
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import quoted
from jdml._typing import PyTree
from jdml.sharding.paths import drop_paths, leaves_with_paths
from jdml.train.saving import chain, leaves
from jdml.train.saving.inputs import ScriptInputs, saved_per_worker
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import is_logged_branch, regrouped, residual_paths


class ScriptChanges:
    """The differences between a checkpoint and the whole state from ``init_state.abstract``.

    Args:
      about: The checkpoint's record.
      abstract: The state.
      wanted: Those of its leaves that the checkpoint should have, by path.
      inputs: What the script gives to this start of the run.

    Attributes:
      about: The record with the state's paths, and without the leaves that are not used.
      wanted: The leaves to read, with the dtypes in which they were saved.
      sources: For each leaf of the chain that is read, its path in the checkpoint.
      regrouped: The leaves that have a worker dim only in the checkpoint, or only in the state.
    """

    def __init__(
        self, about: Json, abstract: PyTree, wanted: Mapping[str, Any], inputs: ScriptInputs
    ) -> None:
        self._record, self._abstract, self._inputs = about, abstract, inputs
        saved, of_residuals = about["leaves"], residual_paths(abstract)
        flags = leaves_with_paths(inputs.step.per_worker)
        per_worker = frozenset(path for path, flag in flags if flag)
        formerly = saved_per_worker(about)
        # Residuals and logs come and go with the workers and the codec; see WorkerConversion.
        differing = (saved.keys() ^ wanted.keys()) - of_residuals - set(about.get("residuals", ()))
        if any(chain.in_chain(path) and not is_logged_branch(path) for path in differing):
            match = chain.match(saved, abstract.opt_state, abstract.params, per_worker, formerly)
        else:
            match = chain.ChainMatch({path: path for path in saved if chain.in_chain(path)}, [], [])
        self.sources, self._new, self._unused = match
        others = {path: x for path, x in saved.items() if not chain.in_chain(path)}
        self._drops_model_state = not jax.tree.leaves(abstract.model_state) and any(
            path.split("/")[0] == "model_state" for path in saved
        )
        renamed = {old: new for new, old in self.sources.items()}
        self.about = about | {
            "leaves": others | {new: saved[old] for new, old in self.sources.items()},
            "residuals": [renamed[x] for x in about.get("residuals", ()) if x in renamed],
        }
        self.wanted = drop_paths(wanted, {path for part in self._new for path in part.leaves})
        self._cast = [
            path
            for path, source in self.sources.items()
            if path in wanted and _are_other_floats(saved[source]["dtype"], str(wanted[path].dtype))
        ]
        for path in self._cast:
            self.wanted[path] = jax.ShapeDtypeStruct(
                wanted[path].shape,
                jnp.dtype(saved[self.sources[path]]["dtype"]),
                sharding=wanted[path].sharding,
            )
        self.regrouped = regrouped(
            self.about["leaves"],
            drop_paths(self.wanted, of_residuals),
            {renamed.get(path, path) for path in formerly},
            per_worker,
        )

    def apply(
        self, arrays: dict[str, jax.Array], name: str, say: Callable[[str], None]
    ) -> dict[str, jax.Array]:
        """Completes the arrays that were read to the whole state, and reports each change.

        A change that may harm the run is a warning; the others go to ``say``.
        """
        wanted, inputs = leaves.by_path(self._abstract), self._inputs
        read = {path: source for path, source in self.sources.items() if path in arrays}
        taken, lines = inputs.new_settings(self._record, arrays, read)
        changed = self._new_leaves(arrays)
        # Copied, because the state is donated to the step.
        changed |= {path: jnp.copy(inputs.settings[path]) for path in taken}
        arrays = arrays | {p: jax.device_put(x, wanted[p].sharding) for p, x in changed.items()}
        if self._cast:
            cast = jax.jit(
                lambda xs: {path: x.astype(wanted[path].dtype) for path, x in xs.items()},
                out_shardings={path: wanted[path].sharding for path in self._cast},
            )
            arrays |= cast({path: arrays[path] for path in self._cast})
            first = self._cast[0]
            lines.append(
                f"the optimizer's state is converted from {self.wanted[first].dtype} to "
                f"{wanted[first].dtype} in {quoted(self._cast, 2)}"
            )
        for counts in sorted(set(self.regrouped.values()) - {(1, 1)}):
            if counts.saved == 1:
                lines.append(f"each of the {counts.given} workers goes on from the saved state")
            else:
                lines.append(f"the run goes on from the mean state of its {counts.saved} workers")
        if self._drops_model_state:
            lines.append("the checkpoint's model state is left out, because the step has none")
        if self._unused:
            warnings.warn(
                f"The {name} belongs to another optimizer: {quoted(self._unused)} of its state "
                f"cannot be used; {self._about_new()}.",
                stacklevel=4,
            )
        elif self._new:
            lines.append(f"the checkpoint belongs to another optimizer: {self._about_new()}")
        if frozen := inputs.other_frozen(self._record):
            warnings.warn(
                f"The {name} was trained with other values of the frozen weights {frozen}. The run "
                "goes on with the given ones; if that is not intended, pass the former weights.",
                stacklevel=4,
            )
        for line in (*lines, *inputs.overruled(self._record)):
            say(line)
        return arrays

    def _new_leaves(self, arrays: Mapping[str, jax.Array]) -> dict[str, jax.Array]:
        """The initial state of the new transformations; a new schedule starts at the run's step."""
        if not self._new:
            return {}
        paths, structure = leaves.by_path(self._abstract), jax.tree.structure(self._abstract)
        params = jax.tree.unflatten(structure, map(arrays.get, paths)).params
        new = self._inputs.step.initial_leaves([x for p in self._new for x in p.leaves], params)
        for path in (x for part in self._new if part.counts_steps for x in part.leaves):
            new[path] = jnp.broadcast_to(jnp.copy(arrays["step"]), new[path].shape)
        return new

    def _about_new(self) -> str:
        def start(part: chain.ChainPart) -> str:
            if part.counts_steps:
                return f"a new schedule starts at step {self._record['step']}"
            return f"{part.name} starts from its initial state"

        kept = "the parameters and the other saved state" if self.sources else "the parameters"
        return ", ".join([*dict.fromkeys(map(start, self._new)), f"{kept} are restored"])


def _are_other_floats(saved: str, given: str) -> bool:
    return saved != given and all("float" in name for name in (saved, given))
