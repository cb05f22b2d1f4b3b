"""Catches the warnings of a run, prints each once, and stores them."""
