"""Reports when two workers exchange their compressed values in a single message.

A compressed all-reduce normally has two phases, but exactly two workers can simply swap their
payloads.
"""

from jdml.trainer.compilation.step import BuiltStep


def describe_one_message(built: BuiltStep) -> list[str]:
    """Returns a log message if jdml chose the one-message exchange, and otherwise an empty list."""
    if not built.sends_one_message:
        return []
    return ["the two workers exchange their compressed values in one message"]
