"""The compiled step of jdml and of MaxText, compared by their estimated times; see ``__main__``."""
