"""The cost model of any loss, from its trace. Begin with ``case``."""
