"""Proves that operations can be computed in parts of their rows, and computes such a part.

Everything is read from one trace on whole arrays, so constants such as ``len(x)``, row numbers and
random bits stay those of the whole. An operation without a rule has no proof.

Reading order:

1. ``forms``: what a part holds of an array, and what a proof states.
2. ``rules``, ``indexing`` (with ``numbers``), ``draws`` and ``linear``: single operations.
3. ``labels``: finds the proofs of a list of equations. ``program``: runs them for one part.
4. ``control``: calls, loops and branches.
5. ``derivatives``: custom derivatives. ``weight_rules``: those that need a whole gradient.
   ``deferred``: takes such a rule out of one that also has samples.
"""
