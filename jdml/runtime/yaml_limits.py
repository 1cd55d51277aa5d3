"""Limits for YAML from users, which can exhaust the stack by nesting and the memory by aliases."""

import yaml

MAX_SIZE = 2_000_000
"""Maximum number of characters in a text, both before and after expanding aliases."""
MAX_DEPTH = 32


def compose_within_limits(text: str) -> list[yaml.Node]:
    """Returns the root node of each document; its scalars are text, and know their lines.

    Raises:
      yaml.YAMLError: the text is no YAML, or exceeds a limit.
    """
    if len(text) > MAX_SIZE:
        raise yaml.YAMLError(f"more than {MAX_SIZE:,} characters")
    try:
        roots = list(yaml.compose_all(text, yaml.BaseLoader))
    except RecursionError:
        raise yaml.YAMLError(f"more than {MAX_DEPTH} levels") from None
    # An alias is the same node as its anchor, which this walk counts once for each use.
    pending = [(root, 1) for root in roots]
    size = 0
    while pending:
        node, depth = pending.pop()
        size += len(node.value)
        if size > MAX_SIZE:
            raise yaml.YAMLError(f"aliases that expand to more than {MAX_SIZE:,} characters")
        if depth > MAX_DEPTH:
            raise yaml.YAMLError(f"more than {MAX_DEPTH} levels, counting those of aliases")
        if isinstance(node, yaml.SequenceNode):
            pending += [(item, depth + 1) for item in node.value]
        elif isinstance(node, yaml.MappingNode):
            pending += [(half, depth + 1) for pair in node.value for half in pair]
    return roots
