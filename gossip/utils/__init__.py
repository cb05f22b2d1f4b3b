"""Small tools that all layers use: warnings, caches, and the builder of the C++ kernels with their headers."""
