"""What a ``Trainer`` has decided, as data."""

from jdml.step.search.stored_plans import identify_step


def plan_of(trainer):
    """The ``StepPlan`` for the example batch."""
    return trainer._state.planned_step.loss.plan


def step_of(trainer, batch):
    """The ``StepPlanner`` that this batch gets."""
    plan_of(trainer)
    return trainer._state.planner.for_batch(batch)


def identify(trainer):
    """Returns the digest under which a Trainer's plan is stored."""
    return identify_step(trainer._state.planner.example.layout)
