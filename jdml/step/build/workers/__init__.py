"""Workers: data-parallel replicas that communicate only through their Optax chain."""
