"""From a task and its plan to a compiled step. Begin with ``step``."""
