"""Reads ``in_shardings`` and ``out_shardings``, which *pin* the layouts of some arrays.

As for ``jax.jit``, each option is a pytree prefix of the user's arguments or results, and None
leaves a layout open. An NNX object may also get an ``nnx.StateSharding`` or an ``nnx.State``. This
module converts the prefixes to specs on the user's mesh, by index among the flattened arrays.
"""

from collections.abc import Collection, Iterator
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted, refuse
from jdml._internals.graphs import unwrap_prefix
from jdml._typing import PyTree
from jdml.custom_step.options import CALLER, JitOptions
from jdml.sharding.trees.divisibility import count_shards, fit_spec
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.step.capture.arguments import CallArguments, join_arguments
from jdml.step.capture.function import PureStep


def find_pinned_mesh(options: JitOptions) -> Mesh | None:
    """Returns the mesh of the first sharding in either option, if any has one."""
    for entry in jax.tree.leaves((options.in_shardings, options.out_shardings)):
        for sharding in entry.shardings if isinstance(entry, nnx.StateSharding) else [entry]:
            if isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh):
                return sharding.mesh
    return None


class PinReader:
    """Reads the two options for one call, given the indices of its static arguments."""

    def __init__(self, options: JitOptions, call: CallArguments, static: Collection[int]) -> None:
        self._options = options
        self._static = static
        # Shapes take the place of the arrays, which a plan must not keep alive.
        variables, args = _make_shapes((call.variables, call.args))
        modules = dict.fromkeys(call.modules)
        call = call._replace(modules=modules, originals=(), refs={})
        self._call = call._replace(variables=variables, args=args)

    def read_inputs(self, mesh: Mesh | None) -> dict[int, P]:
        """Returns leaf index → spec, for the arrays that ``in_shardings`` pins."""
        prefix = self._options.in_shardings
        if prefix is None:
            return {}
        call = self._rebuild_call()
        arguments = {}
        for index, name in enumerate(call.names):
            if index in self._static:
                continue
            if name in call.keywords:
                raise ValueError(f"{CALLER}: with in_shardings, pass {name!r} by position.")
            arguments[name] = call.originals[index]
        if not _is_entry(prefix):
            if not isinstance(prefix, tuple | list) or len(prefix) != len(arguments):
                raise ValueError(
                    f"{CALLER}: in_shardings must be one sharding, or a tuple with an entry for "
                    f"each of ({', '.join(arguments)}); None leaves a layout to jdml."
                )
            prefix = dict(zip(arguments, prefix, strict=True))
        return _Matcher("in_shardings", mesh, (call.variables, call.args)).read(prefix, arguments)

    def read_results(self, mesh: Mesh | None, pure: PureStep, results: PyTree) -> dict[int, P]:
        """Returns result index → spec for ``out_shardings``, given the last trace of ``pure``."""
        if self._options.out_shardings is None:
            return {}
        variables, outputs = _make_shapes(results)
        matcher = _Matcher("out_shardings", mesh, (variables, outputs))
        call = self._rebuild_call()
        result = pure.assemble_result(call, variables, outputs)
        return matcher.read({"result": self._options.out_shardings}, {"result": result})

    def _rebuild_call(self) -> CallArguments:
        """Returns the call with new NNX objects, which hold the shapes."""
        call = self._call
        variables, args = _make_shapes((call.variables, call.args))
        nodes = nnx.merge(call.graphdef, variables) if call.modules else ()
        modules = dict(zip(call.modules, nodes, strict=True))
        originals = tuple(join_arguments(modules, args))
        return call._replace(modules=modules, variables=variables, args=args, originals=originals)


class _Matcher:
    """Matches one option with the user's tree, and returns its specs by index among ``flat``.

    The two trees hold the same leaf objects in different orders, so leaves are paired by identity.
    """

    def __init__(self, option: str, mesh: Mesh | None, flat: PyTree) -> None:
        self._option = option
        self._mesh = mesh
        self._paired_ids: set[int] = set()
        self._index_by_id = {id(leaf): index for index, leaf in enumerate(jax.tree.leaves(flat))}

    def read(self, prefix: PyTree, tree: PyTree) -> dict[int, P]:
        specs: dict[int, P] = {}
        for path, entry, leaf in self._pair(prefix, tree, ""):
            if entry is not None and id(leaf) in self._index_by_id:  # Other leaves are static.
                spec = self._to_spec(entry, path.lstrip("/"), leaf.shape)
                if specs.setdefault(self._index_by_id[id(leaf)], spec) != spec:
                    raise ValueError(
                        f"{CALLER}: {self._option} gives the shared variable {path.lstrip('/')} "
                        "two shardings. Give it one."
                    )
        return specs

    def _pair(self, prefix: PyTree, tree: PyTree, path: str) -> Iterator[tuple[str, Any, PyTree]]:
        """Yields ``(path, entry of the prefix, leaf)`` for each leaf of the tree.

        Only keys are compared, because a ``State`` may stand for a module, and because variables
        that a step creates can have other metadata than those from ``eval_shape``.
        """
        if isinstance(prefix, nnx.StateSharding) and isinstance(tree, nnx.Pytree):
            for keys, variable in nnx.to_flat_state(nnx.state(tree, graph=True)):
                variable_path = "/".join(map(str, (path, *keys)))
                yield from self._pair(prefix.map_prefix(keys, variable), variable, variable_path)
            return
        children = _get_children(tree)
        if _is_entry(prefix) and not children:
            self._paired_ids.add(id(tree))
            yield path, prefix, tree
            return
        entries = dict.fromkeys(children, prefix) if _is_entry(prefix) else _get_children(prefix)
        missing = {key: child for key, child in children.items() if key not in entries}
        unused = {key: entry for key, entry in entries.items() if key not in children}
        # Flax's prefixes list a shared variable only at its first place.
        is_covered = self._paired_ids.issuperset(map(id, jax.tree.leaves(missing)))
        if not is_covered or jax.tree.leaves(unused):
            raise ValueError(
                f"{CALLER}: {self._option} has the entries [{quoted(entries, 6)}] for "
                f"{path.lstrip('/')}, which has [{quoted(children, 6)}]. Give each a sharding or "
                "None, or one to all."
            )
        for key, child in children.items():
            yield from self._pair(entries.get(key), child, f"{path}/{key}")

    def _to_spec(self, entry: Any, path: str, shape: tuple[int, ...]) -> P:
        if not isinstance(entry, NamedSharding | P):
            expected = "a NamedSharding, a PartitionSpec or None"
            refuse(CALLER, self._option, entry, expected, "to use one device, pass devices=")
        where = f"{CALLER}: {self._option} for {path}"
        if self._mesh is None:
            raise ValueError(f"{where} needs a mesh. Pass a Mesh, or all of its sizes, as mesh=.")
        if isinstance(entry, NamedSharding):
            mesh = with_auto_axes(self._mesh)
            if with_auto_axes(entry.mesh) not in (mesh, mesh.abstract_mesh):
                raise ValueError(
                    f"{where} is on another mesh, {dict(entry.mesh.shape)}, than the step's "
                    f"{dict(mesh.shape)}. Use one Mesh for all shardings, and for mesh=."
                )
            if entry.memory_kind not in (None, "device"):
                raise ValueError(
                    f"{where} is in {entry.memory_kind} memory. Use device memory, or pass "
                    "optimizer_memory=."
                )
            entry = entry.spec
        fit_spec(where, shape, entry, self._mesh, "replicate", [])  # Checks the rank and the names.
        if any(
            size % count_shards(axes, self._mesh) for size, axes in zip(shape, entry, strict=False)
        ):
            raise ValueError(
                f"{where} is {entry}, whose axes do not divide the shape {shape}. Change the "
                "shape, or pass None for it."
            )
        return entry


def _is_entry(prefix: PyTree) -> bool:
    """Checks for a leaf of a prefix, such as a sharding or None, which covers a whole subtree."""
    return prefix is None or jax.tree_util.all_leaves([prefix])


def _get_children(node: PyTree) -> dict[str, PyTree]:
    if isinstance(node, nnx.Pytree):
        node = nnx.state(node, graph=True)
    node = unwrap_prefix(node)
    children = jax.tree.leaves_with_path(node, is_leaf=lambda child: child is not node)
    return {jax.tree_util.keystr(keys, simple=True): child for keys, child in children if keys}


def _make_shapes(tree: PyTree) -> PyTree:
    """Replaces each array with a distinct ``ShapeDtypeStruct``."""
    types = jax.tree.map(jax.typeof, tree)
    return jax.tree.map(lambda aval: jax.ShapeDtypeStruct(aval.shape, aval.dtype), types)
