"""A small parser for XLA's HLO text: types, computations and calls.

Compiled programs are read as text because every backend provides it (``compiled.as_text()``, also
after ahead-of-time compilation). This module only parses the structure; ``collectives.py``
interprets the collectives.
"""

import functools
import math
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from jdml.sharding.programs.unreadable import UnreadableProgram, reading


class HloArray(NamedTuple):
    """One array in an HLO type: its dtype in HLO's notation, and its bytes without tile padding."""

    dtype: str
    num_bytes: int


class Instruction(NamedTuple):
    name: str
    type: str
    opcode: str
    operands: tuple[str, ...]
    arguments: str  # the text between the opcode's parentheses
    attributes: str  # the text after the parentheses

    def get_references(self, *keys: str) -> tuple[str, ...]:
        """Returns the computations named by attributes like ``body=%f`` or ``calls={%f, %g}``."""
        names: list[str] = []
        for key in keys:
            for match in re.finditer(rf"\b{key}=(\{{[^}}]*\}}|%?[\w.\-]+)", self.attributes):
                names += re.findall(r"[\w.\-]+", match[1])
        return tuple(names)

    @property
    def target(self) -> str:
        """The function that a ``custom-call`` calls; empty for other instructions."""
        match = re.search(r'custom_call_target="([^"]+)"', self.attributes)
        return match[1] if match else ""

    @property
    def source(self) -> str:
        """JAX's name for the operation, with its named scopes: ``jit(step)/…/while``; or empty."""
        match = re.search(r'op_name="([^"]*)"', self.attributes)
        return match[1] if match else ""

    @property
    def num_bytes(self) -> int:
        """Bytes of all results."""
        return sum(array.num_bytes for array in parse_arrays(self.type))


class Computation(NamedTuple):
    name: str
    instructions: dict[str, Instruction]
    root: str


class HloModule(NamedTuple):
    computations: dict[str, Computation]
    entry: str
    num_replicas: int
    num_partitions: int

    @property
    def entry_frame(self) -> CallFrame:
        """The call frame of the entry computation."""
        return CallFrame(self, self.computations[self.entry])


class CallFrame(NamedTuple):
    """A computation and the instruction that calls it, linked to the frame of the caller."""

    module: HloModule
    computation: Computation
    parent: CallFrame | None = None
    call: Instruction | None = None

    def look_up(self, name: str) -> Instruction:
        return self.computation.instructions[name]

    def enter(self, call: Instruction, name: str) -> CallFrame:
        """Returns the frame of the computation ``name``, as called by the instruction ``call``."""
        return CallFrame(self.module, self.module.computations[name], self, call)

    @property
    def root(self) -> Instruction:
        return self.look_up(self.computation.root)


NO_OP_OPCODES = frozenset(
    {"parameter", "constant", "tuple", "get-tuple-element", "bitcast", "after-all"}
)
"""Opcodes that only name or arrange values."""

# Captures the dtype, dims and optional layout of `f32[8,128]{1,0}`.
_ARRAY = re.compile(r"([a-z]\w*)\[([\d,<= ]*)\](\{[^}]*\})?")


def parse_arrays(type_text: str) -> list[HloArray]:
    """Returns the arrays of an HLO type, with tuples flattened; tokens and contexts have no bytes.

    ``pred`` takes one byte. Like XLA, this counts one byte per element for a dtype of fewer than
    eight bits, unless the layout marks it as packed (``E(4)``).
    """
    arrays = []
    for dtype, dims, layout in _ARRAY.findall(type_text):
        width = re.match(r"[a-z]+(\d+)", dtype)
        bits = 8 if dtype == "pred" else int(width[1]) if width else 0
        packed = re.search(r"E\((\d+)\)", layout)
        bits = int(packed[1]) if packed else max(bits, 8) if bits else 0
        size = math.prod(map(int, re.findall(r"\d+", dims)))
        arrays.append(HloArray(dtype, (size * bits + 7) // 8))
    return arrays


# The first line of a computation: `[ENTRY] %name (parameters) -> type {`.
_HEADER = re.compile(r"^(ENTRY )?%?([\w.\-]+) (?:\(.*)?\{$")
# An indented line `[ROOT] %name = rest`.
_INSTRUCTION = re.compile(r"^\s+(ROOT )?%?([\w.\-]+) = (.*)$")
_STRING_OR_PARENTHESIS = re.compile(r'"(?:[^"\\]|\\.)*"|[()]')
# A fast path for arguments without strings or nested parentheses.
_PLAIN_ARGUMENTS = re.compile(r'\([^()"]*\)')
_OPERAND = re.compile(r"%([\w.\-]+)")
_BARE_OPERAND = re.compile(r"([A-Za-z_][\w.\-]*)(?=\s*(?:,|$))")
_COMMENT = re.compile(r"/\*.*?\*/")


def _skip_parentheses(text: str, start: int) -> int:
    """Returns the index after the parenthesis that closes ``text[start]``, ignoring strings."""
    depth = 0
    for token in _STRING_OR_PARENTHESIS.finditer(text, start):
        depth += (token[0] == "(") - (token[0] == ")")
        if depth == 0:
            return token.end()
    raise UnreadableProgram(f"expected balanced parentheses in the HLO line {text[:200]!r}")


def _parse_instruction(name: str, rest: str) -> Instruction:
    """Parses ``rest``, which is ``type opcode(arguments), attributes``; the type may be a tuple."""
    rest = _COMMENT.sub("", rest) if "/*" in rest else rest
    type_end = _skip_parentheses(rest, 0) if rest.startswith("(") else rest.index(" ")
    opening = rest.index("(", type_end)
    plain = _PLAIN_ARGUMENTS.match(rest, opening)
    closing = plain.end() if plain else _skip_parentheses(rest, opening)
    arguments = rest[opening + 1 : closing - 1]
    operands = _OPERAND.findall(arguments)
    if not operands:  # printed without the percent sign
        operands = _BARE_OPERAND.findall(arguments)
    opcode = rest[type_end:opening].strip()
    return Instruction(name, rest[:type_end], opcode, tuple(operands), arguments, rest[closing:])


def get_text(compiled: Any) -> str:
    """Returns the HLO text of ``jitted.lower(...).compile()``; a string is returned unchanged."""
    with reading("text"):
        text = compiled if isinstance(compiled, str) else compiled.as_text()
    if not text:
        raise UnreadableProgram("the compiled program has no HLO text")
    return text


def parse(compiled: Any) -> HloModule:
    """Parses a compiled program, or its text.

    Raises:
      UnreadableProgram: there is no text, or it is not HLO, such as that of a lowered program.
    """
    with reading("text"):
        return _parse(get_text(compiled))


@functools.lru_cache(maxsize=1)  # several checks read the same step, one after the other
def _parse(text: str) -> HloModule:
    computations: dict[str, Computation] = {}
    entry = current = root = None
    instructions: dict[str, Instruction] = {}
    # JAX's metadata of a kernel is JSON that spans several lines of the instruction.
    for line in re.sub(r'\n(?="|\}\})', " ", text).splitlines():
        if current is None:
            if header := _HEADER.match(line):
                current, root, instructions = header[2], None, {}
                entry = current if header[1] else entry
        elif line.startswith("}"):
            computations[current] = Computation(current, instructions, root or "")
            current = None
        elif match := _INSTRUCTION.match(line):
            instructions[match[2]] = _parse_instruction(match[2], match[3])
            root = match[2] if match[1] else root
    if entry is None:
        raise UnreadableProgram(
            "expected the HLO text of a compiled program (HloModule … ENTRY …), got "
            f"{text[:60]!r}…; pass jitted.lower(...).compile(), not the lowered program"
        )

    def read_header_count(key: str) -> int:
        match = re.search(rf"\b{key}=(\d+)", text.partition("\n")[0])
        return int(match[1]) if match else 1

    return HloModule(
        computations, entry, read_header_count("replica_count"), read_header_count("num_partitions")
    )


# Opcode -> role of a callee -> the attributes that may name the callee.
_CALLEE_ATTRIBUTES: dict[str, dict[str, tuple[str, ...]]] = {
    "while": {"condition": ("condition",), "body": ("body",)},
    "conditional": {"branch": ("branch_computations", "true_computation", "false_computation")},
    "fusion": {"fusion": ("calls",)},
    "call": {"call": ("to_apply", "calls")},
    "custom-call": {"call": ("called_computations", "calls")},
    "async-start": {"call": ("calls",)},
    "fusion-start": {"call": ("calls",)},
    "call-start": {"call": ("to_apply", "calls")},
}


def get_callees(instr: Instruction) -> Iterator[tuple[str, str]]:
    """Yields ``(computation name, role)`` for every computation that the instruction may run.

    Roles: ``"condition"`` and ``"body"`` of a loop, ``"branch"``, ``"fusion"``, ``"call"``.
    Computations applied to single elements (``to_apply`` of a reduction) are left out.
    """
    for role, keys in _CALLEE_ATTRIBUTES.get(instr.opcode, {}).items():
        for name in instr.get_references(*keys):
            yield name, role
