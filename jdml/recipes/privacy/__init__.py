"""``--privacy.epsilon``: DP-SGD in both commands, with a document as the unit.

``options`` refuses what is not covered, ``defaults`` makes a job private, ``text`` draws the
documents, ``budget`` counts the steps, and ``statement`` words the guarantee.
"""
