"""Turns a call of a user's step into a pure function of arrays, and guards their donation."""
