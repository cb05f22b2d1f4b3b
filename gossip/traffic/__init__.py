"""Measures what an algorithm sends, by dry runs on synthetic models."""
