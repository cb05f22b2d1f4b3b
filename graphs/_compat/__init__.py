"""The import hooks and class patches that keep users' programs working, for all three packages."""
