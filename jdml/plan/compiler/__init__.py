"""Compiles a step ahead of time, also for chips that are not attached, and reads the program."""
