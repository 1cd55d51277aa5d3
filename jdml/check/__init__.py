"""``jdml check``: compares what the attached devices compute with plain references, and times them.

Reading order: ``finding`` (what a check is); the checks in ``machine``, ``attention``, ``codecs``,
``parallelism`` and ``speed``; ``report``, which runs them.
"""
