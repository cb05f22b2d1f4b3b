"""Accumulates the gradients of micro-batches into those of whole batches."""
