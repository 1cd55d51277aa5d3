"""The cost model of jdml's decoder, from formulas of its configuration. Begin with ``case``."""
