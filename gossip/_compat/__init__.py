"""What exists only for the programs and pickles of earlier releases."""
