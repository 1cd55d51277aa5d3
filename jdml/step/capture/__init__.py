"""Makes the user's code a pure function of arrays, and traces it on the user's mesh."""
