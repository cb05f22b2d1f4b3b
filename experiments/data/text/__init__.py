"""Turns texts, prompts and chats into tokens and labels."""
