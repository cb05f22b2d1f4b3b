"""The user's model as one row: its weights, gradients, buffers and frozen parameters, and the script's writes to them."""
