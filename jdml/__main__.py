"""``python -m jdml`` is the command ``jdml``."""

from jdml.cli.main import main

if __name__ == "__main__":
    main()
