"""Access to the cost model with which a ``Trainer`` has planned."""

import functools

from rich.console import Console

from jdml import Trainer
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.mesh import plan_to_layout
from jdml.plan import Prediction

make_trainer = functools.partial(Trainer, console=Console(quiet=True))


def get_costs(trainer: Trainer) -> TaskCosts:
    return trainer._state.planner.example.loss.costs


def predict(trainer: Trainer) -> Prediction:
    """Predicts the step of a Trainer that was given ``remat=`` and ``accumulate=``."""
    layout = plan_to_layout(trainer._state.planner.plan)
    model = get_costs(trainer).model
    if (count := model.base_run.accumulate) == 1:
        return model.get_run(layout, usable_bytes=1).predict(layout)
    # As for a count that the planner chooses, include the forward passes that exactness takes.
    return model._get_run_for_split(model._split_report(1, count), layout, 1, count).predict(layout)
