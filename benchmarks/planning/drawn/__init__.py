"""Training programs drawn from a seed, and a search for those that jdml plans badly.

Read ``programs.py``, ``blocks.py`` and ``heads.py`` for the programs, then ``peers.py`` and
``__main__.py`` for the comparison.
"""
