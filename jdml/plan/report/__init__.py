"""Shows the result of ``make_plan``: as tables, as JSON and as a plot."""
