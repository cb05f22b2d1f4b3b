"""Writes a trained model as a folder that transformers or peft loads."""
