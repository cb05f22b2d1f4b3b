"""What exists only for the programs and configs of earlier releases."""
