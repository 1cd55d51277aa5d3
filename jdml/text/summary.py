"""Counts the data that is read, skipped or truncated between the files and the tokens.

The readers and the tokenizer add to a ``Summary``, so that the user gets one warning at the end
instead of one per row.
"""

import dataclasses
import warnings
from typing import Any

from jdml.runtime.printable import printable
from jdml.runtime.warning_categories import DataWarning as DataWarning

_EXAMPLES = 3
_MAX_KINDS = 200
# The prefix of findings that record a change in tokenization; see `Summary.note_new_rule`.
_NEW_RULE = "read by a rule of version "


@dataclasses.dataclass
class Finding:
    """The count of one kind of event, its first locations, and whether it needs no warning."""

    count: int = 0
    examples: list[str] = dataclasses.field(default_factory=list)
    is_expected: bool = False


@dataclasses.dataclass
class Summary:
    """Counts of data that was read, skipped, truncated or unused; ``str`` gives a line for each.

    Attributes:
      findings: By their description, such as ``"rows with the unused column topic"``.
    """

    findings: dict[str, Finding] = dataclasses.field(default_factory=dict)

    def note(self, what: str, where: str | None = None, *, expected: bool = False) -> None:
        """Counts one occurrence; one that is not ``expected`` causes a warning."""
        finding = self.findings.get(what) or self._new(what, expected)
        finding.count += 1
        if where is not None and len(finding.examples) < _EXAMPLES:
            finding.examples.append(where)

    def note_new_rule(self, version: int) -> None:
        """Records a document that was tokenized differently before this ``packed.VERSION``."""
        self.note(f"{_NEW_RULE}{version}", expected=True)

    def has_rule_after(self, version: int) -> bool:
        """Checks whether any document's tokens have changed since this ``packed.VERSION``."""
        rules = (what for what in self.findings if what.startswith(_NEW_RULE))
        return any(int(what.removeprefix(_NEW_RULE)) > version for what in rules)

    def count(self, what: str) -> int:
        """Returns the number of times that ``what`` was noted."""
        return self.findings[what].count if what in self.findings else 0

    def update(self, other: Summary) -> None:
        """Adds the counts of another summary."""
        for what, found in other.findings.items():
            finding = self.findings.get(what) or self._new(what, found.is_expected)
            finding.count += found.count
            finding.examples = [*finding.examples, *found.examples][:_EXAMPLES]

    def warn(self, name: str) -> None:
        """Issues one ``DataWarning`` with all findings, if one of them is not expected."""
        if not all(finding.is_expected for finding in self.findings.values()):
            warnings.warn(f"{printable(name)}:\n{self}", DataWarning, stacklevel=3)

    def __str__(self) -> str:
        # Findings about files list all recorded locations, and other findings only the first.
        lines = (
            f"  {what}: {x.count:,}" + (f" (first: {x.examples[0]})" if x.examples else "")
            if not what.startswith("files")
            else f"  {what}: {x.count:,} ({', '.join(x.examples)}{', …' * (x.count > _EXAMPLES)})"
            for what, x in self.findings.items()
            if not what.startswith(_NEW_RULE)  # of interest only to a resumed run
        )
        return printable("\n".join(lines))

    def to_json(self) -> dict[str, Any]:
        """The findings as JSON values."""
        return dataclasses.asdict(self)["findings"]

    @classmethod
    def from_json(cls, findings: dict[str, Any]) -> Summary:
        """The inverse of :meth:`to_json`."""
        return cls({what: Finding(**fields) for what, fields in findings.items()})

    def _new(self, what: str, expected: bool) -> Finding:
        if len(self.findings) >= _MAX_KINDS:  # such as rows whose keys all differ
            what, expected = "further findings", False
        return self.findings.setdefault(what, Finding(is_expected=expected))
