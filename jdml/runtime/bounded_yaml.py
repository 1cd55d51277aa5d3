"""Limits for YAML from users, which can exhaust the stack by nesting and the memory by aliases."""

from typing import Any

import yaml

MAX_SIZE = 2_000_000
"""Maximum number of characters in a document, both before and after expanding aliases."""
MAX_DEPTH = 32


class BoundedLoader(yaml.SafeLoader):
    """Raises a ``ComposerError`` beyond the limits, without expanding any alias."""

    def __init__(self, text: str) -> None:
        if len(text) > MAX_SIZE:
            raise yaml.composer.ComposerError(problem=f"more than {MAX_SIZE:,} characters")
        super().__init__(text)
        self._depth = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        """Composes a node, and records its ``size`` and ``height`` as if aliases were expanded."""
        event = self.peek_event()
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise _refusal(f"more than {MAX_DEPTH} levels", event)
        node = super().compose_node(parent, index)
        self._depth -= 1
        if isinstance(event, yaml.AliasEvent):
            if not hasattr(node, "size"):  # the anchored node is still being parsed
                raise _refusal("an alias inside its own anchor", event)
        elif isinstance(node, yaml.ScalarNode):
            node.size, node.height = 1 + len(node.value), 1
        else:
            inner = node.value if node.id == "sequence" else [x for two in node.value for x in two]
            node.size = 1 + sum(one.size for one in inner)
            node.height = 1 + max((one.height for one in inner), default=0)
        if node.size > MAX_SIZE or node.height > MAX_DEPTH:
            limits = f"{MAX_SIZE:,} characters or {MAX_DEPTH} levels"
            raise _refusal(f"aliases that expand to more than {limits}", event)
        return node


def _refusal(problem: str, event: Any) -> Exception:
    return yaml.composer.ComposerError(problem=problem, problem_mark=event.start_mark)
