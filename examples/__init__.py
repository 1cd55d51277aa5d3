"""Scripts to copy. This file keeps Opacus's package ``examples`` from hiding them."""
