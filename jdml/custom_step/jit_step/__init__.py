"""``jdml.sharding.jit_step``: a user's step on a given mesh, without a plan. Start at ``step``."""
