"""Compares the output that a page shows with the real one."""

import re

ON_A_BUSY_MACHINE = re.compile(
    r"^.*: (still .*, after \d+ s|of \d+ s, the run spent .*|saving a checkpoint every .*)\n",
    re.MULTILINE,
)


def is_excerpt(shown, printed):
    """Whether ``shown`` is ``printed`` with parts left out, such as times.

    A line with only "…" stands for any lines, and "…" within a line for a part of that line.
    """
    pattern = "".join(
        r"(?:.*\n)*" if line == "…" else ".*".join(map(re.escape, line.split("…"))) + r"\n"
        for line in shown.splitlines()
    )
    return bool(shown.strip("…\n ") and re.fullmatch(pattern, ON_A_BUSY_MACHINE.sub("", printed)))
