"""The planner's decisions for many programs, compared with a stored record."""
