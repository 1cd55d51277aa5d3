"""Determines the trip counts of ``while`` loops from the HLO text of a compiled program.

Trip counts are needed to total the collectives and FLOPs inside loops. Where XLA has not annotated
a loop with its count, a small symbolic evaluator finds the counter's start, step and limit.

A symbolic integer ``(k, offset)`` means ``state[k] + offset``, where ``state`` is the tuple carried
by the nearest enclosing loop. ``k`` is None for a constant, and -1 if the state is a scalar rather
than a tuple. None in place of the pair means that the value is unknown.

A ``CallFrame`` is an HLO computation together with the chain of calls that leads to it.
"""

import re

from jdml.sharding.programs.hlo import CallFrame, Instruction

type _SymbolicInt = tuple[int | None, int] | None
_IDENTITY_OPCODES = {
    "copy",
    "copy-start",
    "copy-done",
    "bitcast",
    "convert",
    "reshape",
    "opt-barrier",
}


def _enter_callee(frame: CallFrame, call: Instruction, key: str) -> CallFrame:
    return frame.enter(call, call.get_references(key)[0])


def _is_loop(frame: CallFrame) -> bool:
    return frame.call is not None and frame.call.opcode == "while"


def _evaluate_parameter(frame: CallFrame, index: int, element: int | None) -> _SymbolicInt:
    """Evaluates parameter ``index`` of the frame, or one of its tuple elements, in the caller."""
    if _is_loop(frame):
        return (-1 if element is None else element, 0)
    if frame.parent is None or frame.call is None:
        return None
    operands = frame.call.operands
    if frame.call.opcode == "conditional":
        branches = frame.call.get_references(
            "branch_computations", "true_computation", "false_computation"
        )
        # Operand 0 selects the branch, and operand 1 + i is the argument of branch i.
        index = 1 + branches.index(frame.computation.name)
    return _evaluate(frame.parent, operands[index], element)


def _evaluate(frame: CallFrame, name: str, element: int | None = None) -> _SymbolicInt:
    """Evaluates an integer scalar or tuple element through copies, tuples, fusions and sums."""
    instr = frame.look_up(name)
    op = instr.opcode
    if op == "parameter":
        return _evaluate_parameter(frame, int(instr.arguments), element)
    if op in _IDENTITY_OPCODES and instr.operands:
        return _evaluate(frame, instr.operands[0], element)
    if op in ("fusion", "call"):
        inner = _enter_callee(frame, instr, "calls" if op == "fusion" else "to_apply")
        return _evaluate(inner, inner.computation.root, element)
    if element is not None:
        if op == "tuple":
            return _evaluate(frame, instr.operands[element])
        if op == "while" and _is_invariant(frame, instr, element):
            return _evaluate(frame, instr.operands[0], element)
        return None
    if op == "constant":
        integer = re.fullmatch(r"-?\d+", instr.arguments.strip())
        return (None, int(integer[0])) if integer else None
    if op == "get-tuple-element":
        index = re.search(r"\bindex=(\d+)", instr.attributes)
        return _evaluate(frame, instr.operands[0], int(index[1])) if index else None
    if op in ("add", "subtract"):
        left = _evaluate(frame, instr.operands[0])
        right = _evaluate(frame, instr.operands[1])
        if left is None or right is None:
            return None
        if op == "subtract":
            return (left[0], left[1] - right[1]) if right[0] is None else None
        if left[0] is not None and right[0] is not None:
            return None
        return (right[0] if left[0] is None else left[0], left[1] + right[1])
    return None


def _evaluate_iteration(frame: CallFrame, loop: Instruction, element: int) -> _SymbolicInt:
    """Returns an element of the loop state after one iteration, in terms of the previous state."""
    body = _enter_callee(frame, loop, "body")
    return _evaluate(body, body.computation.root, None if element < 0 else element)


def _is_invariant(frame: CallFrame, loop: Instruction, element: int) -> bool:
    return _evaluate_iteration(frame, loop, element) == (element, 0)


def _resolve_constant(frame: CallFrame, value: _SymbolicInt) -> int | None:
    """Returns ``value`` as a constant by following loop-invariant state outward, or None."""
    if value is None or value[0] is None:
        return None if value is None else value[1]
    while not _is_loop(frame):
        if frame.parent is None:
            return None
        frame = frame.parent
    loop, caller, element = frame.call, frame.parent, value[0]
    assert loop is not None
    assert caller is not None
    if not _is_invariant(caller, loop, element):
        return None
    start = _evaluate(caller, loop.operands[0], None if element < 0 else element)
    base = _resolve_constant(caller, start)
    return None if base is None else base + value[1]


_MIRRORED = {"LT": "GT", "GT": "LT", "LE": "GE", "GE": "LE", "NE": "NE"}


def known_trip_count(loop: Instruction) -> int | None:
    """Returns XLA's ``known_trip_count`` annotation on a loop, or None."""
    # Matches "known_trip_count":{"n":"12"}.
    known = re.search(r"known_trip_count\W+n\W+(\d+)", loop.attributes)
    return int(known[1]) if known else None


def trip_count(frame: CallFrame, loop: Instruction) -> int | None:
    """Returns the trip count of ``loop`` (a ``while`` in ``frame``); None if it is unknown.

    CPU and GPU programs contain XLA's ``known_trip_count``. For TPU programs the count is derived
    from the condition, if it compares a counter that changes by a constant with a constant integer.
    """
    if (known := known_trip_count(loop)) is not None:
        return known
    condition = _enter_callee(frame, loop, "condition")
    compare = condition.root
    # Find the comparison behind any fusions, calls and copies.
    while compare.opcode in ("fusion", "call", *_IDENTITY_OPCODES):
        if compare.opcode in _IDENTITY_OPCODES:
            compare = condition.look_up(compare.operands[0])
        else:
            condition = _enter_callee(
                condition, compare, "calls" if compare.opcode == "fusion" else "to_apply"
            )
            compare = condition.root
    direction = re.search(r"\bdirection=(\w+)", compare.attributes)
    if compare.opcode != "compare" or direction is None or direction[1] not in _MIRRORED:
        return None
    sides = [_evaluate(condition, operand) for operand in compare.operands]
    # Either side may be the counter: a state element to which each iteration adds a constant.
    for counter, bound, relation in (
        (sides[0], sides[1], direction[1]),
        (sides[1], sides[0], _MIRRORED[direction[1]]),
    ):
        if counter is None or counter[0] is None:
            continue
        element: int = counter[0]
        next_value = _evaluate_iteration(frame, loop, element)
        if next_value is None or next_value[0] != element or next_value[1] == 0:
            continue
        begin = _evaluate(frame, loop.operands[0], None if element < 0 else element)
        first, limit = _resolve_constant(frame, begin), _resolve_constant(condition, bound)
        if first is None or limit is None:
            return None
        return _num_steps(first + counter[1], limit, next_value[1], relation)
    return None


def _num_steps(first: int, limit: int, step: int, relation: str) -> int | None:
    """Returns the trip count of ``for (i = first; i <relation> limit; i += step)``, if finite."""
    if relation == "NE":
        trips, rest = divmod(limit - first, step)
        return trips if rest == 0 and trips >= 0 else None
    if relation in ("GT", "GE"):
        first, limit, step = -first, -limit, -step
    limit += 1 if relation in ("LE", "GE") else 0  # makes the limit exclusive
    if first >= limit:
        return 0
    # This is ceil((limit - first) / step).
    return -((first - limit) // step) if step > 0 else None
