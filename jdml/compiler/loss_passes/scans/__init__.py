"""Runs associative scans in parallel on the shards of the ``seq`` axis.

``rewrite`` is the pass. ``matching`` recovers the arguments of ``jax.lax.associative_scan`` from
its equations, and ``blocks`` has the algorithm that replaces them.
"""
