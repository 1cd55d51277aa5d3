"""Turns citations and public names in Markdown text into links."""

import functools
import re
from collections.abc import Callable
from pathlib import Path

from public import anchors, origin

NAME = r"[A-Z][\w'-]+"
# Stich 2019; Chen & Huo 2016; Lin, Han and Dally, "Deep Gradient Compression", ICLR 2018
CITATION = re.compile(
    rf"\b(?P<first>{NAME}(?:\s+Team)?)(?P<others>\s+et\s+al\.|(?:,\s+{NAME})*\s+(?:&|and)\s+{NAME})?"
    r'(?:,\s+"(?P<title>[^"]+)"[^";]{0,70}?|,?\s+)(?P<year>(?:19|20)\d\d)\b'
)
# Fenced and indented examples, links and headings stay as they are; the group is inline code.
CODE = re.compile(
    r"^```[\s\S]*?^```$|^ *(?:>>>|\.\.\.) .*|^#+ .*|!?\[[^\[\]]*\](?:\([^)]*\)|\[[^\]]*\])"
    r"|(?P<role>:\w+:)?(?P<ticks>`+)(?P<code>[^`]+)(?P=ticks)",
    re.MULTILINE,
)


@functools.cache
def papers() -> list[list[str]]:
    """The rows of ``papers.txt``: author and year, title, and identifier."""
    lines = Path(__file__).with_name("papers.txt").read_text(encoding="utf-8").splitlines()
    return [line.split(" | ") for line in lines if not line.startswith("#")]


def address_of(citation: re.Match[str]) -> str | None:
    """The address of a cited paper; a title, if the citation has one, must agree."""
    first, others, title, year = (" ".join(part.split()) for part in citation.groups(""))
    for key in (f"{first} {others} {year}", f"{first} {year}"):
        for cited, known, identifier in papers():
            shorter, longer = sorted((title.lower(), known.lower()), key=len)
            if cited == key and longer.startswith(shorter):
                if identifier.startswith("10."):
                    return f"https://doi.org/{identifier}".replace("(", "%28").replace(")", "%29")
                return identifier if "/" in identifier else f"https://arxiv.org/abs/{identifier}"
    return None


def target_of(path: str) -> str | None:
    """The anchor of a full name in the reference, or None if it is not public."""
    return origin(path) if origin(path) in anchors() else None


def with_links(text: str, target: Callable[[str, bool], str | None] | None = None) -> str:
    """Links citations, and inline code that is a full public name.

    Args:
      text: Markdown, in which inline code may have a role of Sphinx, such as ``:func:``.
      target: From any other name, and whether it has a role, to its anchor or None.
    """

    def paper(citation: re.Match[str]) -> str:
        address = address_of(citation)
        return f"[{citation[0]}]({address})" if address else citation[0]

    def entry(match: re.Match[str]) -> str:
        code, plain = match["code"] or "", match[0].removeprefix(match["role"] or "")
        if not (named := re.fullmatch(r"(~?)(\w+(?:\.\w+)*)(\(.*\))?", code)):
            return plain
        shown = named[2].rpartition(".")[2] if named[1] else code
        if named[2].startswith("jdml."):
            anchor = target_of(named[2])
        else:
            anchor = target and target(named[2], bool(match["role"]))
        return f"[`{shown}`][{anchor}]" if anchor else f"`{shown}`"

    parts, end = [], 0
    for match in CODE.finditer(text):
        parts += [CITATION.sub(paper, text[end : match.start()]), entry(match)]
        end = match.end()
    return "".join([*parts, CITATION.sub(paper, text[end:])])
