"""A run as a job of the command: its folder, its record and its processes."""
