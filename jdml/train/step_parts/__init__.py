"""The parts of the step that ``make_step`` builds."""
