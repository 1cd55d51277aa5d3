"""Writes and reads the descriptions of a run's distributed training methods in checkpoints.

A *method* is an Optax transformation that communicates between workers, such as DiLoCo. Its saved
description lets a restore locate its state and detect changed settings.

The descriptions are in the optional ``methods`` entry of the checkpoint's metadata, which has a
``format``, the number of ``workers``, and the list ``described`` of :class:`SavedMethod`. The entry
is missing if the training loop did not call ``Checkpointer.track``.

A state of ``jdml.jit(workers=)`` has no fixed structure, so its entry also has ``params``. That
maps the path of each parameter of a method to that of its trained value, which may be the same.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.inputs import ScriptInputs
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


def to_saved_method(method: PlacedMethod, opt_state: PyTree) -> SavedMethod:
    """Returns the description to save for a method of the current step."""
    x = method.description
    path = method.path and find_method_state(method.path, opt_state)[0]
    settings, sliced = dict(x.settings), list(x.sliced)
    return SavedMethod(x.name, path, settings, x.exchanges, sliced, x.model_weight)


def as_json(inputs: ScriptInputs) -> Json:
    """Returns the ``methods`` entry of a checkpoint's metadata."""
    opt_state = inputs.step.abstract_state.opt_state
    described = [to_saved_method(method, opt_state)._asdict() for method in inputs.step.methods]
    return {"format": FORMAT, "workers": inputs.num_workers, "described": described}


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


def find_method_state(path: str, opt_state: PyTree) -> tuple[str, Any]:
    """Returns the path and value of a method's state. If it is a chain, its first state is used."""
    node = get_subtree(path, opt_state)
    while type(node) is tuple and node:
        path, node = f"{path}/0", node[0]
    return path, node


def get_subtree(path: str, opt_state: PyTree) -> Any:
    """Returns the subtree of ``opt_state`` at ``path``, which starts with ``"opt_state"``."""
    current, node = "opt_state", opt_state
    while current != path:
        # Flatten one level only, and descend into the child whose path is a prefix of `path`.
        children = leaves_with_paths(node, lambda x, parent=node: x is not parent)
        candidates = ((f"{current}/{key}".removesuffix("/<root>"), x) for key, x in children)
        current, node = next((p, x) for p, x in candidates if f"{path}/".startswith(f"{p}/"))
    return node
