"""Who is in a run: detection of losses, agreement on the members, admission of newcomers, and recovery."""
