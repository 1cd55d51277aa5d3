"""Keeps what ``jdml/_moved.py`` lists working, with a ``DeprecationWarning`` at the user's line.

``paths`` serves old modules, ``names`` old attributes of modules, and ``members`` those of classes.
``caller`` finds the line that has asked for them.
"""
