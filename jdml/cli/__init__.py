"""The command ``jdml``: one file for each subcommand, which parses, calls and prints."""
