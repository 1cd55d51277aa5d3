"""Reads compiled programs: their collectives, operations, launches and overlap."""
