"""The reasons to doubt a comparison."""
