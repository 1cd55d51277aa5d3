"""Migrates the positions in packed text, and the prepared shards, of earlier releases.

Only today's tokenization exists. A position counts documents, so it stays valid if they now get
other tokens. Its fingerprints cannot tell that from other data. The readers therefore mark the
documents whose tokens have changed, with ``Summary.note_new_rule`` and the first version of the
position that has the change.

``rules`` is the entry of that name in the metadata of a run of ``jdml train`` or ``jdml finetune``.
It is 4 for a run that began in jdml 0.5 to 0.10, and lower for earlier ones. Later releases
continued those with their old tokens, so the version of the position says nothing about them. It
is 5 for 0.11, the last release in which ``jdml train`` had a reader of its own for bytes.
"""

from collections.abc import Mapping, Sequence
from typing import Any

# By a run's ``rules``: the version of the position that has its tokens, and those of its shards.
_POSITION_VERSIONS = {0: 2, 1: 2, 2: 4, 3: 4, 4: 5}
_SHARD_VERSIONS = {0: (2, 3), 1: (2, 3), 2: (3,), 3: (3,), 4: (4,)}


def migrate_position(state: Mapping[str, Any], parts: Sequence[Any]) -> Mapping[str, Any]:
    """Returns today's form of a position in ``parts``, which are ``TokenizedDocuments``.

    jdml 0.1 stored no version, and the fingerprints of the documents in memory.
    """
    if "version" in state:
        return state
    if state.get("documents") != [part.in_memory().fingerprint() for part in parts]:
        return {**state, "version": 1}
    return {**state, "version": 2, "documents": [part.fingerprint() for part in parts]}


def has_new_tokens(
    saved: Sequence[str], current: Sequence[str], version: int, parts: Sequence[Any]
) -> bool:
    """Whether the ``saved`` fingerprints of ``parts`` differ, and rules after ``version`` say why.

    Most rules changed after version 1, without a mark.
    """
    if len(saved) != len(current) or saved == current:
        return False
    changed = [part for part, old, new in zip(parts, saved, current, strict=True) if old != new]
    return all(x.summary and (version == 1 or x.summary.has_rule_after(version)) for x in changed)


def migrate_chat_version(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a run's metadata without ``chat_version``; that of jdml 0.1 becomes ``rules`` 0."""
    fields = dict(metadata)
    if fields.pop("chat_version", None) == 1:
        fields["rules"] = 0
    return fields


def began_with_other_tokens(rules: int, summary: Any) -> bool:
    """Whether a run may have trained on other tokens of the documents with this ``Summary``."""
    if rules == 0 and summary.count("conversations"):
        return True
    return rules in _POSITION_VERSIONS and summary.has_rule_after(_POSITION_VERSIONS[rules])


def list_shard_versions(rules: int) -> tuple[int, ...]:
    """Returns each earlier ``TOKENIZATION_VERSION`` with which a run may have prepared its text."""
    return _SHARD_VERSIONS.get(rules, ())


def has_bytes_of_all_splits(rules: int | None) -> bool:
    """Whether a run on bytes began with all files of a folder, whatever their names."""
    return rules is not None and rules <= 5


def check_same_bytes(rules: int, saved: Mapping[str, Any], current: Mapping[str, Any]) -> None:
    """Raises a ``ValueError`` if the earlier reader may explain why two positions differ."""
    if has_bytes_of_all_splits(rules) and saved.get("corpus") != current.get("corpus"):
        raise ValueError(
            "--data is not the text with which the run began. If data and options are unchanged, "
            "the cause is that jdml 0.11 and earlier read tables as raw text, and skipped some "
            "files and all but the last --data. Start a new run with another --out; or run "
            'jdml.text.read_corpus(PATH).tokens.tofile("old.raw") in that release, and resume '
            "with --data old.raw."
        )
