"""Decides how to distribute a ``Task``, as a ``StepPlan``. Start reading at ``planner``."""
