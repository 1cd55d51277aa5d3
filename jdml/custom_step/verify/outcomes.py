"""Sorts what a custom step computes into gradients, weights, state and results, and names them.

``step.verify`` compares the step with the user's plain function by these names.
"""

import functools
from collections.abc import Collection, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from jdml.custom_step.arguments import make_unique
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.verify.taps import Tap, Taps
from jdml.sharding.paths import leaves_with_paths
from jdml.step.verify.outcome import StepOutcome


class OutcomeNames:
    """The names of one step's arrays.

    Attributes:
      losses: The taps of the differentiated losses, in program order.
      gradients: The name of each gradient. It is the weight's path, and for several losses also
        has their number, as in ``"head/bias (loss 2)"``.
    """

    def __init__(self, signature: ProgramSignature, taps: Collection[Tap]) -> None:
        self._signature = signature
        self._analysis = analysis = signature.layout.analysis
        # The path of a result starts with its position in `(variables, outputs)`.
        results = leaves_with_paths(analysis.trace.results)
        self._paths = [path.partition("/")[2] for path, _ in results]
        self.losses = sorted(
            (tap for tap in taps if tap.kind == "loss"),
            key=lambda tap: (analysis.calls.index(analysis.sites[tap.site]), tap.call),
        )
        self.gradients: dict[Tap, str] = {}
        taken: set[str] = set()
        for tap in sorted(tap for tap in taps if tap.kind == "gradient"):
            name = self.get_path(tap) or "weights"
            if len(self.losses) > 1:
                name += f" (loss {self.losses.index(tap._replace(kind='loss', position=0)) + 1})"
            self.gradients[tap] = make_unique(name, taken)

    def get_path(self, tap: Tap) -> str:
        """Returns the path of a gradient's weight within the differentiated argument."""
        return self._analysis.sites[tap.site].loss.paths[tap.position]

    def make_outcome(self, results: dict[int, Any], taps: Taps) -> StepOutcome:
        """Names what the step or the reference has computed."""
        outcome = self._name_results({i: _counts_as_floats(x) for i, x in results.items()})
        losses = [taps[tap] for tap in self.losses]
        for number, loss in enumerate(losses[1:], start=2):
            outcome.results[f"of loss {number}"] = loss
        return outcome._replace(
            loss=losses[0] if losses else np.float32(np.nan),
            gradients={name: taps[tap] for tap, name in self.gradients.items()},
        )

    def name_old_values(self, leaves: Sequence[Any]) -> StepOutcome:
        """Returns the weights and the state among the step's arguments."""
        return self._name_results({result: leaves[leaf] for result, leaf in self._updated.items()})

    @functools.cached_property
    def _updated(self) -> dict[int, int]:
        """Result index → the leaf whose new value it is."""
        signature = self._signature
        updated = {}
        for leaf, result in self._analysis.successors.items():
            # These pairs are guessed, so a prediction may pass for the new value of the batch, and
            # a loss for that of a scalar argument.
            is_bare_scalar = (
                not self._analysis.leaves[leaf].shape and "/" not in self._paths[result]
            )
            is_state = leaf not in signature.batch_dims and not is_bare_scalar
            if is_state and result in signature.result_shardings:
                updated[result] = leaf
        return updated

    def _name_results(self, results: dict[int, Any]) -> StepOutcome:
        analysis = self._analysis
        outcome = StepOutcome(None, {}, {}, {}, {}, {})
        taken: set[str] = set()
        for index, array in sorted(results.items()):
            leaf = self._updated.get(index)
            if leaf is None:
                outcome.results[make_unique(self._paths[index], taken)] = array
                continue
            info = analysis.step.infos[leaf]
            # With only plain gradients, the analysis does not know which weights are trained.
            is_weight = leaf in (analysis.params or analysis.weights) or info.is_nnx_param
            (outcome.weights if is_weight else outcome.state)[info.path] = array
        return outcome


def _counts_as_floats(array: Any) -> Any:
    """Casts counts, as of correct predictions, to floats, since rounding can change them too.

    The verifier can then show this even for a count of zero, by perturbing the weights.
    """
    is_count = jnp.issubdtype(array.dtype, jnp.signedinteger) or array.dtype == bool
    return array.astype(float) if is_count else array
