"""``python -m jdml`` is the command ``jdml``."""

from jdml.cli.main import program

if __name__ == "__main__":
    program()
