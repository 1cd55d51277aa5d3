"""What a ``Trainer`` has decided, as data."""


def plan_of(trainer):
    """The ``StepPlan`` for the example batch."""
    return trainer._state.planned_step.plan


def step_of(trainer, batch):
    """The ``BuiltStep`` that this batch gets."""
    plan_of(trainer)
    return trainer._state.planner.step_for(batch)
