"""Keeps the old names in ``jdml/_moved.py`` working, with a ``DeprecationWarning``.

``paths`` handles moved modules, ``names`` module attributes, and ``members`` class members.
``caller`` finds the line of user code to which a warning points.
"""
