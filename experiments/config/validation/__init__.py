"""Rejects misspelt keys and wrong types, and finds options without effect."""
