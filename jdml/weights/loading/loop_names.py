"""Relates the paths in a custom loop's checkpoint, which holds any tree, to a model's names."""

import contextlib
from collections.abc import Collection, Iterable, Sequence

from jdml.weights.grouping import make_array_finder
from jdml.weights.names import NamedLeaf, join_keys
from jdml.weights.translation import TensorTranslation


class LoopNames:
    """The names that a model asks for, given the user's ``translation``."""

    def __init__(self, leaves: Sequence[NamedLeaf], translation: TensorTranslation) -> None:
        self._translation = translation
        wanted: set[str] = set()
        self._name_by_path = {leaf.path: leaf.name for leaf in leaves}
        for leaf in leaves:
            shortened_path = join_keys([key for key in leaf.keys if key != "value"])
            self._name_by_path.setdefault(shortened_path, leaf.name)
            if not translation.skips(leaf.names):
                wanted.update(leaf.names)
        self._find_array = make_array_finder(translation.stack, translation.split, wanted)

    def get_name(self, path: str) -> str:
        """Returns the name under which to offer the array at this path.

        Paths omit every attribute called ``value``, even a submodule. So a checkpoint has
        ``0/attention/kernel`` for the name ``0/attention/value/kernel``.
        """
        if self._find_filled([path]):  # the user's rename= may already put it back
            return path
        keys = path.split("/")
        for start in range(len(keys)):
            if name := self._name_by_path.get(join_keys(keys[start:])):
                restored = join_keys([*keys[:start], name])
                # A skipped module that the model lacks may merely end like one of its weights.
                if self._translation.skips([path]) and not self._find_filled([restored]):
                    return path
                return restored
        return path

    def needs_whole_tree(self, tree_names: Collection[str], param_names: Collection[str]) -> bool:
        """Checks whether the model asks for the tree's full names, or for those inside ``params``.

        Of a ``TrainState``, Linen's variables ask for ``params/w`` and ``batch_stats/mean``,
        whereas the parameters alone ask for ``w``.
        """
        from_tree = self._find_filled(tree_names)
        from_params = self._find_filled(param_names)
        if not from_params:
            return bool(from_tree)
        from_other_fields = self._find_filled(x for x in tree_names if not x.startswith("params/"))
        # A rename= that strips all prefixes would give a weight and its average the same name.
        inside_params = self._find_filled(x for x in tree_names if x.startswith("params/"))
        return bool(from_other_fields - inside_params) and from_tree >= from_params

    def _find_filled(self, names: Iterable[str]) -> set[str]:
        renamed = set()
        for name in names:
            # A function for rename= may fail on names that it has never been offered.
            with contextlib.suppress(Exception):
                renamed.add(self._translation.translate_name(name))
        return set(filter(None, map(self._find_array, filter(None, renamed))))
