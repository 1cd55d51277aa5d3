"""Single faults in Python source: a wrong sign, factor, bound, axis or dtype, or a lost update."""

import ast
import copy
import dataclasses
import random
from collections.abc import Iterable, Iterator
from pathlib import PurePath

OPERATORS = {
    ast.Add: ("sign", ast.Sub),
    ast.Sub: ("sign", ast.Add),
    ast.Mult: ("factor", ast.Div),
    ast.Div: ("factor", ast.Mult),
    ast.FloorDiv: ("factor", ast.Mult),
}
BOUNDS = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
ATTRIBUTES = {
    "float64": ("dtype", "float32"),
    "float32": ("dtype", "float16"),
    "int32": ("dtype", "int8"),
    "uint8": ("dtype", "int8"),
    "maximum": ("bound", "minimum"),
    "minimum": ("bound", "maximum"),
}


@dataclasses.dataclass(frozen=True)
class Mutant:
    """A replacement for the bytes from ``start`` to ``stop`` of a file."""

    file: str
    line: int
    kind: str
    start: int
    stop: int
    replacement: str

    def apply(self, source: bytes) -> bytes:
        return source[: self.start] + self.replacement.encode() + source[self.stop :]


def mutants_of(file: str, source: bytes) -> Iterator[Mutant]:
    """All faults that fit into the functions of a file, except into their messages."""
    starts = [0]
    for line in source.splitlines(keepends=True):
        starts.append(starts[-1] + len(line))
    for node in _nodes_in_functions(ast.parse(source)):
        for kind, replacement in _faults(node):
            start = starts[node.lineno - 1] + node.col_offset
            stop = starts[node.end_lineno - 1] + node.end_col_offset
            yield Mutant(file, node.lineno, kind, start, stop, replacement)


def draw(mutants: Iterable[Mutant], count: int, seed: int) -> list[Mutant]:
    """One random fault of each folder, then random ones of all folders; at most ``count``."""
    shuffled = list(mutants)
    random.Random(seed).shuffle(shuffled)
    first_of_folder = {}
    for mutant in shuffled:
        first_of_folder.setdefault(PurePath(mutant.file).parent, mutant)
    return list(dict.fromkeys([*first_of_folder.values(), *shuffled]))[:count]


def _nodes_in_functions(node: ast.AST, inside: bool = False) -> Iterator[ast.AST]:
    if isinstance(node, ast.Raise | ast.JoinedStr | ast.arguments):
        return
    if inside:
        yield node
    for child in ast.iter_child_nodes(node):
        yield from _nodes_in_functions(child, inside or isinstance(node, ast.FunctionDef))


def _faults(node: ast.AST) -> Iterator[tuple[str, str]]:
    """``(kind, source)`` of the wrong forms of a node."""

    def changed(**fields: object) -> str:
        other = copy.copy(node)
        vars(other).update(fields)
        return f"({ast.unparse(other)})"

    match node:
        case ast.BinOp(op=op) if type(op) in OPERATORS and not _joins_sequences(node):
            kind, other = OPERATORS[type(op)]
            yield kind, changed(op=other())
        case ast.UnaryOp(op=ast.USub(), operand=operand) if not isinstance(operand, ast.Constant):
            yield "sign", f"({ast.unparse(operand)})"
        case ast.Compare(ops=[op, *rest]) if type(op) in BOUNDS:
            yield "bound", changed(ops=[BOUNDS[type(op)](), *rest])
        case ast.Attribute(attr=name) if name in ATTRIBUTES:
            kind, other = ATTRIBUTES[name]
            yield kind, changed(attr=other)
        case ast.keyword(arg="axis", value=value) if ast.unparse(value).lstrip("-").isdigit():
            yield "axis", f"axis={0 if ast.literal_eval(value) else -1}"
        case ast.AugAssign():
            yield "update", "pass"
        case ast.Assign(targets=[ast.Name(id=name)], value=value):
            if any(isinstance(part, ast.Name) and part.id == name for part in ast.walk(value)):
                yield "update", "pass"


def _joins_sequences(node: ast.BinOp) -> bool:
    """With another operator this would be a ``TypeError``, which any test finds."""
    return any(
        isinstance(side, ast.List | ast.Tuple | ast.ListComp | ast.JoinedStr)
        or isinstance(getattr(side, "value", None), str | bytes)
        for side in (node.left, node.right)
    )
