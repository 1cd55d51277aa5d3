"""Stage 1: reads the options of a command line and of ``--config`` files.

A *group* is a field of a dataclass of options that is itself such a dataclass.
"""
