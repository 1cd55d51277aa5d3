"""Turns a call of a user's step into a pure function of arrays, for both kinds of ``jit``."""
