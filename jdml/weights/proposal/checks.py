"""Finds the proposals that must not be shown, because they would leave out layers, or fail."""

import collections
import itertools
import math

from jdml.weights.loading.assembling import Assembler
from jdml.weights.loading.source import TensorInfo
from jdml.weights.proposal.arguments import LoadProposal, TensorCatalog
from jdml.weights.proposal.modules import TensorTypes, get_template
from jdml.weights.proposal.stacks import find_varying_numbers
from jdml.weights.translation import TensorTranslation, selects

_MAX_PARTS = 4  # of a fused tensor
_REMEDY = (
    "Let rename= keep each layer's number, as in layers/0/kernel, and pass stack='layers', with "
    "split= for fused tensors; see help(jdml.load)."
)


def find_obstacle(
    proposal: LoadProposal | None,
    source: TensorCatalog,
    model: TensorCatalog,
    given: TensorTranslation,
) -> str | None:
    """Returns a line to show instead of the proposal, or None if that is sound."""
    paired = {pair.source_name for pair in proposal.pairs} if proposal else set()
    unused = {}
    for old, tensor in source.types.items():
        name = given.translate_name(old)
        if old not in paired and name is not None and not given.skips([name]):
            unused[old] = tensor
    unfilled = {
        name: array
        for name, array in model.types.items()
        if (proposal is None or selects(proposal.missing, [name])) and not given.skips([name])
    }
    if stack := _describe_unfilled_stack(
        unused, unfilled, list(proposal.stack if proposal else ())
    ):
        return f"{stack}, but no arguments were found for it. {_REMEDY} If it is new, skip= it."
    if proposal and (proposal.stack or proposal.split) and not _assembles(proposal, source, model):
        return f"The model seems to stack or fuse tensors, but no arguments were found. {_REMEDY}"
    return None


def _describe_unfilled_stack(
    unused: TensorTypes, unfilled: TensorTypes, patterns: list[str]
) -> str | None:
    """Names an array that unused numbered tensors could fill; ``patterns`` select known stacks."""
    families = collections.defaultdict(list)
    for name in find_varying_numbers(unused):
        families[get_template(name), unused[name].shape].append(name)
    for name, (shape, _) in unfilled.items():
        # Elsewhere, any new matrix could pass for a stack of vectors.
        min_ndim = 1 if selects(patterns, [name]) else 2
        for (_, tensor_shape), tensors in families.items():
            if min(len(shape) - 1, len(tensor_shape)) < min_ndim:
                continue
            if _could_stack(shape, math.prod(tensor_shape), len(tensors)):
                return (
                    f"{name} {list(shape)} seems to stack tensors such as {tensors[0]}, of which "
                    f"{len(tensors)} are left"
                )
    return None


def _could_stack(shape: tuple[int, ...], tensor_size: int, num_tensors: int) -> bool:
    """Checks whether an array has the size of a stack of such tensors, or of their parts."""
    size = math.prod(shape)
    counts = {*shape, *map(math.prod, itertools.combinations(shape, 2))}
    if any(count > 1 and size == count * tensor_size for count in counts):
        return True
    total = num_tensors * tensor_size
    return num_tensors in counts and 1 / _MAX_PARTS <= size / max(total, 1) <= _MAX_PARTS


def _assembles(proposal: LoadProposal, source: TensorCatalog, model: TensorCatalog) -> bool:
    """Checks that ``load`` accepts the proposed layers and parts."""
    translation = TensorTranslation(
        rename=None,
        skip=None,
        transpose=proposal.transpose,
        reshape=proposal.reshape,
        missing_ok=False,
        stack=proposal.stack,
        split=proposal.split,
    )
    tensors = {name: TensorInfo(tensor.shape, None) for name, tensor in source.types.items()}
    names = {pair.model_name: pair.source_name for pair in proposal.pairs}
    shapes = {name: array.shape for name, array in model.types.items()}
    try:
        assembler = Assembler(tensors, names, shapes, translation)
        assemblies = [assembler.assemble(name) for name in shapes if name in assembler]
    except ValueError:
        return False
    read = {names[name] for name in shapes.keys() & names}
    for assembly in assemblies:
        if isinstance(assembly, str):
            return False
        read.update(assembly.tensor_names)
    return read == set(names.values())
