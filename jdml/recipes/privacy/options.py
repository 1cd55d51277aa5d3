"""The options ``--privacy.*``, and the other options that the guarantee does not cover."""

import dataclasses
from typing import Annotated, Any

from jdml.recipes.options import Positive, Within
from jdml.recipes.parse.unset import is_unset

MOST_EPSILON = 100


@dataclasses.dataclass(frozen=True)
class PrivacyOptions:
    """Differential privacy for each document (DP-SGD)."""

    epsilon: Annotated[float, Within(above=0, most=MOST_EPSILON)] | None = None
    """The run's budget, such as 1, 3 or 8; smaller is more private. It determines the noise, and
    the run ends before it is exceeded."""
    delta: Annotated[float, Within(least=1e-12, most=0.1)] | None = None
    """The δ of the guarantee; by default 1e-5, and at most a tenth of 1 / documents."""
    clip_norm: Positive | None = None
    """Maximum norm of one document's gradient; by default 0.1."""

    def __post_init__(self) -> None:
        for name, value in (("delta", self.delta), ("clip-norm", self.clip_norm)):
            if value is not None and self.epsilon is None:
                raise ValueError(f"--privacy.{name} needs --privacy.epsilon, such as 8.")


_SUMMED = "it sums the gradients of documents before they are clipped; use plain --mesh.fsdp"
_NOT_FINITE = "it acts on a loss without noise; a document that is not finite adds nothing anyway"
_UNCOVERED = {
    "long split": "it turns one document into several examples; use --long cut or drop",
    "mix": "it draws some documents more often than others; leave it out",
    "holdout-from end": "adding one document would move others into the training set; use random",
    "best": "it chooses the model by a loss without noise; leave it out",
    "early-stopping": "it ends the run by a loss without noise; leave it out",
    "compare": "each of its two runs would spend the budget; leave it out",
    "wandb": "it uploads losses without noise; use --tensorboard",
    "if-not-finite skip": _NOT_FINITE,
    "if-not-finite back": _NOT_FINITE,
    "mesh.stage": _SUMMED,
    "fsdp-codec": _SUMMED,
    "mesh.expert": "its devices exchange the tokens of different documents; use --mesh.fsdp",
    "mesh.auto": "it plans for steps without privacy; give the sizes of the mesh",
}


def refuse_uncovered(options: Any) -> None:
    """Raises ``ValueError`` for the first option of a command that a private run cannot have."""

    def given(name: str) -> Any:
        value = getattr(options, name, None)  # only the other command may have this option
        return None if is_unset(value) else value

    in_use = {
        "long split": given("long") == "split",
        "holdout-from end": given("holdout_from") == "end",
        f"if-not-finite {options.if_not_finite}": True,
        "mesh.stage": options.mesh.stage != 1,
        "fsdp-codec": options.fsdp_codec != "none",
        "mesh.expert": options.mesh.expert != 1,
        "early-stopping": options.early_stopping,
        "mesh.auto": options.mesh.auto,
    } | {name: given(name) for name in ("mix", "best", "compare", "wandb")}
    for name, why in _UNCOVERED.items():
        if in_use.get(name):
            raise ValueError(f"--{name} does not work with --privacy.epsilon: {why}.")
