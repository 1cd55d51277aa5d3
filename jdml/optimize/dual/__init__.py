"""Dual methods: they maximize the dual objective, and the duality gap is their certificate.

*Shrinking* temporarily skips the samples whose dual variable stays at a bound; the others are
*active*. A sample's *slope* is the absolute derivative of the dual objective along its dual
variable, up to scaling. The largest slope among the updated samples measures convergence.
"""

from jdml.optimize.dual.gap import duality_gap as duality_gap
from jdml.optimize.dual.newton import dual_newton as dual_newton
from jdml.optimize.dual.sdca import cyclic_dual_ascent as cyclic_dual_ascent
from jdml.optimize.dual.sdca import local_sdca as local_sdca
from jdml.optimize.dual.sdca import sdca as sdca
from jdml.optimize.dual.sdna import sdna as sdna
