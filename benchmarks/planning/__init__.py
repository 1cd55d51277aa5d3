"""The accuracy of the planner's predictions, and the time that planning takes."""
