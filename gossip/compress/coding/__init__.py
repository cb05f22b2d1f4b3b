"""The encoding of messages as bytes: bit packing, sparse indices, quantiser codes, and the entropy coder."""
