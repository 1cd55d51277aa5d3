"""Defines and reads the descriptions of a run's distributed training methods in checkpoints.

A method's saved description lets a restore locate its state and detect changed settings.

The descriptions are in the optional ``methods`` entry of the checkpoint's metadata, which has a
``format``, the number of ``workers``, and the list ``described`` of :class:`SavedMethod`. The entry
is missing if the training loop did not call ``Checkpointer.track``.

A state of ``jdml.jit(workers=)`` has no fixed structure, so its entry also has ``params``. That
maps the path of each parameter of a method to that of its trained value, which may be the same.
"""

from collections.abc import Sequence
from typing import NamedTuple

from jdml.train.saving.record import Json

FORMAT = "jdml.methods.1"


class SavedMethod(NamedTuple):
    """The description of a method in a checkpoint. The field names are stored as JSON keys.

    Attributes:
      name: The method's name.
      path: The path of its state within the training state, or None if unknown.
      settings: Its hyperparameters, or None if the checkpoint does not describe the method.
      exchanges: The quantity that the workers exchange, such as ``"weights"``.
      sliced: The state fields of which each worker may hold only a slice.
      model_weight: The state field with each worker's weight in the average model, if any.
    """

    name: str
    path: str | None
    settings: Json | None
    exchanges: str
    sliced: Sequence[str]
    model_weight: str | None

    def field_paths(self, *fields: str | None) -> list[str]:
        """Returns the full paths of the given state fields, skipping None."""
        return [f"{self.path}/{field}" for field in fields if field and self.path]


def read_saved_methods(metadata: Json) -> list[SavedMethod]:
    """Returns the methods described in a checkpoint's metadata.

    Raises:
      ValueError: a later release has written them in another form.
    """
    entry = metadata.get("methods", {"format": FORMAT, "described": []})
    if entry["format"] != FORMAT:
        raise ValueError(f"jdml {metadata['jdml']} has saved this run's methods; upgrade to it.")
    return [SavedMethod(*(x[name] for name in SavedMethod._fields)) for x in entry["described"]]


def find_worker_weights(methods: Sequence[SavedMethod]) -> str | None:
    """Returns the path of the workers' weights in the mean of all parameters, as for push-sum.

    It is None if several methods exchange weights, because each may cover other parameters.
    """
    candidates = [x for x in methods if x.model_weight or x.exchanges == "weights"]
    paths = [path for x in candidates for path in x.field_paths(x.model_weight)]
    return paths[0] if paths and len(candidates) == 1 else None
