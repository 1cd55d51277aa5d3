"""The step compiler, which both entry points and the commands use."""
