"""Takes a layout to a running program, and guards its calls. Start at ``planner``."""
