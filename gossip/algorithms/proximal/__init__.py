"""These methods help if the problem has a constraint, or a penalty that is not smooth, such as L1."""
