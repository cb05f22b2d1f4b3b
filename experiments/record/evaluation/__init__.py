"""The names and directions of metrics, and what their values say about a run."""
