"""What a ``Trainer`` has decided, as data."""

from jdml.step.stored_plans import identify_step
from jdml.trainer.planning.roles import declare_roles


def plan_of(trainer):
    """The ``StepPlan`` for the example batch."""
    return trainer._state.planned_step.plan


def step_of(trainer, batch):
    """The ``BuiltStep`` that this batch gets."""
    plan_of(trainer)
    return trainer._state.planner.step_for(batch)


def identify(trainer):
    """Returns the digest under which a Trainer's plan is stored."""
    planner = trainer._state.planner
    return identify_step(declare_roles(planner.current, planner._costs))
