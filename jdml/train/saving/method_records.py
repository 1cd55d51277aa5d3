"""The descriptions of a run's methods, as its checkpoints record them.

The record has the optional entry ``methods``, with its ``format``, the number of ``workers``, and
the list ``described`` of :class:`SavedMethod`. It is missing up to jdml 0.5, and in a loop that has
not called ``Checkpointer.track``.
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
    """A method of a checkpoint.

    Attributes:
      path: The path above the fields of its state; None if that is not known.
      settings: None if the checkpoint does not describe the method.
      name, exchanges, sliced, model_weight: As in ``MethodDescription``.
    """

    name: str
    path: str | None
    settings: Json | None
    exchanges: str
    sliced: Sequence[str]
    model_weight: str | None

    def field_paths(self, *fields: str | None) -> list[str]:
        """The paths of those of these fields that are not None."""
        return [f"{self.path}/{field}" for field in fields if field and self.path]


def to_saved_method(method: PlacedMethod, opt_state: PyTree) -> SavedMethod:
    """A method of a step, as a checkpoint of this state records it."""
    x = method.description
    path = method.path and find_method_state(method.path, opt_state)[0]
    settings, sliced = dict(x.settings), list(x.sliced)
    return SavedMethod(x.name, path, settings, x.exchanges, sliced, x.model_weight)


def as_json(inputs: ScriptInputs) -> Json:
    """The entry ``methods`` of a record."""
    opt_state = inputs.step.abstract_state.opt_state
    described = [to_saved_method(method, opt_state)._asdict() for method in inputs.step.methods]
    return {"format": FORMAT, "workers": inputs.num_workers, "described": described}


def read_saved_methods(metadata: Json) -> list[SavedMethod]:
    """The methods that a record describes.

    Raises:
      ValueError: a later release has written them in another form.
    """
    entry = metadata.get("methods", {"format": FORMAT, "described": []})
    if entry["format"] != FORMAT:
        raise ValueError(f"jdml {metadata['jdml']} has saved this run's methods; upgrade to it.")
    return [SavedMethod(*(x[name] for name in SavedMethod._fields)) for x in entry["described"]]


def find_method_state(path: str, opt_state: PyTree) -> tuple[str, Any]:
    """The path and the node with a method's fields: its state, or the first one of its chain."""
    node = get_subtree(path, opt_state)
    while type(node) is tuple and node:
        path, node = f"{path}/0", node[0]
    return path, node


def get_subtree(path: str, opt_state: PyTree) -> Any:
    """The subtree with this path in the training state."""
    here, node = "opt_state", opt_state
    while here != path:
        children = leaves_with_paths(node, lambda x, parent=node: x is not parent)
        below = ((f"{here}/{key}".removesuffix("/<root>"), x) for key, x in children)
        here, node = next((p, x) for p, x in below if f"{path}/".startswith(f"{p}/"))
    return node
