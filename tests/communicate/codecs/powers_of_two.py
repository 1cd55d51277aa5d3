"""The scales of the codecs with three bits of exponent, in NumPy."""

import numpy as np

LEAST, GREATEST = -120, 127  # exponents of the largest power of two of a block


def exponents(largest):
    """Exponents of the nearest power of two, with ties upwards, in f64."""
    mantissa, exponent = np.frexp(largest)
    return np.clip(exponent - (mantissa < 0.75), LEAST, GREATEST)
