"""The search for a mesh (``mesh``) and that for a memory policy (``memory``).

Each takes a cost model and returns frozen data. They serve the Trainer's steps and evaluations, the
commands and ``make_plan``, and know none of these.
"""
