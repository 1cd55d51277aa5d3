"""Names the exchange that a new run of two workers gets, and a run of jdml 0.5 does not."""

from jdml.trainer.compilation.step import BuiltStep


def describe_one_message(built: BuiltStep) -> list[str]:
    """One line, if jdml has chosen the topology of two workers."""
    if not built.sends_one_message:
        return []
    return ["the two workers exchange their compressed values in one message"]
