"""Reads CSV files and the data sets of Hugging Face."""
