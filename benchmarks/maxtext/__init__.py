"""The compiled step of jdml and of MaxText, compared by a roofline; see ``__main__``."""
