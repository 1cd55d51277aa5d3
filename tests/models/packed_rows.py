"""Rows into which several documents are packed."""

import numpy as np

SEQ = 16
LENGTHS = ((7, 3, 4), (5, 9), (16,), (1, 2, 3))  # the rest of a row is padding
DOCUMENTS = [
    (row, sum(lengths[:n]), length)
    for row, lengths in enumerate(LENGTHS)
    for n, length in enumerate(lengths)
]
SEGMENTS = np.zeros((len(LENGTHS), SEQ), np.int32)
for _number, (_row, _begin, _length) in enumerate(DOCUMENTS, 1):
    SEGMENTS[_row, _begin : _begin + _length] = _number
