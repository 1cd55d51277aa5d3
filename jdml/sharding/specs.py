"""Derives the specs of a model or a pytree from a rule table.

The same code handles NNX modules and states, Linen variables (boxed or not), train states, and
plain pytrees. The names of a leaf's dims come from the first of these sources that applies:

1. the first path pattern of the rules that matches (``Rules.for_paths``), unless it matches every
   path (``".*"``);
2. the leaf's own metadata: ``out_sharding`` of an NNX variable, or the names in a Linen box;
3. a pattern that matches every path.

Without names, ``Rules.infer_fsdp`` shards the leaf if it is large; otherwise it is not sharded.

A parameter may have fewer names than dims, and then each name must be assigned to a dim.
Flax names the first dims, so ``("embed", "kv")`` on an attention kernel with three dims leaves the
last one unsharded. Stacked layers have one more dim in front, whose name comes from
``PARTITION_NAME`` in the metadata of ``nn.scan``, ``nn.vmap``, ``nnx.scan`` and ``nnx.vmap``. Linen
requires this name and NNX does not, so an NNX variable may lack a name for either reason. In this
case the shapes of the other arrays of the module decide: if all begin with the same dim, the module
was stacked. ``...`` among the names makes the assignment explicit: ``(..., "embed", "mlp")``.
"""

import logging
import math
from collections.abc import Iterable
from typing import Any, Literal, NamedTuple

import jax
from flax import nnx
from flax.core import meta
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.mesh import Sizes, as_any_mesh
from jdml.sharding.paths import as_pytree, leaves_with_paths, path_str
from jdml.sharding.rules import Names, OnIndivisible, Rules
from jdml.sharding.trees.divisibility import AnyMesh, Note, fit_spec, get_leaf_shape, log_notes
from jdml.sharding.trees.optimizer import specs_like
from jdml.sharding.trees.unmatched_patterns import warn_of_unmatched
from jdml.sharding.user_mesh.explicit import with_auto_axes

Shape = tuple[int, ...]
NameOrigin = Literal["linen", "nnx", "rng", "path"]
"""The source of the names: a Linen box, an NNX variable, the random keys and counts of NNX, which
are never sharded, or a pattern of ``Rules.for_paths``."""

_log = logging.getLogger("jdml.sharding")


def align_names(
    path: str, shape: Shape, names: Names, origin: NameOrigin, module: list[Shape]
) -> Names:
    """Aligns logical names with an array's dims, from dim 0; any further dims are not sharded.

    Args:
      path: path of the array.
      shape: shape of the array.
      names: the given names; one ``...`` stands for all dims that have no name.
      origin: the source of the names.
      module: the shapes of all arrays of its module, including its own.

    Raises:
      ValueError: there are too many names, or too few and their dims are ambiguous.
    """
    missing = len(shape) - len(names)
    if ... in names:
        # `...` is itself counted in `names`, so it stands for `missing + 1` dims.
        at = names.index(...)
        if missing < -1 or ... in names[at + 1 :]:
            raise ValueError(
                f"{path}: names {names} for an array of shape {shape}; give at most one per dim, "
                "and one ... for the others"
            )
        return names[:at] + (None,) * (missing + 1) + names[at + 1 :]
    if missing < 0:
        raise ValueError(
            f"{path}: {len(names)} names {names} for an array of shape {shape}; give one per dim"
        )
    unnamed = (None,) * missing
    if not missing or not any(names) or origin == "linen":
        return names
    # There are too few names. They apply to the last dims if the module's other arrays all have the
    # same leading dims (stacked layers). If those differ, NNX names apply to the first dims. Every
    # other case is ambiguous.
    others = list(module)
    others.remove(shape)
    stacked = [other[:missing] == shape[:missing] for other in others]
    if others and all(stacked):
        _log.info(
            "%s: dims %s are taken as stacked layers, and the names %s apply to the last dims",
            path,
            missing,
            names,
        )
        return unnamed + names
    if others and origin == "nnx":
        return names
    options = " or ".join(
        str((*unnamed, *names) if last else (*names, *unnamed)) for last in (0, 1)
    )
    remedy = (
        "Name the stacked dim, as nnx.vmap(..., transform_metadata={nnx.PARTITION_NAME: "
        "'layers'}) does, or every dim"
        if origin == "nnx"
        else "Name every dim"
    )
    raise ValueError(
        f"{path}: {len(names)} names {names} for an array of shape {shape}, and it is unclear to "
        f"which dims they belong. {remedy}: {options}"
    )


# Takes the place of a spec for a leaf that mirrors no parameter.
_NO_MATCH = object()


class AnnotatedLeaf(NamedTuple):
    """A leaf, the names of its dims if it has any, and the source of these names.

    ``axis_rules`` are an NNX variable's own ``sharding_rules``, from logical names to mesh axes.
    ``is_string`` says that the annotation is one string, whose letters Flax takes for the names.
    """

    path: str
    value: Any
    names: Names | None
    origin: NameOrigin = "path"
    axis_rules: tuple[Any, ...] = ()
    is_string: bool = False

    @property
    def module(self) -> str:
        return self.path.rpartition("/")[0]


def check_not_string(leaf: AnnotatedLeaf, path: str, known_names: Iterable[str]) -> None:
    """Raises ``ValueError`` if an annotation is a word, and not letters that name axes, as "xy"."""
    letters = leaf.names or ()
    if not leaf.is_string or len(letters) < 2 or not set(letters).isdisjoint(known_names):
        return
    word = "".join(letters)
    example = (*[None] * (len(get_leaf_shape(leaf.value)) - 1), word)
    raise ValueError(
        f"{path}: the annotation is the string {word!r}; write a tuple with one name or None per "
        f"dim, such as {example}"
    )


def specs(
    tree: PyTree, mesh: AnyMesh | Sizes, rules: Rules, on_indivisible: OnIndivisible | None = None
) -> PyTree:
    """Returns a ``PartitionSpec`` for every leaf, with the structure of the tree.

    Args:
      tree: an NNX module (the result has the structure of ``nnx.state(module)``), an NNX state,
        Linen variables, a train state (any object with ``params`` and ``opt_state``), or any pytree
        of arrays or ``ShapeDtypeStruct``. The state of an optimizer is sharded like the parameters
        in the same tree: ``(model, nnx.Optimizer(...))``, ``{"params": ..., "opt_state": ...}``.
      mesh: the mesh whose axes the rules name.
      rules: logical names → mesh axes.
      on_indivisible: overrides the setting of the rules.

    Raises:
      ValueError: a name is unknown, an axis is used twice or is not in the mesh, a dim is not
        divisible by its axes, or no path pattern matches a leaf. The message names the leaf.
    """
    mesh = as_any_mesh("specs", mesh)
    leaf_specs, notes = specs_with_notes(tree, mesh, rules, on_indivisible)
    log_notes(notes)
    return leaf_specs


def specs_with_notes(
    tree: PyTree, mesh: AnyMesh, rules: Rules, on_indivisible: OnIndivisible | None = None
) -> tuple[PyTree, list[Note]]:
    """Returns the result of :func:`specs`, and a note for each replicated or padded dim."""
    mesh = with_auto_axes(mesh)
    if on_indivisible is not None:
        rules = rules.replace(on_indivisible=on_indivisible)
    tree = as_pytree(tree)
    notes: list[Note] = []
    if rules.patterns and (paths := [leaf.path for leaf in named_leaves(tree)]):
        warn_of_unmatched("Rules.for_paths", dict(rules.patterns), paths)
    return _specs(tree, mesh, rules, notes), notes


def get_submodule_specs(tree: PyTree, mesh: AnyMesh, rules: Rules) -> PyTree:
    """Returns a submodule's specs without warnings, since patterns may match elsewhere."""
    return _specs(as_pytree(tree), mesh, rules, [])


def _specs(
    tree: PyTree, mesh: AnyMesh, rules: Rules, notes: list[Note], prefix: str = ""
) -> PyTree:
    """Returns the specs of a tree, sharding optimizer state like the parameters next to it.

    The tree's direct children are sorted into parameters, which are handled recursively; optimizer
    states, which copy the parameters' specs; and the other fields of a train state, which copy
    them where they match and else follow the rules. Without both parameters and optimizer state,
    the rules apply to the whole tree. Notes on replicated or padded dims are appended to ``notes``.
    """
    children, treedef = jax.tree_util.tree_flatten_with_path(
        tree, is_leaf=lambda node: node is not tree
    )
    named = {path_str(path): child for path, child in children}
    if {"params", "opt_state"} <= set(named):
        parameters, optimizers = ["params"], ["opt_state"]
    elif not holds_optimizer(tree):
        return _apply_rules(tree, mesh, rules, notes, prefix)
    else:
        holds = {name: holds_optimizer(child) for name, child in named.items()}
        optimizers = [name for name in named if holds[name] == "alone"]
        parameters = [name for name in named if name not in optimizers]
        if not parameters or not any(holds.values()):
            return _apply_rules(tree, mesh, rules, notes, prefix)
    child_specs = {
        name: _specs(named[name], mesh, rules, notes, f"{prefix}{name}/") for name in parameters
    }
    for name, child in named.items():
        if name in child_specs:
            continue
        owner = _find_matching_params(child, {name: named[name] for name in parameters})
        if name in optimizers:
            child_specs[name] = specs_like(child, named[owner], child_specs[owner])
        else:  # leaves that mirror the parameters, such as their average, have the same layout
            mirrored = specs_like(child, named[owner], child_specs[owner], _NO_MATCH)
            where = f"{prefix}{name}/"
            child_specs[name] = _apply_rules(
                child, mesh, rules, notes, where, jax.tree.leaves(mirrored)
            )
    return jax.tree.unflatten(treedef, [child_specs[name] for name in named])


def holds_optimizer(tree: PyTree) -> Literal["alone", "beside others"] | None:
    """Checks whether a tree contains Optax or ``nnx.Optimizer`` state.

    Returns:
      None if it does not, ``"alone"`` if all other leaves are scalars, else ``"beside others"``.
    """

    def is_optimizer_state(node: Any) -> bool:
        return isinstance(node, nnx.optimizer.OptState) or (
            isinstance(node, tuple) and type(node).__module__.startswith("optax")
        )

    nodes = jax.tree.leaves(tree, is_leaf=is_optimizer_state)
    flags = [is_optimizer_state(node) for node in nodes]
    if not any(flags):
        return None
    alone = all(
        is_state or get_leaf_shape(x) == () for x, is_state in zip(nodes, flags, strict=True)
    )
    return "alone" if alone else "beside others"


def _find_matching_params(state: PyTree, candidates: dict[str, PyTree]) -> str:
    """Returns the name of the candidate that shares the most paths and shapes with ``state``."""
    if len(candidates) == 1:
        return next(iter(candidates))
    leaves = [(f"/{path}", get_leaf_shape(x)) for path, x in leaves_with_paths(state)]

    def count_matches(name: str) -> int:
        return sum(
            any(
                path.endswith(f"/{param_path}") and shape == get_leaf_shape(x)
                for path, shape in leaves
            )
            for param_path, x in leaves_with_paths(candidates[name])
        )

    return max(candidates, key=count_matches)


def named_leaves(tree: PyTree) -> list[AnnotatedLeaf]:
    """Returns every leaf with its path and names, in the order of ``jax.tree.leaves``."""
    leaves: list[AnnotatedLeaf] = []
    for path, node in leaves_with_paths(tree, is_leaf=_is_box):
        if not _is_box(node):
            leaves.append(AnnotatedLeaf(path, node, None))
            continue
        inside = leaves_with_paths(node)
        names = _get_dim_names(node) if len(inside) == 1 else None
        metadata = node.get_metadata() if isinstance(node, nnx.Variable) else {}
        axis_rules = tuple(metadata.get("sharding_rules") or ())
        is_string = isinstance(_get_annotation(node), str)
        origin = _get_name_origin(node)
        for sub, value in inside:
            where = path if sub == "<root>" else f"{path}/{sub}"
            leaves.append(AnnotatedLeaf(where, value, names, origin, axis_rules, is_string))
    return leaves


def is_node(x: Any) -> bool:
    """Checks for an NNX object, which unlike a plain pytree is mutable and can share variables."""
    return isinstance(x, nnx.Pytree | nnx.Variable)


def _apply_rules(
    tree: PyTree,
    mesh: AnyMesh,
    rules: Rules,
    notes: list[Note],
    prefix: str = "",
    mirrored: list[Any] | None = None,
) -> PyTree:
    """Returns each leaf's spec by the rules, unless ``mirrored`` already has a spec for it."""
    leaves = named_leaves(tree)
    if prefix:
        leaves = [leaf._replace(path=prefix + leaf.path) for leaf in leaves]
    modules: dict[str, list[Shape]] = {}
    for leaf in leaves:
        modules.setdefault(leaf.module, []).append(get_leaf_shape(leaf.value))
    leaf_specs = [
        _leaf_spec(leaf, mesh, rules, notes, modules[leaf.module]) if known is _NO_MATCH else known
        for leaf, known in zip(leaves, mirrored or [_NO_MATCH] * len(leaves), strict=True)
    ]
    return jax.tree.unflatten(jax.tree.structure(tree), leaf_specs)


def _leaf_spec(
    leaf: AnnotatedLeaf, mesh: AnyMesh, rules: Rules, notes: list[Note], module: list[Shape]
) -> P:
    path, value, names, origin, *_ = leaf
    shape = get_leaf_shape(value)
    if origin != "rng" and rules.patterns and math.prod(shape) > 1:
        match = rules.match(path)
        if match is not None and (names is None or not match.general):
            names, origin = match.names, "path"
        elif match is None and names is None and not rules.inferred:
            raise ValueError(
                f"{path}: no path pattern matches this leaf; add a pattern for it, or '.*': None "
                "as the last pattern to replicate all other leaves"
            )
    if rules.inferred and (names is None or not rules.knows_any(names, mesh.axis_names)):
        large = bool(shape) and math.prod(shape) >= rules.inferred.min_size
        return _infer_fsdp_spec(path, shape, mesh, rules, notes) if large else P()
    if not names:
        return P()
    if origin != "path":
        check_not_string(leaf, path, [*mesh.axis_names, *dict(rules.table)])
    names = align_names(path, shape, names, origin, module)
    try:
        spec = rules.spec(names, mesh.axis_names)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    return fit_spec(path, shape, spec, mesh, rules.on_indivisible, notes)


def _infer_fsdp_spec(
    path: str, shape: tuple[int, ...], mesh: AnyMesh, rules: Rules, notes: list[Note]
) -> P:
    assert rules.inferred is not None
    axis = rules.inferred.axis
    axis_size = mesh.shape.get(axis, 1)
    divisible = [dim for dim, size in enumerate(shape) if size % axis_size == 0]
    # If no dim is divisible, as in the bias of an odd-sized vocabulary, ``fit_spec`` gets the
    # largest dim. The user did not choose this dim, so the result is a warning, not an error.
    policy: OnIndivisible = "pad" if rules.on_indivisible == "pad" else "replicate"
    best = max(divisible or range(len(shape)), key=lambda dim: (shape[dim], -dim))
    spec = P(*[axis if dim == best else None for dim in range(len(shape))])
    if divisible and axis in mesh.shape:
        return spec
    return fit_spec(path, shape, spec, mesh, policy, notes)


def _is_box(x: Any) -> bool:
    return isinstance(x, (nnx.Variable, meta.AxisMetadata))


def _get_name_origin(box: Any) -> NameOrigin:
    if isinstance(box, nnx.RngState):
        return "rng"
    return "nnx" if isinstance(box, nnx.Variable) else "linen"


def _get_annotation(box: Any) -> Any:
    """Returns the annotation of a Linen box or of an NNX variable as it was written, or None."""
    if isinstance(box, nnx.Variable):
        return box.get_metadata().get("out_sharding")
    return getattr(box, "names", None)


def _get_dim_names(box: Any) -> Names | None:
    """Returns the dim names in a Linen box or in the metadata of an NNX variable."""
    given = _get_annotation(box)
    if not isinstance(box, nnx.Variable):
        return None if given is None else tuple(given)
    if isinstance(box, nnx.RngState):
        return ()
    given = given.spec if isinstance(given, NamedSharding) else given
    if given is None:
        return None
    if isinstance(box, nnx.optimizer.OptState) and len(given) != len(
        get_leaf_shape(box.get_value())
    ):
        return None  # a factored moment has the names of its parameter, but not the same dims
    return tuple(given)
