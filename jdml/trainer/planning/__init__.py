"""From a task to a ``StepPlan``. Begin with ``planner``."""
