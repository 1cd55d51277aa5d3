"""Large examples, sharded along a spatial dim by jdml and by hand."""
