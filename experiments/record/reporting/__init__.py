"""What the terminal shows of a run or a sweep: its description, progress and summary."""
